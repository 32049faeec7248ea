/** Connects the retry policy to the clocks, to random numbers, and to what the calls of a client share. */

import type { FirnError } from './errors.js';
import { hasBadCertificate, hasTimedOut } from './exchange.js';
import { logFailover, logRetry } from './log.js';
import { type Decision, Policy, REPEAT_LIMIT_MS, type Start } from './policy.js';
import { Stopwatch } from './time.js';

const MOST_TOKENS = 60;
const MS_PER_TOKEN = 100;
const TOKENS_PER_SUCCESS = 0.1;
/** How long the client does without keys after a refusal. The store may be upgraded meanwhile. */
const FALLBACK_PERIOD_MS = 10_000;

/** What identifies a write. It has the same name in a query and in an operation of a group. */
export interface Key {
  name: 'idempotency_key' | 'first_attempt';
  text: string;
}

/** A token bucket that limits the retries that add load to a busy store. Below zero, tokens are reserved. */
export class Budget {
  private tokens = MOST_TOKENS;
  private countedAt = performance.now();

  reward(): void {
    this.tokens += TOKENS_PER_SUCCESS;
  }

  /** The time until a token is due. */
  waitMs(): number {
    const now = performance.now();
    this.tokens = Math.min(MOST_TOKENS, this.tokens + (now - this.countedAt) / MS_PER_TOKEN);
    this.countedAt = now;
    return Math.max(0, 1 - this.tokens) * MS_PER_TOKEN;
  }

  take(): void {
    this.tokens--;
  }
}

/** What the calls of a client have learnt. They begin at the address `current`. */
export class Route {
  current = 0;
  hasHadReply = false;
  keylessUntil = 0;
  /** Whether the reply to the last group has asked for IDs. */
  welcomesGroupIds = false;
  /** When a call last got a result, or an error that is final. */
  answeredAt = 0;

  constructor(readonly addresses: readonly string[]) {}

  moveTo(address: number): void {
    if (address === this.current) return;
    const from = this.addresses[this.current];
    this.current = address;
    logFailover({ from, to: this.addresses[address] });
  }

  suspendKeys(): void {
    this.keylessUntil = performance.now() + FALLBACK_PERIOD_MS;
  }
}

/** What the calls in one request share. If it fails, they retry together, and take one token in all. */
export class Attempt {
  readonly sent = new Stopwatch();
  readonly random = Math.random();
  /** Is set when one of the calls has taken the token. */
  tokenWaitMs: number | undefined;

  constructor(readonly address: number) {}
}

export interface Failure {
  error: FirnError;
  attempt: Attempt;
  /** The error is that of one operation in the reply to a group. */
  isOfOneOp: boolean;
}

/** The retries of one call, from its first failure on. */
export class Retries {
  readonly policy: Policy;
  /** Runs from the first attempt that may have been applied. */
  private keyAge = new Stopwatch();

  constructor(
    private readonly route: Route,
    private readonly budget: Budget | undefined,
    start: Omit<Start, 'addresses'>,
  ) {
    this.policy = new Policy({ addresses: route.addresses.length, ...start });
  }

  /** For how long the age of its idempotency key still allows the call to be sent. */
  keyLeftMs(): number {
    return this.policy.isInDoubt ? REPEAT_LIMIT_MS - this.keyAge.elapsedMs() : Infinity;
  }

  decide({ error, attempt, isOfOneOp }: Failure, timeLeftMs: number, hasFirstAttempt = false): Decision {
    const { policy, route, budget } = this;
    if (!policy.isInDoubt) this.keyAge = attempt.sent;
    const tokenWaitMs = attempt.tokenWaitMs ?? budget?.waitMs() ?? 0;
    const decision = policy.onFailure({
      code: error.code,
      hasTimedOut: hasTimedOut(error),
      hasBadCertificate: hasBadCertificate(error),
      isOfOneOp,
      isGatewayRefusal: error.gatewayDelayMs !== undefined,
      hasFirstAttempt,
      retryAfterMs: retryAfterMs(error, timeLeftMs),
      durationMs: attempt.sent.elapsedMs(),
      nowMs: performance.now(),
      timeLeftMs,
      keyAgeMs: this.keyAge.elapsedMs(),
      tokenWaitMs,
      hasHadReply: route.hasHadReply,
      random: attempt.random,
    });
    if (decision.action === 'retry') {
      const address = route.addresses[attempt.address];
      logRetry({ address, code: error.code, nextAddress: route.addresses[policy.address], pauseMs: decision.pauseMs });
    }
    // Another call may have moved the client already.
    if (decision.movesClient && route.current === attempt.address) route.moveTo(policy.address);
    if (decision.takesToken && attempt.tokenWaitMs === undefined) {
      budget?.take();
      attempt.tokenWaitMs = tokenWaitMs;
    }
    return decision;
  }
}

function retryAfterMs({ code, gatewayDelayMs, problem }: FirnError, timeLeftMs: number): number {
  if (gatewayDelayMs === undefined) return problem?.retry_after_ms ?? 0;
  // A gateway only guesses how long an outage lasts, so its 503 must not end a call that has time left.
  if (code === 'no_response' && gatewayDelayMs > timeLeftMs / 2) return 0;
  return gatewayDelayMs;
}
