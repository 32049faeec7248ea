/** The client. Keys travel in JSON, since `fetch` and proxies rewrite paths such as `..`. */

import { Batch, type BatchResults, type Condition, type PutOptions } from './batch.js';
import { ConditionFailed, FirnError } from './errors.js';
import { Lock } from './lock.js';
import { BOUNDS, type Bounds, filterOf, pages, type RangeOptions, readRange, type Snapshot } from './range.js';
import { Transaction } from './transaction.js';
import { Backoff, type Settings, Stopwatch, Transport } from './transport.js';
import { checkNames, checkOptions, Entry, type EntryBody, type Key, toBase64, type Value } from './values.js';
import { Watch, type WatchOptions } from './watch.js';

interface BatchReply {
  versions: (number | null)[];
  results?: (EntryBody | null)[];
}

/** A client of one namespace. */
export class Client {
  /** @internal */
  path = pathOf('default');
  private transport: Transport;

  /** `addresses` are nodes of one store, as a list or separated by commas. */
  constructor(addresses: string | readonly string[], settings: Settings = {}) {
    this.transport = new Transport(addresses, settings);
  }

  /** A client of another namespace, with the same settings. */
  namespace(name: string): Client {
    const client = new Client(this.transport.addresses);
    client.transport = this.transport;
    client.path = pathOf(name);
    return client;
  }

  /** Creates a namespace, unless it exists. */
  async createNamespace(name: string): Promise<void> {
    await this.transport.read({ method: 'PUT', target: pathOf(name) });
  }

  async get(key: Key): Promise<Entry | undefined> {
    return (await this.multiGet([key]))[0];
  }

  /** Reads several keys from one snapshot. */
  async multiGet(keys: readonly Key[]): Promise<(Entry | undefined)[]> {
    const body = JSON.stringify({ keys: keys.map((key) => ({ b64: toBase64(key) })) });
    const request = { method: 'POST', target: `${this.path}/mget`, body };
    return (await this.transport.read<{ entries: (EntryBody | null)[] }>(request)).entries.map(entryOf);
  }

  /** Writes a key, and returns its version. */
  async put(key: Key, value: Value, options: PutOptions = {}): Promise<number> {
    const { versions } = await this.batch(new Batch().put(key, value, options));
    return versions[0] ?? 0;
  }

  async delete(key: Key, condition: Condition = {}): Promise<void> {
    await this.batch(new Batch().delete(key, condition));
  }

  /** Deletes a range. Only `{ all: true }` deletes the whole namespace. */
  async deleteRange(range: Bounds | { all: true }): Promise<void> {
    await this.batch(new Batch().deleteRange(range));
  }

  async batch(batch: Batch): Promise<BatchResults> {
    if (batch.ops.length === 0) return { versions: [], results: [] };
    const request = { method: 'POST', target: `${this.path}/batch`, body: JSON.stringify({ ops: batch.ops }) };
    const reply: BatchReply = await (batch.isReadOnly() ? this.transport.read(request) : this.transport.write(request));
    return {
      versions: reply.versions.map((version) => version ?? undefined),
      results: reply.versions.map((_, index) => entryOf(reply.results?.[index])),
    };
  }

  /** Iterates over one snapshot. Throws `snapshot_expired` if its node stops, or if it is idle for too long. */
  async *range(options: RangeOptions = {}): AsyncGenerator<Entry, void> {
    for await (const page of pages(this.transport, this.path, options)) {
      for (const body of page.entries) yield new Entry(body);
    }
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
  async transact<T>(run: (transaction: Transaction) => T | Promise<T>): Promise<T> {
    const backoff = new Backoff(this.transport.timeoutMs);
    for (;;) {
      const transaction = new Transaction(this);
      const result = Promise.resolve(transaction).then(run);
      const [{ status }] = await Promise.allSettled([result]);
      try {
        await transaction.finish({ commit: status === 'fulfilled' });
      } catch (error) {
        if (error instanceof ConditionFailed && (await backoff.wait())) continue;
        throw error;
      }
      return result;
    }
  }

  /** Takes a lock for `ttlMs`. Throws `lock_busy` if another holder still has it after `waitMs`. */
  async lock(key: Key, options: { ttlMs: number; waitMs?: number }): Promise<Lock> {
    checkNames(options, ['ttlMs', 'waitMs']);
    const { ttlMs, waitMs = 0 } = options;
    if (typeof waitMs !== 'number' || Number.isNaN(waitMs)) throw new TypeError('waitMs must be a number');
    if (!(ttlMs > 0)) throw new TypeError('a lock needs a positive ttlMs');
    const holder = crypto.randomUUID();
    const backoff = new Backoff(waitMs);
    for (;;) {
      // Poll by reading, since the server stores the result of each failed write.
      if (!(await this.get(key))) {
        try {
          const stopwatch = new Stopwatch();
          const lock = new Lock(this, key, holder, await this.put(key, holder, { ttlMs, ifAbsent: true }));
          // A retry gets the first attempt's result, even if that lock has expired since.
          if (stopwatch.elapsedMs() >= ttlMs) await this.transact((transaction) => lock.check(transaction));
          return lock;
        } catch (error) {
          if (!(error instanceof ConditionFailed)) throw error;
        }
      }
      if (backoff.timeLeftMs() === 0) throw new FirnError('lock_busy', `another holder has the lock ${key}`);
      await backoff.wait();
    }
  }
}

function entryOf(body: EntryBody | null | undefined): Entry | undefined {
  return body ? new Entry(body) : undefined;
}

function pathOf(namespace: string): string {
  if (['', '.', '..'].includes(namespace)) throw new TypeError(`a URL cannot name the namespace "${namespace}"`);
  return `/v1/ns/${encodeURIComponent(namespace)}`;
}
