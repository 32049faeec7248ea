/**
 * One run of an optimistic transaction.
 *
 * A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
 * versions and the range fingerprints that it has read. Before that, its reads may contradict each other, and therefore
 * even a result without writes, or an exception, is validated, unless the run has read a snapshot.
 */

import { Batch } from './batch.js';
import { contains } from './bounds.js';
import { ConditionFailed, type FirnError, hasCode } from './errors.js';
import { get, type Source } from './keys.js';
import { RANGE_OPTIONS, type RangeOptions, readRange, type Snapshot } from './range.js';
import type { Backoff } from './time.js';
import { traced } from './tracing.js';
import type { Transport } from './transport.js';
import { Ticket } from './turns.js';
import { checkOptions, checkValue, Entry, fromBinary, type KeyLike, member, toBinary, type Value } from './values.js';

const SNAPSHOT_LOST = ['snapshot_expired'];

interface Put {
  value: Value;
  ttlMs: number | undefined;
}

/** One run of the function of `transact`. Reads see its own writes, with version 0 and no expiry time. */
export class Transaction {
  /** @internal */
  readonly path: string;
  /** @internal The holder of each lock that was checked. */
  readonly locks = new Map<string, string>();
  /** @internal The error that has cost this run its snapshot. The function may have caught it. */
  voidedBy: FirnError | undefined;
  /** @internal */
  readonly source: Source;
  private readonly transport: Transport;
  private readonly reads = new Map<string, Entry | undefined>();
  private readonly ranges: Snapshot[] = [];
  private readonly writes = new Map<string, Put | undefined>();
  private hasEnded = false;

  /** @internal */
  constructor(transport: Transport, path: string, source: Source) {
    this.transport = transport;
    this.path = path;
    this.source = source;
  }

  async get(key: KeyLike): Promise<Entry | undefined> {
    this.requireRunning();
    const binary = toBinary(key);
    if (this.writes.has(binary)) return ownEntry(binary, this.writes.get(binary));
    if (!this.reads.has(binary)) {
      const entry = await this.read('get', () => get(this.transport, this.path, key, this.source));
      // A concurrent read of the key may have finished first.
      if (!this.reads.has(binary)) this.reads.set(binary, entry);
    }
    return this.reads.get(binary);
  }

  /** Reads a range. A key that is added to the part that was read is a conflict too. */
  async range(options: RangeOptions = {}): Promise<Entry[]> {
    this.requireRunning();
    checkOptions(options, RANGE_OPTIONS);
    const own = [...this.writes].filter(([key]) => contains(options, key));
    const stored = { ...options };
    if (stored.limit) stored.limit += own.filter(([, put]) => put === undefined).length;
    const reading = { ...this.source, snapshot: !this.source.at, fingerprints: true };
    const snapshot = await this.read('range', () => readRange(this.transport, this.path, stored, reading));
    this.ranges.push(snapshot);
    const merged = new Map<string, Entry | undefined>(snapshot.entries.map((entry) => [toBinary(entry.key), entry]));
    for (const [key, put] of own) merged.set(key, ownEntry(key, put, options));
    const keys = [...merged.keys()].sort();
    if (options.reverse) keys.reverse();
    return keys.flatMap((key) => merged.get(key) ?? []).slice(0, options.limit);
  }

  put(key: KeyLike, value: Value, options: { ttlMs?: number } = {}): void {
    checkOptions(options, ['ttlMs']);
    checkValue(value);
    // The caller may reuse its buffer.
    this.write(key, { value: value instanceof Uint8Array ? new Uint8Array(value) : value, ttlMs: options.ttlMs });
  }

  delete(key: KeyLike): void {
    this.write(key, undefined);
  }

  /** @internal */
  end({ keepsWrites }: { keepsWrites: boolean }): void {
    this.hasEnded = true;
    if (!keepsWrites) this.writes.clear();
  }

  /** @internal */
  hasWrites(): boolean {
    return this.writes.size > 0;
  }

  /** @internal */
  isUnused(): boolean {
    return this.reads.size + this.ranges.length + this.writes.size === 0;
  }

  /** @internal */
  ticket(): Ticket {
    const ranges = this.ranges.map((snapshot) => snapshot.options);
    return new Ticket(this.path, new Set(this.reads.keys()), ranges, [...this.writes.keys()]);
  }

  /** @internal Throws `ConditionFailed` after a conflict. */
  async commit(time: Backoff, headers: Record<string, string>): Promise<void> {
    // One read comes from one snapshot.
    if (!this.hasWrites() && (this.source.at || this.reads.size + this.ranges.length <= 1)) return;
    for (;;) {
      try {
        const batch = this.batch();
        const operation = { name: 'commit', session: this.transport.session, path: this.path, size: batch.ops.length };
        await traced(operation, () => batch.send(this.transport, this.path, { isUrgent: true, headers }));
        return;
      } catch (error) {
        if (!(error instanceof ConditionFailed && error.key && (await this.followRenewal(error.key)))) throw error;
        if (time.timeLeftMs() === 0) this.locks.delete(toBinary(error.key));
      }
    }
  }

  /** Returns whether the conflict was only the renewal of a lock, and then expects its new version. */
  private async followRenewal(key: KeyLike): Promise<boolean> {
    const binary = toBinary(key);
    if (!this.locks.has(binary)) return false;
    const entry = await get(this.transport, this.path, key, { isUrgent: true });
    if (!entry || entry.version === this.reads.get(binary)?.version) return false;
    if (toBinary(entry.value) !== this.locks.get(binary)) return false;
    this.reads.set(binary, entry);
    return true;
  }

  private async read<T>(name: string, run: () => Promise<T>): Promise<T> {
    try {
      return await traced({ name, session: this.transport.session, path: this.path }, run);
    } catch (error) {
      if (this.source.at && hasCode(error, SNAPSHOT_LOST) && !this.hasEnded) this.voidedBy = error as FirnError;
      throw error;
    }
  }

  private write(key: KeyLike, put: Put | undefined): void {
    this.requireRunning();
    this.writes.set(toBinary(key), put);
  }

  private requireRunning(): void {
    if (this.hasEnded) throw new TypeError('the transaction has ended: read and write before its function returns');
  }

  private batch(): Batch {
    const batch = new Batch();
    for (const [key, entry] of this.reads) {
      batch.check(fromBinary(key), entry ? { ifVersion: entry.version } : { ifAbsent: true });
    }
    for (const snapshot of this.ranges) batch.checkRange(snapshot);
    for (const [key, put] of this.writes) {
      if (put) batch.put(fromBinary(key), put.value, { ttlMs: put.ttlMs });
      else batch.delete(fromBinary(key));
    }
    return batch;
  }
}

function ownEntry(binaryKey: string, put: Put | undefined, { keysOnly }: RangeOptions = {}): Entry | undefined {
  if (!put) return undefined;
  const value = member('value', put.value);
  return new Entry({ key_b64: btoa(binaryKey), ...(keysOnly ? { type: value.type } : value) });
}
