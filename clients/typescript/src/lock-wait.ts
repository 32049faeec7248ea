/**
 * Creates the key of a lock with a put that waits in the server, which serves waiters in the order of their arrival.
 *
 * A long wait consists of short requests, so that a dead node is noticed. Each says how long its caller has waited,
 * which keeps its place. They share one idempotency key, so the put is applied at most once.
 *
 * The callers of one client that wait for the same key stand in a line, and only the first has a request. So a
 * thousand of them cost one connection.
 */

import type { BatchReply } from './batch.js';
import { FirnError } from './errors.js';
import { duration, putOp } from './op.js';
import { Backoff, Notifier, sleep, Stopwatch } from './time.js';
import { post, type Transport } from './transport.js';
import { type Key, toBinary } from './values.js';

export const LONGEST_REQUEST_MS = 1000;
/** Each waiting request has a connection. Further callers poll, so that the process keeps some file descriptors. */
const MOST_WAITING_REQUESTS = 256;

/** One caller's claim to a lock. */
export interface Claim {
  readonly path: string;
  readonly key: Key;
  readonly holder: string;
}

interface Grant {
  token: number;
  /** Started no later than the TTL. It is missing if a retry got the stored result of a write of unknown age. */
  start: Stopwatch | undefined;
}

/** Returns nothing if the lock is still taken after `waitMs`. */
export async function acquire(transport: Transport, claim: Claim, ttlMs: number, waitMs: number) {
  const { signal, session } = transport;
  const time = new Backoff(waitMs);
  const name = `${claim.path} ${toBinary(claim.key)}`;
  const turn = new Notifier();
  const line = session.lockLines.getOrInsert(name, new Set()).add(turn);
  const first = () => line.values().next().value;
  // Most locks are free, so the first request is an ordinary call. For a contended one, that would cost a round trip.
  let isContended = first() !== turn || session.busyLock === name;
  try {
    while (first() !== turn && time.timeLeftMs() > 0 && !signal?.aborted) await turn.wait(time.timeLeftMs(), signal);
    for (;;) {
      const hasRoom = session.lockWaits < MOST_WAITING_REQUESTS;
      try {
        return await putWhenFree(transport, claim, ttlMs, isContended && hasRoom ? time : undefined);
      } catch (error) {
        if (!(error instanceof FirnError && error.code === 'lock_busy')) throw error;
        if (time.timeLeftMs() === 0) return undefined;
        isContended = true;
        session.busyLock = name;
        // The server or this client may have no room for another waiter.
        const pauseMs = hasRoom ? error.problem?.retry_after_ms : LONGEST_REQUEST_MS;
        if (pauseMs) await sleep(Math.min(pauseMs, time.timeLeftMs()), signal);
      }
    }
  } finally {
    line.delete(turn);
    first()?.notify();
    if (line.size === 0) session.lockLines.delete(name);
  }
}

/** Without `time`, the put is tried once, behind those that wait. */
async function putWhenFree(transport: Transport, claim: Claim, ttlMs: number, time?: Backoff): Promise<Grant> {
  const { path, key, holder } = claim;
  const waitMs = Math.min(time?.timeLeftMs() ?? 0, LONGEST_REQUEST_MS);
  const ops = [putOp(key, holder, { ttlMs, ifAbsent: true })];
  const query = () => `wait=${duration(waitMs)}&waited=${duration(time?.elapsedMs() ?? 0)}`;
  const request = () => post(`${path}/batch?${query()}`, { ops });
  const sent = new Stopwatch();
  const work = { request, isWrite: true, isUrgent: true, ownKey: holder, waitMs };
  const count = waitMs > 0 ? 1 : 0;
  transport.session.lockWaits += count;
  const reply = await transport.call<BatchReply>(work).finally(() => (transport.session.lockWaits -= count));
  const start = reply.waited_ms === undefined ? undefined : sent.delayedBy(reply.waited_ms);
  return { token: reply.versions[0] ?? 0, start };
}
