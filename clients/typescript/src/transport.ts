/**
 * Sends requests, fails over, and retries.
 *
 * A write that may have been applied is sent again only with the same idempotency key. It then ends with its stored
 * result or with `OutcomeUnknown`, because a refusal of a later attempt says nothing about the earlier one. The key is
 * a query parameter: a server that knows no keys refuses that, but would ignore the header.
 */

import { onAbort } from './abort.js';
import { FirnError, hasCode, OutcomeUnknown } from './errors.js';
import { Attempts, IN_DOUBT } from './retry.js';
import type { Session } from './session.js';
import { Silence } from './silence.js';
import type { Slots } from './slots.js';
import { sleep, Stopwatch } from './time.js';
import type { Message } from './wire.js';

const SHORTEST_SILENCE_LIMIT_MS = 500;
const LONGEST_SILENCE_LIMIT_MS = 3_000;
const HINT_TIMEOUT_MS = 1_000;
/** How long a write with an unknown outcome is repeated, whatever the timeout. The server remembers it far longer. */
const REPEAT_LIMIT_MS = 120_000;
/** How long writes go without a key after the store has refused one. It may be upgraded meanwhile. */
const KEYLESS_PERIOD_MS = 10_000;
/** A call that has waited for this share of its time is not sent. Its outcome would probably be unknown. */
const QUEUE_SHARE = 0.95;
/** How long the store may hold a write in favour of an older transaction, unless `KV-Max-Wait` allows less. */
const SERVER_MAX_WAIT_MS = 5_000;

const KEY_REFUSED = ['unknown_parameter', 'unsupported'];
const STORED_RESULTS = ['condition_failed', 'wrong_type', 'invalid_argument'];
const ONLY_SOME_KEYS = ['no_leader', 'key_locked'];

export interface Request extends Message {
  /** The result is the finished `Exchange`, and not its JSON. */
  isRaw?: boolean;
  /** It continues a snapshot or a transaction, and so precedes the calls that wait to begin. */
  isUrgent?: boolean;
  opensSnapshot?: boolean;
}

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
    /** The renewal of a lock waits for no other call, and leaves a silent node before this TTL ends. */
    readonly renewal?: { ttlMs: number },
    readonly signal?: AbortSignal,
  ) {
    const wantedMs = Math.min(session.timeoutMs / 3, (renewal?.ttlMs ?? Infinity) / 6);
    this.silenceLimitMs = Math.max(SHORTEST_SILENCE_LIMIT_MS, Math.min(wantedMs, LONGEST_SILENCE_LIMIT_MS));
  }

  withSignal(signal: AbortSignal | undefined): Transport {
    return new Transport(this.session, this.timeoutMs, this.renewal, signal);
  }

  /** Sends a request that is safe to repeat. */
  read<T>(request: Request, mostAttempts = Infinity): Promise<T> {
    const call = new Call(this, request, this.timeoutMs);
    return call.run(async () => {
      for (let attempt = 1; ; attempt++) {
        try {
          return await call.send<T>(request, { isRepeatable: true });
        } catch (error) {
          if (attempt === mostAttempts || !(await call.prepareRetry(error))) throw error;
        }
      }
    });
  }

  /** Makes one short attempt of a request that may fail. It can clean up after a cancelled call. */
  async hint(request: Request): Promise<void> {
    const call = new Call(this.withSignal(undefined), request, HINT_TIMEOUT_MS, false);
    await call.run(() => call.send(request, { isRepeatable: false })).catch(() => undefined);
  }

  /** Sends a request so that it is applied at most once. It never goes without the caller's own key. */
  write<T>(request: Request, ownKey?: string): Promise<T> {
    const { route } = this.session;
    const key = ownKey === undefined ? crypto.randomUUID() : encodeKey(ownKey);
    const separator = request.target.includes('?') ? '&' : '?';
    if (this.timeoutMs / 2 < SERVER_MAX_WAIT_MS) {
      request.headers = { 'kv-max-wait': String(Math.floor(this.timeoutMs / 2)), ...request.headers };
    }
    const keyed = { ...request, target: `${request.target}${separator}idempotency_key=${key}` };
    const call = new Call(this, request, this.timeoutMs);
    return call.run(async () => {
      let stopwatch = new Stopwatch();
      const hadKey = ownKey !== undefined || performance.now() >= route.keylessUntil;
      let hasKey = hadKey;
      let inDoubt = false;
      for (;;) {
        try {
          const reply = await call.send<T>(hasKey ? keyed : request, { isRepeatable: hasKey });
          if (hadKey && !hasKey) route.keylessUntil = performance.now() + KEYLESS_PERIOD_MS;
          return reply;
        } catch (error) {
          if (!(error instanceof FirnError)) throw error;
          if (hasKey && ownKey === undefined && !inDoubt && KEY_REFUSED.includes(error.code)) {
            hasKey = false;
            continue;
          }
          inDoubt ||= IN_DOUBT.includes(error.code);
          // Behind a long queue, its key would grow too old.
          call.isUrgent ||= inDoubt;
          const mayHelp = await call.prepareRetry(error);
          if (!inDoubt) stopwatch = new Stopwatch();
          const hasFreshKey = hasKey && stopwatch.elapsedMs() < REPEAT_LIMIT_MS;
          if (mayHelp && (hasFreshKey || !inDoubt)) continue;
          if (!inDoubt || STORED_RESULTS.includes(error.code)) throw error;
          throw new OutcomeUnknown('outcome_unknown', `the write may have been applied: ${error.message}`);
        }
      }
    });
  }
}

/** Holds a slot through its attempts, so that a busy store gets fewer requests. */
class Call {
  isUrgent: boolean;
  private readonly session: Session;
  private readonly slots: Slots;
  private readonly attempts: Attempts;
  private hasSlot = false;
  private sentAt = 0;

  constructor(
    private readonly transport: Transport,
    private readonly request: Request,
    timeoutMs: number,
    private readonly isPatient = transport.session.isPatient && !transport.renewal,
  ) {
    const { session, renewal, silenceLimitMs } = transport;
    this.isUrgent = request.isUrgent ?? false;
    this.session = session;
    this.slots = renewal ? session.renewalSlots : session.slots;
    this.attempts = new Attempts(session.route, renewal ? undefined : session.budget, timeoutMs, silenceLimitMs);
  }

  async run<T>(work: () => Promise<T>): Promise<T> {
    this.hasSlot = this.slots.tryAcquire() || (await this.acquire());
    if (!this.hasSlot) {
      this.transport.signal?.throwIfAborted();
      const detail = 'all connections were busy until the timeout, and nothing was sent';
      throw new FirnError('unreachable', `${detail}: make fewer calls at once, or raise timeoutMs or connections`);
    }
    this.attempts.address = this.session.route.current;
    try {
      return await work();
    } catch (error) {
      if (!(error instanceof OutcomeUnknown)) this.transport.signal?.throwIfAborted();
      throw error;
    } finally {
      this.release();
    }
  }

  /** Makes one attempt. */
  async send<T>(request: Request, { isRepeatable }: { isRepeatable: boolean }): Promise<T> {
    const { session, attempts } = this;
    const { signal } = this.transport;
    if (signal?.aborted) throw new FirnError('cancelled', 'the call was cancelled');
    this.sentAt = performance.now();
    session.lastAttempt++;
    const silence = new Silence(session.probers[attempts.address], session.lastAttempt, attempts, isRepeatable);
    const exchange = session.send(attempts.address, request, silence, session.lastAttempt, attempts.timeLeftMs());
    const ignoreAbort = signal && onAbort(signal, () => exchange.close());
    try {
      await exchange.finish();
      session.budget.reward();
      session.route.answeredAt = performance.now();
      return request.isRaw ? (exchange as T) : exchange.json<T>();
    } catch (error) {
      // The idle connections may lead to the same frozen node, or to a machine that has restarted. Each of them would
      // cost another attempt, so close them all.
      if (!exchange.isComplete && !signal?.aborted) session.wires[attempts.address].closeIdle?.();
      throw error;
    } finally {
      ignoreAbort?.();
      silence.stop();
      if (exchange.status) session.route.hasHadReply = true;
    }
  }

  /** Returns whether another attempt may help. */
  async prepareRetry(error: unknown): Promise<boolean> {
    const { signal } = this.transport;
    if (signal?.aborted) return false;
    const pauseMs = this.attempts.planRetry(error, performance.now() - this.sentAt);
    if (pauseMs === undefined) return false;
    // A load balancer may choose a frozen node twice, and a doubled limit would use up the TTL.
    if (this.transport.renewal) this.attempts.silenceLimitMs = this.transport.silenceLimitMs;
    if (pauseMs > 0) {
      // Let calls to other keys pass, and those that will free a snapshot.
      if (hasCode(error, ONLY_SOME_KEYS) || this.request.opensSnapshot) this.release();
      await sleep(pauseMs, signal);
    }
    this.hasSlot ||= await this.acquire();
    return this.hasSlot && this.attempts.timeLeftMs() > 0;
  }

  private async acquire(): Promise<boolean> {
    const queuedAt = performance.now();
    const excuseWait = () => this.isPatient && this.attempts.excuseWait(queuedAt);
    const limitMs = () => this.attempts.timeLeftMs() * QUEUE_SHARE;
    const moreMs = () => (excuseWait() ? limitMs() : 0);
    const hasSlot = await this.slots.acquire(limitMs(), this.isUrgent, moreMs, this.transport.signal);
    excuseWait();
    return hasSlot;
  }

  private release(): void {
    if (this.hasSlot) this.slots.release();
    this.hasSlot = false;
  }
}

function encodeKey(key: string): string {
  if (typeof key !== 'string' || !/^[ -~]{1,255}$/.test(key)) {
    throw new TypeError('idempotencyKey must be a string of 1 to 255 printable ASCII characters');
  }
  return encodeURIComponent(key);
}
