/**
 * Optimistic transactions. The server holds nothing for them.
 *
 * A transaction records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the
 * versions and the range fingerprints that it has read. Before that, its reads may contradict each other, and therefore
 * even a result without writes, or an exception, is validated.
 */

import { Batch } from './batch.js';
import type { Client } from './client.js';
import { contains, type RangeOptions, type Snapshot } from './range.js';
import { checkOptions, Entry, fromBinary, type Key, member, toBinary, type Value } from './values.js';

interface Put {
  value: Value;
  ttlMs: number | undefined;
}

/** One run of the function of `transact`. Reads see its own writes, with version 0 and no expiry time. */
export class Transaction {
  /** @internal */
  readonly client: Client;
  private readonly reads = new Map<string, Entry | undefined>();
  private readonly ranges: Snapshot[] = [];
  private readonly writes = new Map<string, Put | undefined>();
  private hasEnded = false;

  /** @internal */
  constructor(client: Client) {
    this.client = client;
  }

  async get(key: Key): Promise<Entry | undefined> {
    const binary = toBinary(key);
    if (this.writes.has(binary)) return ownEntry(binary, this.writes.get(binary));
    if (!this.reads.has(binary)) {
      const entry = await this.client.get(key);
      // A concurrent read of the key may have finished first.
      if (!this.reads.has(binary)) this.reads.set(binary, entry);
    }
    return this.reads.get(binary);
  }

  /** Reads a range. A key that is added to the part that was read is a conflict too. */
  async range(options: RangeOptions = {}): Promise<Entry[]> {
    const own = [...this.writes].filter(([key]) => contains(options, key));
    const stored = { ...options };
    if (stored.limit) stored.limit += own.filter(([, put]) => put === undefined).length;
    const snapshot = await this.client.readRange(stored);
    this.ranges.push(snapshot);
    const merged = new Map<string, Entry | undefined>(snapshot.entries.map((entry) => [toBinary(entry.key), entry]));
    for (const [key, put] of own) merged.set(key, ownEntry(key, put, options));
    const keys = [...merged.keys()].sort();
    if (options.reverse) keys.reverse();
    return keys.flatMap((key) => merged.get(key) ?? []).slice(0, options.limit);
  }

  put(key: Key, value: Value, options: { ttlMs?: number } = {}): void {
    checkOptions(options, ['ttlMs']);
    // The caller may reuse its buffer.
    this.write(key, { value: value instanceof Uint8Array ? new Uint8Array(value) : value, ttlMs: options.ttlMs });
  }

  delete(key: Key): void {
    this.write(key, undefined);
  }

  private write(key: Key, put: Put | undefined): void {
    if (this.hasEnded) throw new TypeError('the transaction has ended: write before its function returns');
    this.writes.set(toBinary(key), put);
  }

  /** @internal Throws `ConditionFailed` after a conflict. */
  async finish({ commit }: { commit: boolean }): Promise<void> {
    this.hasEnded = true;
    if (!commit) this.writes.clear();
    // One read comes from one snapshot.
    if (this.writes.size === 0 && this.reads.size + this.ranges.length <= 1) return;
    const batch = new Batch();
    for (const [key, entry] of this.reads) {
      batch.check(fromBinary(key), entry ? { ifVersion: entry.version } : { ifAbsent: true });
    }
    for (const snapshot of this.ranges) batch.checkRange(snapshot);
    for (const [key, put] of this.writes) {
      if (put) batch.put(fromBinary(key), put.value, { ttlMs: put.ttlMs });
      else batch.delete(fromBinary(key));
    }
    await this.client.batch(batch);
  }
}

function ownEntry(binaryKey: string, put: Put | undefined, { keysOnly }: RangeOptions = {}): Entry | undefined {
  if (!put) return undefined;
  const value = member('value', put.value);
  return new Entry({ key_b64: btoa(binaryKey), ...(keysOnly ? { type: value.type } : value) });
}
