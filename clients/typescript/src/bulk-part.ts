/** The writes that a bulk writer sends in one request, and what becomes of them if that fails. */

import { Batch } from './batch.js';
import { FirnError, OutcomeUnknown } from './errors.js';
import { put, writeKey } from './keys.js';
import type { Op } from './op.js';
import { concernsOnlySomeKeys, isRetried } from './policy.js';
import { traced } from './tracing.js';
import type { Transport } from './transport.js';
import { fromBinary, Json, type KeyLike, readMember, type Value, valueBytes } from './values.js';

const FULL_BATCH_OPS = 1000;
/** In JSON, such a batch stays below 1 MiB, which is nginx's default limit for a body. */
const FULL_BATCH_BYTES = 512 * 1024;

/** A write of a bulk writer that has failed. */
export interface BulkFailure {
  key: Uint8Array;
  op: 'put' | 'delete';
  /** A delete has none. */
  value?: Value;
  ttlMs?: number;
  /** What the same write would have thrown by itself. After an `OutcomeUnknown`, it may have been applied. */
  error: unknown;
}

export interface Part {
  /** As binary strings. */
  readonly keys: ReadonlySet<string>;
  /** The number of writes. */
  readonly length: number;
  /** Returns the writes that have failed, and never throws. */
  send(transport: Transport, path: string): Promise<BulkFailure[]>;
}

/** A put whose value travels as plain bytes. */
export class LargePut implements Part {
  readonly keys: ReadonlySet<string>;
  readonly length = 1;
  private readonly key: Uint8Array;
  private readonly value: Value;

  constructor(
    binaryKey: string,
    value: Value,
    private readonly ttlMs: number | undefined,
  ) {
    this.keys = new Set([binaryKey]);
    this.key = fromBinary(binaryKey);
    // The caller may reuse its buffer.
    this.value = value instanceof Json || typeof value === 'string' ? value : new Uint8Array(valueBytes(value));
  }

  async send(transport: Transport, path: string): Promise<BulkFailure[]> {
    try {
      const operation = { name: 'put', session: transport.session, path };
      await traced(operation, () => put(transport, path, this.key, this.value, { ttlMs: this.ttlMs }));
      return [];
    } catch (error) {
      return [{ key: this.key, op: 'put', value: this.value, ttlMs: this.ttlMs, error }];
    }
  }
}

/** Puts and deletes that travel as one batch. */
export class BatchPart implements Part {
  readonly keys = new Set<string>();
  private readonly batch = new Batch();
  /** The key of each operation. */
  private readonly opKeys: string[] = [];
  private bytes = 0;

  get length(): number {
    return this.opKeys.length;
  }

  put(key: KeyLike, binaryKey: string, value: Value, ttlMs: number | undefined, valueLength: number): void {
    this.batch.put(key, value, { ttlMs });
    this.record(binaryKey, valueLength);
  }

  delete(key: KeyLike, binaryKey: string): void {
    this.batch.delete(key);
    this.record(binaryKey, 0);
  }

  isFull(): boolean {
    return this.opKeys.length >= FULL_BATCH_OPS || this.bytes >= FULL_BATCH_BYTES;
  }

  async send(transport: Transport, path: string): Promise<BulkFailure[]> {
    try {
      const operation = { name: 'batch', session: transport.session, path, size: this.opKeys.length };
      await traced(operation, () => this.batch.send(transport, path, {}));
      return [];
    } catch (error) {
      if (this.opKeys.length > 1 && mayConcernSomeOps(error)) return this.sendSeparately(transport, path);
      return this.batch.ops.map((op, index) => failureOf(op, this.opKeys[index], error));
    }
  }

  private record(binaryKey: string, valueLength: number): void {
    this.keys.add(binaryKey);
    this.opKeys.push(binaryKey);
    this.bytes += binaryKey.length + valueLength;
  }

  /** A batch is atomic, so one bad operation fails all. As separate calls, it fails only itself. */
  private async sendSeparately(transport: Transport, path: string): Promise<BulkFailure[]> {
    const opsByKey = Map.groupBy(this.batch.ops, (_, index) => this.opKeys[index]);
    const sending = [...opsByKey].map(([key, ops]) => sendInOrder(transport, path, key, ops));
    return (await Promise.all(sending)).flat();
  }
}

/** Whether nothing was written, and separate calls may fare better. They would not if the whole store is down. */
function mayConcernSomeOps(error: unknown): boolean {
  if (!(error instanceof FirnError) || error instanceof OutcomeUnknown) return false;
  if (isRetried(error.code)) return concernsOnlySomeKeys(error.code);
  return error.code !== 'unauthenticated';
}

/** Once a call has used up its timeout, the later ones share its error. Each would otherwise wait as long again. */
async function sendInOrder(transport: Transport, path: string, binaryKey: string, ops: Op[]): Promise<BulkFailure[]> {
  const failures: BulkFailure[] = [];
  for (const [index, op] of ops.entries()) {
    try {
      await writeKey(transport, path, op);
    } catch (error) {
      if (error instanceof FirnError && isRetried(error.code)) {
        return failures.concat(ops.slice(index).map((each) => failureOf(each, binaryKey, error)));
      }
      failures.push(failureOf(op, binaryKey, error));
    }
  }
  return failures;
}

function failureOf(op: Op, binaryKey: string, error: unknown): BulkFailure {
  const key = fromBinary(binaryKey);
  if (op.op !== 'put') return { key, op: 'delete', error };
  const ttlMs = typeof op.ttl === 'string' ? parseFloat(op.ttl) : undefined;
  return { key, op: 'put', value: valueOf(op), ttlMs, error };
}

/** The caller's own buffer may have been reused since. */
function valueOf({ type, value, value_b64 }: Op): Value {
  if (type === 'json') return Object.assign(new Json(null), { text: value });
  return value ?? readMember(undefined, value_b64);
}
