/** The reads and writes of a transaction in one namespace. `run.ts` commits them. */

import type { Batch } from './batch.js';
import { type Bounds, toByteBounds } from './bounds.js';
import { type FirnError, hasCode } from './errors.js';
import { get, multiGet, type Source } from './keys.js';
import { nameOf, pathOf } from './namespace.js';
import { appendOp, deleteRangeOp, expireOp, incrementOp, keyOp, type Op, putOp, type TtlOptions } from './op.js';
import { entryAfter, OwnWrites } from './own-writes.js';
import { RANGE_OPTIONS, type RangeOptions, readRange, type Snapshot } from './range.js';
import type { Run } from './run.js';
import { traced } from './tracing.js';
import { Ticket } from './turns.js';
import { checkOptions, type Entry, fromBinary, type KeyLike, toBinary, type Value } from './values.js';

/**
 * One run of the function of `transact`. Reads see its own puts, deletes and increments, with version 0 and no expiry
 * time. Each write returns its index in the `versions` and `results` of `transactResults`.
 */
export class Transaction {
  /** @internal */
  readonly run: Run;
  /** @internal */
  readonly path: string;
  private readonly source: Source;
  private readonly ns: string | undefined;
  private readonly reads = new Map<string, Entry | undefined>();
  private readonly ranges: Snapshot[] = [];
  private readonly own = new OwnWrites();

  /** @internal */
  constructor(run: Run, path: string) {
    this.run = run;
    this.path = path;
    this.source = path === run.path ? run.source : { isUrgent: run.source.isUrgent };
    this.ns = path === run.path ? undefined : nameOf(path);
  }

  /** The same transaction in another namespace. */
  namespace(name: string): Transaction {
    return this.run.view(pathOf(name));
  }

  async get(key: KeyLike): Promise<Entry | undefined> {
    const read = async () => [await get(this.run.transport, this.path, key, this.source)];
    return (await this.readKeys('get', [key], read))[0];
  }

  multiGet(keys: readonly KeyLike[]): Promise<(Entry | undefined)[]> {
    const read = (unread: KeyLike[]) => multiGet(this.run.transport, this.path, unread, this.source);
    return this.readKeys('multi_get', keys, read);
  }

  /** Reads a range. A key that is added to the part that was read is a conflict too. */
  async range(options: RangeOptions = {}): Promise<Entry[]> {
    checkOptions(options, RANGE_OPTIONS);
    const own = this.own.within(options);
    const stored = await this.readStored({ ...options }, own);
    const keys = [...new Set([...stored.keys(), ...own.changes.keys()])].sort();
    if (options.reverse) keys.reverse();
    const entries = keys.flatMap((key) => entryAfter(own.changeOf(key), key, stored.get(key), options.keysOnly) ?? []);
    return entries.slice(0, options.limit);
  }

  put(key: KeyLike, value: Value, options: TtlOptions = {}): number {
    checkOptions(options, ['ttlMs']);
    return this.replace(toBinary(key), putOp(key, value, options));
  }

  delete(key: KeyLike): number {
    return this.replace(toBinary(key), keyOp('delete', key, {}));
  }

  /** Adds to a decimal 64-bit integer without reading it, so it causes no conflict. */
  increment(key: KeyLike, by: number | bigint = 1): number {
    const index = this.write(incrementOp(key, by, {}));
    this.own.add(toBinary(key), by);
    return index;
  }

  /** Like `Batch.append`. It causes no conflict, and reads do not see the new key. */
  append(counter: KeyLike, prefix: KeyLike, value: Value, options: TtlOptions = {}): number {
    const index = this.write(appendOp(counter, prefix, value, options));
    this.own.add(toBinary(counter), 1);
    return index;
  }

  /** Sets the TTL of a key. If that is missing, the transaction fails with `ConditionFailed`, and is not repeated. */
  expire(key: KeyLike, ttlMs: number): number {
    return this.write(expireOp(key, ttlMs, {}));
  }

  /** Removes the TTL of a key, which must exist as for `expire`. */
  persist(key: KeyLike): number {
    return this.write(keyOp('persist', key, {}));
  }

  /** Deletes a range. Only `{ all: true }` deletes the whole namespace. */
  deleteRange(range: Bounds | { all: true }): number {
    const index = this.write(deleteRangeOp(range));
    // The caller may reuse its buffers.
    this.own.deleteRange('all' in range ? {} : structuredClone(toByteBounds(range)));
    return index;
  }

  /** @internal */
  readCount(): number {
    return this.reads.size + this.ranges.length;
  }

  /** @internal */
  ticket(): Ticket {
    const ranges = this.ranges.map((snapshot) => snapshot.options);
    return new Ticket(this.path, new Set(this.reads.keys()), ranges, [...this.own.changes.keys()]);
  }

  /** @internal */
  addChecks(batch: Batch): void {
    const start = batch.ops.length;
    for (const [key, entry] of this.reads) {
      batch.check(fromBinary(key), entry ? { ifVersion: entry.version } : { ifAbsent: true });
    }
    for (const snapshot of this.ranges) batch.checkRange(snapshot);
    for (const op of batch.ops.slice(start)) op.ns = this.ns;
  }

  private requireRunning(): void {
    if (this.run.hasEnded) throw new TypeError('the transaction has ended: read and write before its function returns');
  }

  private async readKeys(
    name: string,
    keys: readonly KeyLike[],
    read: (unread: KeyLike[]) => Promise<(Entry | undefined)[]>,
  ): Promise<(Entry | undefined)[]> {
    this.requireRunning();
    const binaryKeys = keys.map(toBinary);
    const changes = binaryKeys.map((key) => this.own.changeOf(key));
    const unread = binaryKeys.filter((key, index) => !changes[index].op && !this.reads.has(key));
    const entries = unread.length > 0 ? await this.read(name, () => read(unread.map(fromBinary))) : [];
    // A concurrent read of a key may have finished first.
    for (const [index, key] of unread.entries()) this.reads.getOrInsert(key, entries[index]);
    return binaryKeys.map((key, index) => entryAfter(changes[index], key, this.reads.get(key)));
  }

  /** Reads so much of a range that `limit` entries are left after the transaction's own deletes. */
  private async readStored(options: RangeOptions, own: OwnWrites): Promise<Map<string, Entry>> {
    const wanted = options.limit ?? Infinity;
    const reading = { ...this.source, snapshot: !this.source.at, fingerprints: true };
    if (options.limit) options.limit += [...own.changes.values()].filter(({ op }) => op?.op === 'delete').length;
    for (;;) {
      const snapshot = await this.read('range', () => readRange(this.run.transport, this.path, options, reading));
      this.ranges.push(snapshot);
      const stored = new Map(snapshot.entries.map((entry) => [toBinary(entry.key), entry]));
      const left = [...stored.keys()].filter((key) => own.changeOf(key).op?.op !== 'delete');
      if (stored.size !== options.limit || left.length >= wanted) return stored;
      options.limit *= 2;
    }
  }

  /** @internal */
  async read<T>(name: string, read: () => Promise<T>): Promise<T> {
    this.requireRunning();
    const { run } = this;
    try {
      return await traced({ name, session: run.transport.session, path: this.path }, read);
    } catch (error) {
      if (this.source.at && hasCode(error, ['snapshot_expired']) && !run.hasEnded) run.voidedBy = error as FirnError;
      throw error;
    }
  }

  private replace(binaryKey: string, op: Op): number {
    this.requireRunning();
    const { writes, replaceable } = this.run;
    const index = replaceable.getOrInsert(`${this.path} ${binaryKey}`, writes.length);
    op.ns = this.ns;
    writes[index] = op;
    this.own.changes.set(binaryKey, { op });
    return index;
  }

  private write(op: Op): number {
    this.requireRunning();
    this.run.replaceable.clear();
    op.ns = this.ns;
    return this.run.writes.push(op) - 1;
  }
}
