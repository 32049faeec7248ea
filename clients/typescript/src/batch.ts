/** Atomic batches. The server validates them. */

import type { Bounds } from './bounds.js';
import { ConditionFailed } from './errors.js';
import { appendOp, deleteRangeOp, expireOp, incrementOp, keyOp, putOp } from './op.js';
import type { Condition, Op, PutOptions, TtlOptions } from './op.js';
import type { Snapshot } from './range.js';
import { post, type Transport } from './transport.js';
import { type Entry, type EntryBody, entryOf, keyBytes, type KeyLike, readMember, type Value } from './values.js';

const READS = ['get', 'check', 'check_range'];

export interface WriteOptions {
  /** For ten minutes, the same write with the same key only gets its result. Default: a random one. */
  idempotencyKey?: string;
}

interface Sending extends WriteOptions {
  isUrgent?: boolean;
  maxWaitMs?: number;
  headers?: Record<string, string>;
}

/** @internal */
export interface BatchReply {
  versions: (number | null)[];
  results?: (EntryBody | null)[];
  waited_ms?: number;
}

/** For each operation: the new version if it writes, and the entry of an increment, an append or a get. */
export interface BatchResults {
  versions: (number | undefined)[];
  results: (Entry | undefined)[];
}

/** Operations that are applied together or not at all. */
export class Batch {
  /** @internal */
  readonly ops: Op[] = [];
  private readonly checkedRanges = new Map<number, Bounds>();

  put(key: KeyLike, value: Value, options: PutOptions = {}): this {
    return this.add(putOp(key, value, options));
  }

  delete(key: KeyLike, condition: Condition = {}): this {
    return this.add(keyOp('delete', key, condition));
  }

  /** Reads a key, after the earlier operations of the batch. */
  get(key: KeyLike, condition: Condition = {}): this {
    return this.add(keyOp('get', key, condition));
  }

  /** Adds to a decimal 64-bit integer, and keeps its TTL. A missing key counts as 0. */
  increment(key: KeyLike, by: number | bigint = 1, condition: Condition = {}): this {
    return this.add(incrementOp(key, by, condition));
  }

  /**
   * Adds 1 to the counter, and writes a key that is the prefix and that number, so keys follow the order of commits.
   * The number is one more element of a tuple, or else twenty digits. The result has the new key, and the number.
   */
  append(counter: KeyLike, prefix: KeyLike, value: Value, options: TtlOptions = {}): this {
    return this.add(appendOp(counter, prefix, value, options));
  }

  /** Sets the TTL of a key, which must exist. */
  expire(key: KeyLike, ttlMs: number, condition: Condition = {}): this {
    return this.add(expireOp(key, ttlMs, condition));
  }

  /** Removes the TTL of a key, which must exist. */
  persist(key: KeyLike, condition: Condition = {}): this {
    return this.add(keyOp('persist', key, condition));
  }

  check(key: KeyLike, condition: Condition): this {
    return this.add(keyOp('check', key, condition));
  }

  /** Requires that the range still has the keys and versions of the snapshot. */
  checkRange(snapshot: Snapshot): this {
    for (const fingerprint of snapshot.fingerprints) {
      this.checkedRanges.set(this.ops.length, { ...snapshot.options });
      this.ops.push({ op: 'check_range', fingerprint });
    }
    return this;
  }

  /** Deletes a range. Only `{ all: true }` deletes the whole namespace. */
  deleteRange(range: Bounds | { all: true }): this {
    return this.add(deleteRangeOp(range));
  }

  /** Moves the last operation to another namespace. */
  inNamespace(name: string): this {
    this.ops[this.ops.length - 1].ns = name;
    return this;
  }

  /** @internal */
  async send(transport: Transport, path: string, how: Sending): Promise<BatchResults> {
    if (this.ops.length === 0) return { versions: [], results: [] };
    const { isUrgent, maxWaitMs, idempotencyKey } = how;
    const request = post(`${path}/batch`, { ops: this.ops });
    if (how.headers) request.headers = { ...request.headers, ...how.headers };
    const isWrite = this.ops.some(({ op }) => !READS.includes(op));
    const ownKey = isWrite ? idempotencyKey : undefined;
    try {
      const reply = await transport.call<BatchReply>({ request: () => request, isWrite, isUrgent, ownKey, maxWaitMs });
      return {
        versions: reply.versions.map((version) => version ?? undefined),
        results: reply.versions.map((_, index) => entryOf(reply.results?.[index])),
      };
    } catch (error) {
      throw error instanceof ConditionFailed ? this.withKey(error) : error;
    }
  }

  private withKey(error: ConditionFailed): ConditionFailed {
    const index = error.problem?.index ?? (this.ops.length === 1 ? 0 : -1);
    const bounds = this.checkedRanges.get(index);
    if (bounds) return error.about(keyBytes(bounds.prefix ?? bounds.start ?? ''), 'the range at');
    const op: Op | undefined = this.ops[index];
    return op ? error.about(readMember(op.key, op.key_b64)) : error;
  }

  /** @internal */
  add(op: Op): this {
    this.ops.push(op);
    return this;
  }
}
