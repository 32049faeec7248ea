/** The client. */

import { Batch, type BatchResults, type Condition, CONDITIONS, type PutOptions, type WriteOptions } from './batch.js';
import { BOUNDS, type Bounds, filterOf } from './bounds.js';
import { get, multiGet, put } from './keys.js';
import { Lock, type LockOptions } from './lock.js';
import { Mirror } from './mirror.js';
import { iterate, type IterationOptions, type RangeOptions, readRange, type Snapshot } from './range.js';
import { Session, type Settings } from './session.js';
import { Runs } from './transact.js';
import type { Transaction } from './transaction.js';
import { Transport } from './transport.js';
import { checkNames, checkOptions, type Entry, type Key, type Value } from './values.js';
import { Watch, type WatchOptions } from './watch.js';

/** A client of one namespace. */
export class Client {
  private path = pathOf('default');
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
    await this.transport.read({ method: 'PUT', target: pathOf(name) });
  }

  get(key: Key): Promise<Entry | undefined> {
    return get(this.transport, this.path, key);
  }

  /** Reads several keys from one snapshot. */
  multiGet(keys: readonly Key[]): Promise<(Entry | undefined)[]> {
    return multiGet(this.transport, this.path, keys);
  }

  /** Writes a key, and returns its version. */
  async put(key: Key, value: Value, options: PutOptions & WriteOptions = {}): Promise<number> {
    checkNames(options, ['ttlMs', ...CONDITIONS, 'idempotencyKey']);
    return put(this.transport, this.path, key, value, withoutKey(options), options.idempotencyKey);
  }

  async delete(key: Key, options: Condition & WriteOptions = {}): Promise<void> {
    checkNames(options, [...CONDITIONS, 'idempotencyKey']);
    await this.batch(new Batch().delete(key, withoutKey(options)), { idempotencyKey: options.idempotencyKey });
  }

  /** Deletes a range. Only `{ all: true }` deletes the whole namespace. */
  async deleteRange(range: (Bounds | { all: true }) & WriteOptions): Promise<void> {
    checkNames(range, [...BOUNDS, 'all', 'idempotencyKey']);
    await this.batch(new Batch().deleteRange(withoutKey(range)), { idempotencyKey: range.idempotencyKey });
  }

  async batch(batch: Batch, options: WriteOptions = {}): Promise<BatchResults> {
    // As the callback of `map`, this gets an index.
    if (typeof options !== 'number') checkNames(options, ['idempotencyKey']);
    return batch.send(this.transport, this.path, options);
  }

  /** Iterates over one snapshot. Throws `snapshot_expired` if its node stops, or if one entry takes an hour. */
  range(options: IterationOptions = {}): AsyncGenerator<Entry, void> {
    return iterate(this.transport, this.path, options);
  }

  /** Reads one snapshot into memory. Starts over, until the timeout, if the snapshot is lost. */
  readRange(options: RangeOptions = {}): Promise<Snapshot> {
    return readRange(this.transport, this.path, options);
  }

  async count(bounds: Bounds = {}): Promise<number> {
    checkOptions(bounds, BOUNDS);
    const target = `${this.path}/range?count_only=true${filterOf(bounds)}`;
    return (await this.transport.read<{ count: number }>({ method: 'GET', target })).count;
  }

  /** Opens a watch of the changes from now on, or from the token of an earlier watch. */
  async watch({ token, ...filter }: WatchOptions = {}): Promise<Watch> {
    checkOptions(filter, [...BOUNDS, 'keysOnly']);
    return Watch.open(this.transport, this.path, { ...filter, token });
  }

  /** Opens a watch of exactly the changes after a snapshot, in its range. */
  watchAfter(snapshot: Snapshot): Promise<Watch> {
    return Watch.open(this.transport, snapshot.path, { ...snapshot.options, token: snapshot.watchToken });
  }

  /**
   * Runs a function as a serializable transaction, and again after a conflict, until the timeout. So the function
   * should have no other effects. If it throws, nothing is written.
   */
  transact<T>(run: (transaction: Transaction) => T | Promise<T>): Promise<T> {
    return new Runs(this.transport, this.path).finish(run);
  }

  /** Takes a lock for `ttlMs`. Throws `lock_busy` if another holder still has it after `waitMs`. */
  lock(key: Key, options: LockOptions): Promise<Lock> {
    return Lock.take(this.transport, this.path, key, options);
  }

  /** Reads a range into a local copy, which follows the store until it is closed. */
  async mirror(bounds: Bounds = {}): Promise<Mirror> {
    checkOptions(bounds, BOUNDS);
    return Mirror.open(this.transport, this.path, bounds);
  }

  private static derive(transport: Transport, path: string): Client {
    const client = new Client(transport.session.addresses);
    client.transport = transport;
    client.path = path;
    return client;
  }
}

/** Keeps the prototype, since a condition or a bound may be a getter of a class. */
function withoutKey<T extends WriteOptions>(options: T): T {
  if (!Object.hasOwn(options, 'idempotencyKey')) return options;
  const rest = { ...options };
  delete rest.idempotencyKey;
  return Object.setPrototypeOf(rest, Object.getPrototypeOf(options));
}

function pathOf(namespace: string): string {
  if (['', '.', '..'].includes(namespace)) throw new TypeError(`a URL cannot name the namespace "${namespace}"`);
  return `/v1/ns/${encodeURIComponent(namespace)}`;
}
