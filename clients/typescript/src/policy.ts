/**
 * The retry policy: whether, where and when a call is attempted again.
 *
 * This is a state machine without I/O, clocks or randomness of its own. The clients in all languages implement the
 * rules at the top of crates/client/src/transport/policy.rs, and run the vectors in policy.json.
 *
 * The hard case is a write whose reply is lost: it is *in doubt*. It is sent again only with the same idempotency key,
 * and ends with its stored result or with an unknown outcome. For example, the first attempt is applied but its reply
 * is lost, and the second gets `permission_denied`. Reporting that error would say that nothing was written.
 */

const IN_DOUBT = ['no_response', 'outcome_unknown', 'deadline_exceeded'];
const BUSY = ['overloaded', 'too_many_connections'];
const FAIL_OVER = [...IN_DOUBT, ...BUSY, 'unreachable', 'shutting_down', 'no_leader', 'not_leader', 'wrong_shard'];
const WAIT = ['rate_limited', 'key_locked'];
const ONLY_ELSEWHERE = ['log_poisoned', 'version_too_old'];
const RETRIED = [...FAIL_OVER, ...WAIT, ...ONLY_ELSEWHERE];
const ONLY_SOME_KEYS = ['no_leader', 'key_locked'];
const KEY_REFUSED = 'unsupported';
/** The server looks for a stored result before it reports one of these, so no earlier attempt has succeeded. */
const CERTAIN = ['condition_failed', 'wrong_type', 'invalid_argument', 'lock_busy'];

const SHORTEST_BACKOFF_MS = 10;
const LONGEST_BACKOFF_MS = 1000;
/** A client that has never had a reply takes its addresses for wrong after this time. */
const FIRST_CONTACT_LIMIT_MS = 3000;
/** How long a write in doubt is repeated, whatever the timeout. The server remembers its key far longer. */
export const REPEAT_LIMIT_MS = 120_000;

/** What is known of a call before its first attempt. */
export interface Start {
  addresses: number;
  address: number;
  isWrite: boolean;
  /** The idempotency key: chosen by the client, chosen by the caller, or missing. */
  key: 'random' | 'own' | 'none';
  isRenewal: boolean;
  silenceLimitMs: number;
}

/** A failed attempt, and everything else that the decision depends on. */
export interface FailedAttempt {
  code: string;
  /** The client has stopped waiting for the connection or for the response. */
  hasTimedOut: boolean;
  hasBadCertificate: boolean;
  /** The error is that of one operation in the reply to a group. */
  isOfOneOp: boolean;
  /** A proxy has answered with 429 or 503 in place of the store. */
  isGatewayRefusal: boolean;
  /** The call is identified by `first_attempt`, which an old server does not know. */
  hasFirstAttempt: boolean;
  retryAfterMs: number;
  durationMs: number;
  nowMs: number;
  timeLeftMs: number;
  /** The time since the first attempt that may have been applied was sent. */
  keyAgeMs: number;
  /** The time until the retry budget has a token. */
  tokenWaitMs: number;
  /** Whether any call of the client has ever had a response. */
  hasHadReply: boolean;
  /** At least 0, and below 1. */
  random: number;
}

export interface Decision {
  action: 'retry' | 'fail' | 'unknown';
  pauseMs: number;
  /** New calls should no longer begin at the address that has failed. */
  movesClient: boolean;
  takesToken: boolean;
  /** A call that goes alone keeps its connection through the pause, so that a busy store gets fewer requests. */
  keepsConnection: boolean;
}

export function isRetried(code: string): boolean {
  return RETRIED.includes(code);
}

/** Whether the error is that of an old server, which does not know `first_attempt`. */
export function isFirstAttemptRefused(code: string, hasFirstAttempt: boolean): boolean {
  return hasFirstAttempt && code === 'unknown_parameter';
}

/** Whether calls for other keys can succeed meanwhile. */
export function concernsOnlySomeKeys(code: string): boolean {
  return ONLY_SOME_KEYS.includes(code);
}

/** Whether a write whose attempt has ended with this error may have been applied. */
export function leavesDoubt(code: string): boolean {
  return IN_DOUBT.includes(code);
}

/** The pause of something that has been failing for a time. It makes an outage at most half as long again. */
export function backoffMs(failingMs: number, random: number): number {
  const longestMs = Math.min(Math.max(failingMs / 2, SHORTEST_BACKOFF_MS), LONGEST_BACKOFF_MS);
  return (longestMs * (1 + random)) / 2;
}

/** The state of one call. The public fields describe its next attempt. A *round* has one attempt for each address. */
export class Policy {
  address: number;
  hasKey: boolean;
  isInDoubt = false;
  silenceLimitMs: number;
  /** Whether a probe that does not list the attempt counts as a sign of life. */
  isTrusting = false;
  private failingSinceMs: number | undefined;
  private moves = 0;
  private unreachable = 0;
  private badCertificates = 0;
  private onlyElsewhere = 0;
  private roundHasTimedOut = false;

  constructor(private readonly start: Start) {
    this.address = start.address;
    this.hasKey = start.key !== 'none';
    this.silenceLimitMs = start.silenceLimitMs;
  }

  onFailure(failed: FailedAttempt): Decision {
    const { code } = failed;
    if (isFirstAttemptRefused(code, failed.hasFirstAttempt)) {
      // An old node cannot serve this write, but another may, or this one after its upgrade.
      return this.onFailure({ ...failed, code: 'no_leader', isOfOneOp: false });
    }
    const decision: Decision = {
      action: 'retry',
      pauseMs: 0,
      movesClient: false,
      takesToken: false,
      keepsConnection: true,
    };
    if (code === KEY_REFUSED && this.hasKey && this.start.key === 'random' && !this.isInDoubt) {
      this.hasKey = false;
      return decision;
    }
    if (!isRetried(code)) return this.giveUp(code, decision);

    this.isInDoubt ||= this.start.isWrite && leavesDoubt(code);
    this.failingSinceMs ??= failed.nowMs;
    const failingMs = failed.nowMs - this.failingSinceMs;
    let mustPause = true;
    if (!WAIT.includes(code)) {
      decision.movesClient = !(failed.isOfOneOp && concernsOnlySomeKeys(code));
      mustPause = this.moveOn(failed);
    }
    if (ONLY_ELSEWHERE.includes(code) && this.onlyElsewhere >= this.start.addresses) return this.giveUp(code, decision);
    if (mustPause && this.isMisconfigured(failed, failingMs)) return this.giveUp(code, decision);

    const takesToken = addsLoad(failed) && !this.start.isRenewal;
    // A renewal that has met silence has waited already. A growing pause would halve the attempts that fit in the TTL.
    const backoffBaseMs = this.start.isRenewal && wasAbandoned(failed) ? 0 : failingMs;
    let pauseMs = mustPause ? pauseAfterRound(failed, backoffBaseMs) : 0;
    if (takesToken) pauseMs = Math.max(pauseMs, failed.tokenWaitMs);
    // An attempt that the timeout cuts off would turn a clear refusal into an unknown outcome.
    const isRefusal = code !== 'unreachable' && !leavesDoubt(code);
    const neededMs = mustPause && isRefusal ? pauseMs + failed.durationMs : pauseMs;
    if (neededMs >= failed.timeLeftMs) return this.giveUp(code, decision);
    const hasFreshKey = this.hasKey && failed.keyAgeMs + pauseMs < REPEAT_LIMIT_MS;
    if (this.isInDoubt && !hasFreshKey) return this.giveUp(code, decision);

    const keepsConnection = pauseMs === 0 || !concernsOnlySomeKeys(code);
    return { ...decision, pauseMs, takesToken, keepsConnection };
  }

  /** Goes to the next address, and returns whether that ends a round. */
  private moveOn(failed: FailedAttempt): boolean {
    this.address = (this.address + 1) % this.start.addresses;
    this.moves++;
    if (failed.code === 'unreachable') this.unreachable++;
    if (failed.hasBadCertificate) this.badCertificates++;
    if (ONLY_ELSEWHERE.includes(failed.code)) this.onlyElsewhere++;
    const endsRound = this.moves % this.start.addresses === 0;
    // A load balancer may choose a frozen node twice, and more patience would use up the lock's TTL.
    if (this.start.isRenewal) return endsRound;
    this.isTrusting ||= wasAbandoned(failed);
    this.roundHasTimedOut ||= failed.hasTimedOut;
    if (endsRound && this.roundHasTimedOut) {
      this.silenceLimitMs *= 2;
      this.roundHasTimedOut = false;
    }
    return endsRound;
  }

  private isMisconfigured(failed: FailedAttempt, failingMs: number): boolean {
    if (failed.code !== 'unreachable' || this.unreachable < this.moves) return false;
    if (this.badCertificates === this.moves) return true;
    return !failed.hasHadReply && failingMs >= FIRST_CONTACT_LIMIT_MS;
  }

  private giveUp(code: string, decision: Decision): Decision {
    const isCertain = !this.isInDoubt || CERTAIN.includes(code);
    return { ...decision, action: isCertain ? 'fail' : 'unknown' };
  }
}

function wasAbandoned({ code, hasTimedOut }: FailedAttempt): boolean {
  return code === 'no_response' && hasTimedOut;
}

function wasBusy({ code, isGatewayRefusal }: FailedAttempt): boolean {
  return BUSY.includes(code) || isGatewayRefusal;
}

function addsLoad(failed: FailedAttempt): boolean {
  return wasAbandoned(failed) || wasBusy(failed) || failed.code === 'deadline_exceeded';
}

/** The delay that a server suggests during a failover is only a guess, and is ignored. */
function pauseAfterRound(failed: FailedAttempt, failingMs: number): number {
  const { code, retryAfterMs, random } = failed;
  const suggestedMs = wasBusy(failed) || WAIT.includes(code) ? retryAfterMs : 0;
  return Math.max(backoffMs(failingMs, random), suggestedMs * (1 + random / 2));
}
