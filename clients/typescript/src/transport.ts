/** Starts calls with the settings of one client: its timeout and its signal. */

import { Call, type Request, type Work } from './call.js';
import type { Session } from './session.js';

const SHORTEST_SILENCE_LIMIT_MS = 500;
const LONGEST_SILENCE_LIMIT_MS = 3_000;
const SILENCE_SHARE_OF_TIMEOUT = 1 / 3;
/** A load balancer may send several attempts in a row to a frozen node. A renewal has time for about ten. */
const SILENCE_SHARE_OF_TTL = 1 / 20;

export function post(target: string, body: object, isUrgent = false): Request {
  const headers = { 'content-type': 'application/json' };
  return { method: 'POST', target, body: JSON.stringify(body), headers, isUrgent };
}

/** The way to one store. */
export class Transport {
  readonly silenceLimitMs: number;

  constructor(
    readonly session: Session,
    readonly timeoutMs = session.timeoutMs,
    /** The renewal of a lock has a queue of its own, and leaves a silent node long before this TTL ends. */
    readonly renewal?: { ttlMs: number },
    readonly signal?: AbortSignal,
  ) {
    const ttlMs = renewal?.ttlMs ?? Infinity;
    const wantedMs = Math.min(session.timeoutMs * SILENCE_SHARE_OF_TIMEOUT, ttlMs * SILENCE_SHARE_OF_TTL);
    this.silenceLimitMs = Math.max(SHORTEST_SILENCE_LIMIT_MS, Math.min(wantedMs, LONGEST_SILENCE_LIMIT_MS));
  }

  withSignal(signal: AbortSignal | undefined): Transport {
    return new Transport(this.session, this.timeoutMs, this.renewal, signal);
  }

  call<T>(work: Work): Promise<T> {
    return new Call(this, work).run() as Promise<T>;
  }

  /** Sends a request that is safe to repeat. */
  read<T>(request: Request, mostAttempts?: number): Promise<T> {
    return this.call({ request: () => request, isUrgent: request.isUrgent, mostAttempts });
  }

  /** Makes one short attempt of a request that may fail. It can clean up after a cancelled call. */
  async hint(request: Request): Promise<void> {
    const work = { request: () => request, isUrgent: request.isUrgent, mostAttempts: 1, isHint: true };
    await this.withSignal(undefined).call(work).catch(() => undefined);
  }
}
