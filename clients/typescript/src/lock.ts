/**
 * A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created.
 * The holder is recognized by the value, because a move between shards raises the version.
 * The holder counts its time from before each write, so it gives the lock up before the store does.
 */

import { Batch } from './batch.js';
import { ConditionFailed, FirnError, hasCode, OutcomeUnknown } from './errors.js';
import { showKey } from './key-text.js';
import { get, sendOp } from './keys.js';
import { acquire, type Claim, LONGEST_REQUEST_MS } from './lock-wait.js';
import { nameOf } from './namespace.js';
import { keyOp, type Op, putOp } from './op.js';
import { uniqueId } from './random.js';
import { Backoff, Notifier, pauseAfter, sleepInBackground, Stopwatch } from './time.js';
import { traced } from './tracing.js';
import type { Transaction } from './transaction.js';
import { post, Transport } from './transport.js';
import { checkNames, checkOptions, type Entry, type Key, keyBytes, type KeyLike, toBinary } from './values.js';

/** Shares of the TTL. The store's clock may run faster than ours. */
const HELD_SHARE = 0.9;
const RENEWAL_SHARE = 1 / 3;
/** Timers stop while the machine sleeps, so a wait looks at the clocks this often. */
const LONGEST_WAIT_MS = 1000;
/** A lock could expire while its write waits for a transaction that has reserved the key. */
const WITHOUT_WAITING = { isUrgent: true, maxWaitMs: 0 };

export interface LockOptions {
  ttlMs: number;
  /** Waiters get the lock in the order of their arrival. Default: 0, which is one attempt. */
  waitMs?: number;
  /** Extends the lock in the background, and keeps the process running, until it is released or lost. */
  renew?: boolean;
}

/** The time for which the holder can rely on its lock. Once that has ended, it never begins again. */
class Lease {
  readonly changed = new Notifier();
  private hasEnded = false;

  constructor(
    public ttlMs: number,
    public start = new Stopwatch(),
  ) {}

  msUntil(share: number): number {
    const elapsedMs = this.start.elapsedMs();
    this.hasEnded ||= elapsedMs >= this.ttlMs * HELD_SHARE;
    return this.hasEnded ? 0 : Math.max(0, this.ttlMs * share - elapsedMs);
  }

  restart(start: Stopwatch, ttlMs: number): void {
    if (this.msUntil(HELD_SHARE) === 0) return;
    this.start = start;
    this.ttlMs = ttlMs;
    this.changed.notify();
  }

  end(): void {
    this.hasEnded = true;
    this.changed.notify();
  }

  async waitUntil(share: number): Promise<void> {
    while (this.msUntil(share) > 0) await this.changed.wait(Math.min(this.msUntil(share), LONGEST_WAIT_MS));
  }
}

/** A lock that was taken. `check`, `extend` and `release` throw `lock_lost` once it has expired. */
export class Lock {
  /** Extensions take turns, so that the lease follows the one that the store has applied last. */
  private lastExtension: Promise<unknown> = Promise.resolve();
  private ending: Promise<void> | undefined;
  private isReleased = false;
  private controller: AbortController | undefined;

  private constructor(
    private readonly transport: Transport,
    private readonly claim: Claim,
    private readonly lease: Lease,
    /** The fencing token, which is higher for each later holder of the key. */
    readonly token: number,
  ) {}

  /** @internal */
  static async take(transport: Transport, path: string, key: KeyLike, options: LockOptions): Promise<Lock> {
    checkNames(options, ['ttlMs', 'waitMs', 'renew']);
    const { ttlMs, waitMs = 0, renew } = options;
    if (typeof waitMs !== 'number' || Number.isNaN(waitMs)) throw new TypeError('waitMs must be a number');
    if (!(ttlMs > 0)) throw new TypeError('a lock needs a positive ttlMs');
    // The caller may reuse its buffer or its array.
    const ownKey = typeof key === 'string' ? key : new Uint8Array(keyBytes(key));
    const claim = { path, key: ownKey, holder: uniqueId() };
    const time = new Backoff(waitMs);
    const grant = await acquire(transport, claim, ttlMs, waitMs).catch((error) => {
      if (error instanceof OutcomeUnknown) void giveBack(transport, claim);
      transport.signal?.throwIfAborted();
      throw error;
    });
    if (!grant) throw new FirnError('lock_busy', `another holder has the lock ${show(ownKey)}`);
    const lease = new Lease(ttlMs, grant.start);
    const isFresh = grant.start !== undefined && lease.msUntil(renew ? RENEWAL_SHARE : HELD_SHARE) > 0;
    const lock = new Lock(transport.withSignal(undefined), claim, isFresh ? lease : new Lease(ttlMs), grant.token);
    try {
      if (!isFresh) await lock.rewrite(lock.transport);
    } catch (error) {
      // If a failover has outlasted the new lock, the wait goes on.
      if (!hasCode(error, ['lock_lost']) || grant.start || time.timeLeftMs() === 0) throw error;
      return Lock.take(transport, path, ownKey, { ...options, waitMs: time.timeLeftMs() });
    }
    if (renew) void lock.renew();
    return lock;
  }

  /** Whether the holder can still rely on the lock. This sends no request, and never turns true again. */
  get isHeld(): boolean {
    return this.lease.msUntil(HELD_SHARE) > 0;
  }

  /** Resolves when the lock is lost or released. */
  get lost(): Promise<void> {
    this.ending ??= this.lease.waitUntil(HELD_SHARE);
    return this.ending;
  }

  /** Is aborted with `lock_lost` when the lock is lost or released. */
  get signal(): AbortSignal {
    const abort = () => this.controller?.abort(this.lose());
    if (!this.controller) {
      this.controller = new AbortController();
      void this.lost.then(abort);
    }
    if (!this.isHeld) abort();
    return this.controller.signal;
  }

  /** Lets a transaction commit only while this lock is held. Renewals cause no conflict. */
  async check(transaction: Transaction): Promise<void> {
    const { path, holder } = this.claim;
    await transaction.read('get', () => this.ownEntry(transaction.run.transport));
    transaction.run.lockChecks.set(holder, { ...holderCheck(this.claim), ns: nameOf(path) });
  }

  /** Makes the lock expire `ttlMs` from now. Later renewals use this TTL. */
  async extend(ttlMs: number): Promise<void> {
    checkOptions({ ttlMs }, ['ttlMs']);
    await this.traced('extend_lock', () => this.rewrite(this.transport, ttlMs));
  }

  async release(): Promise<void> {
    this.isReleased = true;
    this.lease.end();
    const batch = new Batch().add(holderCheck(this.claim)).add(keyOp('delete', this.claim.key, {}));
    await this.traced('release_lock', async () => {
      try {
        await batch.send(this.transport, this.claim.path, WITHOUT_WAITING);
      } catch (error) {
        throw error instanceof ConditionFailed ? this.lose() : error;
      }
    });
  }

  /** Releases the lock, unless `release` was called. So a block whose lock has expired ends with `lock_lost`. */
  async [Symbol.asyncDispose](): Promise<void> {
    if (!this.isReleased) await this.release();
  }

  private traced(name: string, run: () => Promise<void>): Promise<void> {
    return traced({ name, session: this.transport.session, path: this.claim.path }, run);
  }

  private async renew(): Promise<void> {
    const { lease, transport } = this;
    for (;;) {
      await lease.waitUntil(RENEWAL_SHARE);
      if (!this.isHeld) return;
      const timeoutMs = Math.min(lease.msUntil(HELD_SHARE), transport.timeoutMs);
      try {
        await this.rewrite(new Transport(transport.session, timeoutMs, lease));
      } catch {
        if (this.isHeld) await lease.changed.wait(pauseAfter(lease.start.elapsedMs() - lease.ttlMs * RENEWAL_SHARE));
      }
    }
  }

  private rewrite(transport: Transport, newTtlMs?: number): Promise<void> {
    const extension = this.lastExtension.then(() => this.rewriteNow(transport, newTtlMs ?? this.lease.ttlMs));
    this.lastExtension = extension.catch(() => undefined);
    return extension;
  }

  private async rewriteNow(transport: Transport, ttlMs: number): Promise<void> {
    const start = new Stopwatch();
    // The store may apply a shorter TTL even if the call fails.
    if (ttlMs > 0 && ttlMs * HELD_SHARE < this.lease.msUntil(HELD_SHARE)) this.lease.restart(start, ttlMs);
    let isWritten = false;
    while (!isWritten) isWritten = await this.putIfUnchanged(transport, ttlMs);
    this.lease.restart(start, ttlMs);
  }

  /** A get and a put share groups. So the renewals of many locks on a dead shard do not take all connections. */
  private async putIfUnchanged(transport: Transport, ttlMs: number): Promise<boolean> {
    const { path, key, holder } = this.claim;
    const { version } = await this.ownEntry(transport);
    try {
      await sendOp(transport, path, putOp(key, holder, { ttlMs, ifVersion: version }), WITHOUT_WAITING);
      return true;
    } catch (error) {
      if (error instanceof ConditionFailed) return false;
      throw error;
    }
  }

  private async ownEntry(transport: Transport): Promise<Entry> {
    const { path, key, holder } = this.claim;
    const entry = await get(transport, path, key, { isUrgent: true });
    if (!entry || toBinary(entry.value) !== holder) throw this.lose();
    return entry;
  }

  /** Ends the lease, and returns the error that says so. */
  private lose(): FirnError {
    this.lease.end();
    return new FirnError('lock_lost', `the lock ${show(this.claim.key)} is no longer held`);
  }
}

/** An abandoned request may have taken the lock. If a proxy hides its end, it can do so until its wait ends. */
async function giveBack(transport: Transport, claim: Claim): Promise<void> {
  const ops = [holderCheck(claim), keyOp('delete', claim.key, {})];
  const request = post(`${claim.path}/batch`, { ops }, true);
  await transport.hint(request);
  await sleepInBackground(LONGEST_REQUEST_MS);
  await transport.hint(request);
}

function holderCheck({ key, holder }: Claim): Op {
  return { ...keyOp('check', key, {}), if_value: holder };
}

function show(key: Key): string {
  return typeof key === 'string' ? key : showKey(key);
}
