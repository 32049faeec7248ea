/** Decides whether, where and when a call is attempted again. */

import { FirnError } from './errors.js';
import { hasBadCertificate, hasTimedOut } from './exchange.js';
import { pauseAfter } from './time.js';

export const IN_DOUBT = ['no_response', 'outcome_unknown', 'deadline_exceeded'];
const BUSY = ['overloaded', 'too_many_connections'];
const FAIL_OVER = [...IN_DOUBT, ...BUSY, 'unreachable', 'shutting_down', 'no_leader', 'not_leader', 'wrong_shard'];
const WAIT = ['rate_limited', 'key_locked'];
const ONLY_ELSEWHERE = ['log_poisoned', 'version_too_old'];
const RETRIED = [...FAIL_OVER, ...WAIT, ...ONLY_ELSEWHERE];

/** A client that has never had a reply takes its addresses for wrong after this time. */
const FIRST_CONTACT_LIMIT_MS = 3000;
/** Without this limit, the queue of a program that always calls too fast would grow for ever. */
const LONGEST_EXCUSED_WAIT_MS = 300_000;
const MOST_TOKENS = 60;
const MS_PER_TOKEN = 100;
const TOKENS_PER_SUCCESS = 0.1;

/** Limits the retries that add load to a busy store. */
export class Budget {
  private tokens = MOST_TOKENS;
  private countedAt = performance.now();

  reward(): void {
    this.tokens += TOKENS_PER_SUCCESS;
  }

  /** Returns the time until a token is due, and reserves it if that is soon enough. */
  take(timeLeftMs: number): number {
    const now = performance.now();
    this.tokens = Math.min(MOST_TOKENS, this.tokens + (now - this.countedAt) / MS_PER_TOKEN);
    this.countedAt = now;
    const waitMs = Math.max(0, 1 - this.tokens) * MS_PER_TOKEN;
    if (waitMs < timeLeftMs) this.tokens--;
    return waitMs;
  }
}

/** What the calls of a client have learnt. They begin at the address `current`. */
export class Route {
  current = 0;
  hasHadReply = false;
  keylessUntil = 0;
  /** When a call last got a result, or an error that is final. */
  answeredAt = 0;

  constructor(readonly addresses: number) {}
}

export function pauseFor({ code, problem }: FirnError, failingMs: number): number {
  const suggestedMs = BUSY.includes(code) || WAIT.includes(code) ? (problem?.retry_after_ms ?? 0) : 0;
  return Math.max(pauseAfter(failingMs), suggestedMs * (1 + Math.random() / 2));
}

/** The attempts of one call. A round has one for each address. */
export class Attempts {
  address: number;
  hasAbandoned = false;
  private deadline: number;
  private readonly latestDeadline: number;
  private excusedUntil = 0;
  private failingSince: number | undefined;
  private failures = 0;
  private readonly codes: Record<string, number> = {};
  private badCertificates = 0;
  private roundHasTimedOut = false;

  constructor(
    private readonly route: Route,
    private readonly budget: Budget | undefined,
    timeoutMs: number,
    public silenceLimitMs: number,
  ) {
    this.address = route.current;
    this.deadline = performance.now() + timeoutMs;
    this.latestDeadline = this.deadline + LONGEST_EXCUSED_WAIT_MS;
  }

  timeLeftMs(): number {
    return Math.max(0, this.deadline - performance.now());
  }

  /** Gives back the time in the queue up to the last answer to another call. Returns whether there was any. */
  excuseWait(queuedAt: number): boolean {
    const { answeredAt } = this.route;
    const excusedMs = Math.min(answeredAt - Math.max(queuedAt, this.excusedUntil), this.latestDeadline - this.deadline);
    if (excusedMs <= 0) return false;
    this.deadline += excusedMs;
    this.excusedUntil = answeredAt;
    return true;
  }

  /** Takes the error and the duration of an attempt. Returns the pause before the next, or nothing to give up. */
  planRetry(error: unknown, durationMs = 0): number | undefined {
    if (!(error instanceof FirnError) || !RETRIED.includes(error.code)) {
      this.route.answeredAt = performance.now();
      return undefined;
    }
    const { code } = error;
    this.failingSince ??= performance.now();
    const failingMs = performance.now() - this.failingSince;
    const endsRound = WAIT.includes(code) || this.moveOn(error);
    if (ONLY_ELSEWHERE.includes(code) && this.codes[code] >= this.route.addresses) return undefined;
    let pauseMs = 0;
    let timeLeftMs = this.timeLeftMs();
    if (endsRound) {
      if (this.isMisconfigured(failingMs)) return undefined;
      pauseMs = pauseFor(error, failingMs);
      // An attempt that the timeout cuts off would turn a clear refusal into an unknown outcome.
      if (error.problem && !IN_DOUBT.includes(code)) timeLeftMs -= durationMs;
    }
    const wasAbandoned = code === 'no_response' && hasTimedOut(error);
    this.hasAbandoned ||= wasAbandoned;
    const addsLoad = wasAbandoned || BUSY.includes(code) || code === 'deadline_exceeded';
    if (this.budget && addsLoad && pauseMs < timeLeftMs) pauseMs = Math.max(pauseMs, this.budget.take(timeLeftMs));
    return pauseMs < timeLeftMs ? pauseMs : undefined;
  }

  /** Goes to the next address, and returns whether that ends a round. */
  private moveOn(error: FirnError): boolean {
    const following = (this.address + 1) % this.route.addresses;
    if (this.route.current === this.address) this.route.current = following;
    this.address = following;
    this.failures++;
    this.codes[error.code] = (this.codes[error.code] ?? 0) + 1;
    if (hasBadCertificate(error)) this.badCertificates++;
    this.roundHasTimedOut ||= hasTimedOut(error);
    const endsRound = this.failures % this.route.addresses === 0;
    if (endsRound && this.roundHasTimedOut) {
      this.silenceLimitMs *= 2;
      this.roundHasTimedOut = false;
    }
    return endsRound;
  }

  private isMisconfigured(failingMs: number): boolean {
    if (this.codes.unreachable !== this.failures) return false;
    if (this.badCertificates === this.failures) return true;
    return !this.route.hasHadReply && failingMs >= FIRST_CONTACT_LIMIT_MS;
  }
}
