/** The client. */

import { Batch, type BatchResults, type WriteOptions } from './batch.js';
import { BOUNDS, type Bounds, filterOf } from './bounds.js';
import { BulkWriter, type BulkWriterOptions } from './bulk.js';
import { consistencyOf, type ReadOptions, withConsistency } from './consistency.js';
import { hasCode } from './errors.js';
import { get, increment, multiGet, put, type Source, writeKey } from './keys.js';
import { Lock, type LockOptions } from './lock.js';
import { Mirror } from './mirror.js';
import { DEFAULT_PATH, pathOf } from './namespace.js';
import { type Condition, CONDITIONS, incrementOp, keyOp, type PutOptions } from './op.js';
import { iterate, readPage, readRange } from './range.js';
import type { IterationOptions, Page, PageOptions, RangeOptions, Snapshot } from './range.js';
import { Session, type Settings } from './session.js';
import { type Operation, traced, tracedIteration } from './tracing.js';
import { Runs, type TransactionResults } from './transact.js';
import type { Transaction } from './transaction.js';
import { Transport } from './transport.js';
import { checkNames, checkOptions, type Entry, type KeyLike, type Value } from './values.js';
import { Watch, type WatchOptions } from './watch.js';

const WRITE_OPTIONS = [...CONDITIONS, 'idempotencyKey'];
const PUT_OPTIONS = ['ttlMs', ...WRITE_OPTIONS];

/** A client of one namespace. */
export class Client {
  private path = DEFAULT_PATH;
  private transport: Transport;

  /** `addresses` are nodes of one store, as a list or separated by commas. */
  constructor(addresses: string | readonly string[], settings: Settings = {}) {
    this.transport = new Transport(new Session(addresses, settings));
  }

  /** A client of another namespace, with the same settings. */
  namespace(name: string): Client {
    return Client.derive(this.transport, pathOf(name));
  }

  /**
   * A client whose calls, watches and mirrors end with the reason of the signal, once that is aborted. A write that may
   * have been sent ends with `OutcomeUnknown`. A lock that was taken stays held.
   */
  withSignal(signal: AbortSignal): Client {
    if (typeof signal?.throwIfAborted !== 'function') throw new TypeError('withSignal takes an AbortSignal');
    const earlier = this.transport.signal;
    return Client.derive(this.transport.withSignal(earlier ? AbortSignal.any([earlier, signal]) : signal), this.path);
  }

  /** Creates a namespace, unless it exists. */
  async createNamespace(name: string): Promise<void> {
    const path = pathOf(name);
    const operation = { name: 'create_namespace', session: this.transport.session, path };
    await traced(operation, () => this.transport.read({ method: 'PUT', target: path }));
  }

  /** @internal Only for names that are never used again: a late retry could drop a new namespace of the same name. */
  async dropNamespace(name: string): Promise<void> {
    try {
      await this.transport.read({ method: 'DELETE', target: pathOf(name) });
    } catch (error) {
      if (!hasCode(error, ['namespace_not_found'])) throw error;
    }
  }

  // eslint-disable-next-line @typescript-eslint/unified-signatures -- The second form fits the callback of `map`.
  get(key: KeyLike, options?: ReadOptions): Promise<Entry | undefined>;
  get(key: KeyLike): Promise<Entry | undefined>;
  async get(key: KeyLike, options?: ReadOptions) {
    const source = sourceOf(options);
    return await traced(this.operation('get'), () => get(this.transport, this.path, key, source));
  }

  /** Reads several keys from one snapshot. */
  // eslint-disable-next-line @typescript-eslint/unified-signatures -- The second form fits the callback of `map`.
  multiGet(keys: readonly KeyLike[], options?: ReadOptions): Promise<(Entry | undefined)[]>;
  multiGet(keys: readonly KeyLike[]): Promise<(Entry | undefined)[]>;
  async multiGet(keys: readonly KeyLike[], options?: ReadOptions) {
    const source = sourceOf(options);
    return traced(this.operation('multi_get', keys?.length), () => multiGet(this.transport, this.path, keys, source));
  }

  /** Writes a key, and returns its version. */
  async put(key: KeyLike, value: Value, options: PutOptions & WriteOptions = {}): Promise<number> {
    checkNames(options, PUT_OPTIONS);
    const send = () => put(this.transport, this.path, key, value, withoutKey(options), options.idempotencyKey);
    return await traced(this.operation('put'), send);
  }

  async delete(key: KeyLike, options: Condition & WriteOptions = {}): Promise<void> {
    checkNames(options, WRITE_OPTIONS);
    const op = keyOp('delete', key, withoutKey(options));
    await traced(this.operation('delete'), () => writeKey(this.transport, this.path, op, options.idempotencyKey));
  }

  /**
   * Adds to a decimal 64-bit integer, once, and returns the sum. A missing key counts as 0, and a TTL is kept. For a
   * counter that may reach 2^53, pass a bigint.
   */
  increment(key: KeyLike, by?: number, options?: Condition & WriteOptions): Promise<number>;
  increment(key: KeyLike, by: bigint, options?: Condition & WriteOptions): Promise<bigint>;
  async increment(key: KeyLike, by: number | bigint = 1, options: Condition & WriteOptions = {}) {
    checkNames(options, WRITE_OPTIONS);
    if (typeof by !== 'number' && typeof by !== 'bigint') throw new TypeError('by must be an integer or a bigint');
    const op = incrementOp(key, by, withoutKey(options));
    const send = () => increment(this.transport, this.path, op, options.idempotencyKey);
    const sum = await traced(this.operation('increment'), send);
    if (typeof by === 'bigint') return BigInt(sum);
    if (Number.isSafeInteger(Number(sum))) return Number(sum);
    throw new RangeError(`the increment was applied, but a number cannot hold its sum ${sum}: add a bigint instead`);
  }

  /** Deletes a range. Only `{ all: true }` deletes the whole namespace. */
  async deleteRange(range: (Bounds | { all: true }) & WriteOptions): Promise<void> {
    checkNames(range, [...BOUNDS, 'all', 'idempotencyKey']);
    const batch = new Batch().deleteRange(withoutKey(range));
    const how = { idempotencyKey: range.idempotencyKey };
    await traced(this.operation('delete_range'), () => batch.send(this.transport, this.path, how));
  }

  async batch(batch: Batch, options: WriteOptions = {}): Promise<BatchResults> {
    // As the callback of `map`, this gets an index.
    if (typeof options !== 'number') checkNames(options, ['idempotencyKey']);
    return traced(this.operation('batch', batch.ops.length), () => batch.send(this.transport, this.path, options));
  }

  /** Returns a writer that sends the puts and deletes of one producer in batches. Close it to send the last ones. */
  bulkWriter(options: BulkWriterOptions = {}): BulkWriter {
    return new BulkWriter(this.transport, this.path, options);
  }

  /** Iterates over one snapshot. Throws `snapshot_expired` if its node stops, or if one entry takes an hour. */
  range(options: IterationOptions = {}): AsyncGenerator<Entry, void> {
    return tracedIteration(this.operation('range'), iterate(this.transport, this.path, options));
  }

  /** Reads one snapshot into memory. Starts over, until the timeout, if the snapshot is lost. */
  readRange(options: RangeOptions & ReadOptions = {}): Promise<Snapshot> {
    return traced(this.operation('read_range'), () => readRange(this.transport, this.path, options));
  }

  /** Reads the page at a cursor, or else the first, with one request. `limit` is 1,000 by default. */
  page(cursor?: string | null, options: PageOptions = {}): Promise<Page> {
    return traced(this.operation('page'), () => readPage(this.transport, this.path, cursor ?? '', options));
  }

  async count(options: Bounds & ReadOptions = {}): Promise<number> {
    const consistency = consistencyOf(options, BOUNDS);
    const target = withConsistency(`${this.path}/range?count_only=true${filterOf(options)}`, consistency);
    const read = () => this.transport.read<{ count: number }>({ method: 'GET', target });
    return (await traced(this.operation('count'), read)).count;
  }

  /** Opens a watch of the changes from now on, or from the token of an earlier watch. */
  async watch({ token, ...filter }: WatchOptions = {}): Promise<Watch> {
    checkOptions(filter, [...BOUNDS, 'keysOnly']);
    return traced(this.operation('watch'), () => Watch.open(this.transport, this.path, { ...filter, token }));
  }

  /** Opens a watch of exactly the changes after a snapshot, in its range. */
  watchAfter(snapshot: Snapshot): Promise<Watch> {
    const { path, options, watchToken } = snapshot;
    const operation = { name: 'watch', session: this.transport.session, path };
    return traced(operation, () => Watch.open(this.transport, path, { ...options, token: watchToken }));
  }

  /**
   * Runs a function as a serializable transaction, and again after a conflict, until the timeout. So the function
   * should have no other effects. If it throws, nothing is written.
   */
  async transact<T>(run: (transaction: Transaction) => T | Promise<T>): Promise<T> {
    return (await this.transactResults(run)).value;
  }

  /** Like `transact`, but also returns the version and the result of each write. */
  transactResults<T>(run: (transaction: Transaction) => T | Promise<T>): Promise<TransactionResults<T>> {
    return traced(this.operation('transact'), () => new Runs(this.transport, this.path).finish(run));
  }

  /** Takes a lock for `ttlMs`. Throws `lock_busy` if another holder still has it after `waitMs`. */
  lock(key: KeyLike, options: LockOptions): Promise<Lock> {
    return traced(this.operation('lock'), () => Lock.take(this.transport, this.path, key, options));
  }

  /** Reads a range into a local copy, which follows the store until it is closed. */
  async mirror(bounds: Bounds = {}): Promise<Mirror> {
    checkOptions(bounds, BOUNDS);
    return traced(this.operation('mirror'), () => Mirror.open(this.transport, this.path, bounds));
  }

  private operation(name: string, size?: number): Operation {
    return { name, session: this.transport.session, path: this.path, size };
  }

  private static derive(transport: Transport, path: string): Client {
    const client = new Client(transport.session.addresses);
    client.transport = transport;
    client.path = path;
    return client;
  }
}

function sourceOf(options: ReadOptions | undefined): Source {
  // As the callback of `map`, a method gets an index.
  if (options === undefined || typeof options === 'number') return {};
  return { consistency: consistencyOf(options) };
}

/** Keeps the prototype, since a condition or a bound may be a getter of a class. */
function withoutKey<T extends WriteOptions>(options: T): T {
  if (!Object.hasOwn(options, 'idempotencyKey')) return options;
  const rest = { ...options };
  delete rest.idempotencyKey;
  return Object.setPrototypeOf(rest, Object.getPrototypeOf(options));
}
