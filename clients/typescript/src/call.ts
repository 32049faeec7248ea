/**
 * One call, from its first attempt to its result.
 *
 * The dispatcher decides when each attempt is sent, and with which others. The policy decides what follows a failure.
 * A call that succeeds at once creates no retry state, and in a group no timer or request of its own.
 */

import { onAbort } from './abort.js';
import type { Consistency } from './consistency.js';
import { Deadline } from './deadline.js';
import type { Kind, Lane } from './dispatcher.js';
import { errorOf, FirnError, OutcomeUnknown } from './errors.js';
import { Flight, type Plan } from './flight.js';
import type { Op } from './op.js';
import { isFirstAttemptRefused, isRetried, leavesDoubt, type Start } from './policy.js';
import { newIdempotencyKey } from './random.js';
import { type Failure, type Key, Retries } from './retry.js';
import type { Session } from './session.js';
import { hasPassed, sleep } from './time.js';
import type { Transport } from './transport.js';
import { type Connection, type Outcome, Waiter } from './waiter.js';
import type { Message } from './wire.js';

/** How long the store may hold a write in favour of an older transaction, unless `KV-Max-Wait` allows less. */
const SERVER_MAX_WAIT_MS = 5_000;
const HINT_TIMEOUT_MS = 1_000;
const VALID_OWN_KEY = /^[ -~]{1,255}$/;
const UNCOUNTED: Connection = { release: () => undefined };

export interface Request extends Message {
  /** The result is the finished `Exchange`, and not its JSON. */
  isRaw?: boolean;
  /** It continues a snapshot or a transaction, and so does not queue behind the calls that wait to begin. */
  isUrgent?: boolean;
  opensSnapshot?: boolean;
}

/** What a call is to do. Its result is that of the request, or the `Line` of the operation. */
export interface Work {
  /** Builds the request with which an attempt goes alone. */
  request(): Request;
  /** The same call as an operation, if it may travel in a group. */
  op?: Op;
  /** That of `op`, unless it is the default one. */
  namespace?: string;
  /** That of `op`, unless it is the default one. */
  consistency?: Consistency;
  isWrite?: boolean;
  isUrgent?: boolean;
  /** The idempotency key that the caller has chosen. */
  ownKey?: string;
  maxWaitMs?: number;
  /** How long the request waits in the server. It gets that much more time, and a connection beyond the limit. */
  waitMs?: number;
  mostAttempts?: number;
  /** It may fail, and has a short timeout of its own. */
  isHint?: boolean;
}

export class Call {
  private readonly session: Session;
  private readonly deadline: Deadline;
  private readonly keyOrigin: Start['key'];
  /** A random key is drawn when the first attempt is sent. */
  private key: Key | undefined;
  /** That of the latest attempt, if it was queued. */
  private waiter: Waiter | undefined;
  /** Is removed when the call must go alone from then on. */
  private op: Op | undefined;
  private request: Request | undefined;
  private connection: Connection | undefined;
  private retries: Retries | undefined;
  private failures = 0;
  private lastError: FirnError | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly work: Work,
  ) {
    const { session, renewal, timeoutMs } = transport;
    const isPatient = session.isPatient && !renewal && !work.isHint;
    this.session = session;
    this.deadline = new Deadline(work.isHint ? HINT_TIMEOUT_MS : timeoutMs + (work.waitMs ?? 0), { isPatient });
    this.keyOrigin = work.isWrite ? this.chooseKeyOrigin() : 'none';
    if (work.ownKey !== undefined) this.key = { name: 'idempotency_key', text: work.ownKey };
    this.op = work.op;
  }

  async run(): Promise<unknown> {
    try {
      for (;;) {
        if (this.transport.signal?.aborted) throw this.unsentError();
        const outcome = await this.attempt();
        if (outcome.kind !== 'result') this.key ??= this.waiter?.keyForRetries();
        switch (outcome.kind) {
          case 'result':
            this.recordSuccess(outcome.address);
            return outcome.result;
          case 'connection':
            this.connection = outcome.connection;
            break;
          case 'alone':
            this.op = undefined;
            break;
          case 'failure':
            await this.prepareRetry({ error: outcome.error, attempt: outcome.attempt, isOfOneOp: false });
            break;
          case 'problem':
            await this.prepareRetry({ error: errorOf(outcome.problem), attempt: outcome.attempt, isOfOneOp: true });
            break;
          case 'unsent':
            throw this.unsentError();
        }
      }
    } catch (error) {
      if (!(error instanceof OutcomeUnknown)) this.transport.signal?.throwIfAborted();
      throw error;
    } finally {
      this.release();
    }
  }

  private chooseKeyOrigin(): Start['key'] {
    const { ownKey } = this.work;
    if (ownKey === undefined) {
      return hasPassed(this.session.route.keylessUntil) ? 'random' : 'none';
    }
    if (typeof ownKey !== 'string' || !VALID_OWN_KEY.test(ownKey)) {
      throw new TypeError('idempotencyKey must be a string of 1 to 255 printable ASCII characters');
    }
    return 'own';
  }

  /** Whether the next attempt has a key, which may still have to be drawn. */
  private hasKey(): boolean {
    return this.retries?.policy.hasKey ?? this.keyOrigin !== 'none';
  }

  private needsKey(): boolean {
    return this.hasKey() && !this.key;
  }

  private attempt(): Promise<Outcome> {
    const { dispatcher, route } = this.session;
    const lane: Lane = { kind: this.kind(), isGroupable: this.op !== undefined, plan: this.plan() };
    // Waiters must not block a release.
    this.connection ??= this.work.waitMs ? UNCOUNTED : dispatcher.tryAcquire(lane);
    this.waiter = undefined;
    if (this.connection) return this.sendAlone(lane.plan);
    const { signal } = this.transport;
    this.waiter = new Waiter(this.groupedOp(), this.needsKey(), this.deadline, route, this.retries, signal);
    dispatcher.enqueue(lane, this.waiter);
    return this.waiter.outcome;
  }

  private kind(): Kind {
    if (this.transport.renewal) return 'renewal';
    // Behind a long queue, the key of a write in doubt would grow too old.
    if (this.work.isUrgent || this.retries?.policy.isInDoubt) return 'followUp';
    if (!this.work.op) return 'other';
    return this.work.isWrite ? 'write' : 'get';
  }

  private plan(): Plan {
    const policy = this.retries?.policy;
    return {
      address: policy?.address,
      maxWaitMs: this.maxWaitMs(),
      consistency: this.work.consistency,
      silenceLimitMs: (policy?.silenceLimitMs ?? this.transport.silenceLimitMs) + (this.work.waitMs ?? 0),
      isRepeatable: this.work.isWrite ? this.hasKey() : !this.work.isHint,
      isTrusting: policy?.isTrusting ?? false,
      isRenewal: this.transport.renewal !== undefined,
    };
  }

  private maxWaitMs(): number | undefined {
    if (!this.work.isWrite) return undefined;
    const allowedMs = this.work.maxWaitMs ?? Math.floor(this.transport.timeoutMs / 2);
    return allowedMs < SERVER_MAX_WAIT_MS ? allowedMs : undefined;
  }

  private groupedOp(): Op | undefined {
    if (!this.op) return undefined;
    // Spreading the operation would be several times slower.
    const op: Op = Object.assign({ ns: this.work.namespace }, this.op);
    if (this.key) op[this.key.name] = this.key.text;
    return op;
  }

  /** The key is a query parameter: a server that knows no keys refuses that, but would ignore the header. */
  private withKey(request: Request): Message {
    if (this.needsKey()) this.key = { name: 'idempotency_key', text: newIdempotencyKey() };
    const { key } = this;
    if (!key) return request;
    const { method, target, headers, body } = request;
    const separator = target.includes('?') ? '&' : '?';
    return { method, target: `${target}${separator}${key.name}=${encodeURIComponent(key.text)}`, headers, body };
  }

  private async sendAlone(plan: Plan): Promise<Outcome> {
    const { signal } = this.transport;
    this.request = this.work.request();
    const flight = new Flight(this.session, this.withKey(this.request), plan, this.deadline.leftMs());
    const { exchange, attempt } = flight;
    const ignoreAbort = signal && onAbort(signal, () => flight.cancel());
    try {
      await exchange.finish();
      return { kind: 'result', result: this.request.isRaw ? exchange : exchange.json(), address: attempt.address };
    } catch (error) {
      if (!(error instanceof FirnError)) throw error;
      return { kind: 'failure', error, attempt };
    } finally {
      ignoreAbort?.();
      flight.end();
    }
  }

  private recordSuccess(address: number): void {
    const { route, budget } = this.session;
    budget.reward();
    route.answeredAt = performance.now();
    if (!this.retries) return;
    // This is how the client leaves a node that has lost its quorum, and still answers groups.
    route.moveTo(address);
    // Only now is it certain that the key was the reason for the refusal.
    if (this.keyOrigin === 'random' && !this.hasKey()) route.suspendKeys();
  }

  /** Returns when the next attempt is due, or throws the error of the call. */
  private async prepareRetry(failure: Failure): Promise<void> {
    const { error } = failure;
    const { signal } = this.transport;
    this.lastError = error;
    this.failures++;
    if (signal?.aborted) throw this.work.isWrite && leavesDoubt(error.code) ? unknown(error) : this.unsentError();
    const hasFirstAttempt = this.key?.name === 'first_attempt';
    const isFinal = !isRetried(error.code) && !isFirstAttemptRefused(error.code, hasFirstAttempt);
    if (isFinal) this.session.route.answeredAt = performance.now();
    // The store's limit counts operations, so groups would only bring more refusals. A gateway's counts requests.
    if (error.problem?.code === 'rate_limited') this.session.dispatcher.suspendGroups();
    if (this.failures === this.work.mostAttempts) throw error;

    this.retries ??= this.newRetries(failure.attempt.address);
    const { action, pauseMs, keepsConnection } = this.retries.decide(failure, this.deadline.leftMs(), hasFirstAttempt);
    if (action === 'fail') throw error;
    if (action === 'unknown') throw unknown(error);
    if (!this.hasKey()) this.key = undefined;
    if (pauseMs === 0) return;
    // A call that waits for a snapshot lets those pass that will free one.
    if (!keepsConnection || this.request?.opensSnapshot) this.release();
    await sleep(pauseMs, signal);
    // The process or the machine may have paused for longer.
    if (this.deadline.leftMs() === 0 || this.retries.keyLeftMs() <= 0) throw this.unsentError();
  }

  private newRetries(address: number): Retries {
    const { renewal, silenceLimitMs } = this.transport;
    return new Retries(this.session.route, this.session.budget, {
      address,
      isWrite: this.work.isWrite ?? false,
      key: this.keyOrigin,
      isRenewal: renewal !== undefined,
      silenceLimitMs,
    });
  }

  /** The error of a call whose next attempt is not sent. */
  private unsentError(): FirnError {
    if (this.lastError) return this.retries?.policy.isInDoubt ? unknown(this.lastError) : this.lastError;
    const detail = 'all connections were busy until the timeout, and nothing was sent';
    return new FirnError('unreachable', `${detail}: make fewer calls at once, or raise timeoutMs or connections`);
  }

  private release(): void {
    const { connection } = this;
    this.connection = undefined;
    connection?.release();
  }
}

function unknown(error: FirnError): OutcomeUnknown {
  return new OutcomeUnknown('outcome_unknown', `the write may have been applied: ${error.message}`);
}
