/** Atomic batches. The server validates them. */

import { BOUND_KEYS, BOUNDS, type Bounds } from './bounds.js';
import { ConditionFailed } from './errors.js';
import type { Snapshot } from './range.js';
import { post, type Transport } from './transport.js';
import { checkNames, checkOptions, entryOf, member, readMember, toBytes } from './values.js';
import type { Entry, EntryBody, Key, Value } from './values.js';

const READS = ['get', 'check', 'check_range'];
export const CONDITIONS = ['ifAbsent', 'ifExists', 'ifVersion'];

/** At most one of these. It is evaluated against the state before the batch. */
export interface Condition {
  ifAbsent?: true;
  ifExists?: true;
  ifVersion?: number;
}

export interface PutOptions extends Condition {
  ttlMs?: number;
}

export interface WriteOptions {
  /** For ten minutes, the same write with the same key only gets its result. Default: a random one. */
  idempotencyKey?: string;
}

interface Sending extends WriteOptions {
  isUrgent?: boolean;
  headers?: Record<string, string>;
}

interface BatchReply {
  versions: (number | null)[];
  results?: (EntryBody | null)[];
}

/** For each operation: the new version if it writes, and the entry if it is an increment or finds a key. */
export interface BatchResults {
  versions: (number | undefined)[];
  results: (Entry | undefined)[];
}

/** Operations that are applied together or not at all. */
export class Batch {
  /** @internal */
  readonly ops: { op: string; [member: string]: unknown }[] = [];
  private readonly checkedRanges = new Map<number, Bounds>();

  put(key: Key, value: Value, options: PutOptions = {}): this {
    checkNames(options, ['ttlMs', ...CONDITIONS]);
    const { ttlMs, ...condition } = options;
    const ttl = ttlMs === undefined ? undefined : duration(ttlMs);
    return this.add('put', key, condition, { ...member('value', value), ttl });
  }

  delete(key: Key, condition: Condition = {}): this {
    return this.add('delete', key, condition);
  }

  /** Reads a key, after the earlier operations of the batch. */
  get(key: Key, condition: Condition = {}): this {
    return this.add('get', key, condition);
  }

  /** Adds to a decimal 64-bit integer, and keeps its TTL. A missing key counts as 0. */
  increment(key: Key, by: number | bigint = 1, condition: Condition = {}): this {
    if (typeof by === 'number' && !Number.isSafeInteger(by)) {
      throw new TypeError(`cannot add ${by}: pass an integer, and from 2^53 on a bigint`);
    }
    return this.add('increment', key, condition, { by: String(by) });
  }

  /** Sets the TTL of a key, which must exist. */
  expire(key: Key, ttlMs: number, condition: Condition = {}): this {
    return this.add('expire', key, condition, { ttl: duration(ttlMs) });
  }

  /** Removes the TTL of a key, which must exist. */
  persist(key: Key, condition: Condition = {}): this {
    return this.add('persist', key, condition);
  }

  check(key: Key, condition: Condition): this {
    return this.add('check', key, condition);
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
    if ('all' in range) {
      if (range.all !== true || Object.keys(range).length > 1) throw new TypeError('all must be true, and alone');
      this.ops.push({ op: 'delete_range', all: true });
      return this;
    }
    checkOptions(range, BOUNDS);
    const { prefix, start = '', end } = range;
    const isBounded = prefix === undefined ? start.length > 0 || end !== undefined : prefix.length > 0;
    if (!isBounded) {
      throw new TypeError('the prefix is empty, or the range has no bounds: to delete every key, pass { all: true }');
    }
    const op = { op: 'delete_range', include_end: range.includeEnd };
    for (const name of BOUND_KEYS) {
      const key = range[name];
      if (key !== undefined) Object.assign(op, member(name, key));
    }
    this.ops.push(op);
    return this;
  }

  /** Moves the last operation to another namespace. */
  inNamespace(name: string): this {
    this.ops[this.ops.length - 1].ns = name;
    return this;
  }

  /** @internal */
  async send(transport: Transport, path: string, how: Sending): Promise<BatchResults> {
    if (this.ops.length === 0) return { versions: [], results: [] };
    const request = post(`${path}/batch`, { ops: this.ops }, how.isUrgent);
    if (how.headers) request.headers = { ...request.headers, ...how.headers };
    const isReadOnly = this.ops.every(({ op }) => READS.includes(op));
    try {
      const reply: BatchReply = await (isReadOnly
        ? transport.read(request)
        : transport.write(request, how.idempotencyKey));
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
    if (bounds) return error.about(toBytes(bounds.prefix ?? bounds.start ?? ''), 'the range at');
    const op = this.ops[index] as EntryBody | undefined;
    return op ? error.about(readMember(op.key, op.key_b64)) : error;
  }

  private add(op: string, key: Key, condition: Condition, members: object = {}): this {
    checkCondition(condition);
    const { ifAbsent, ifExists, ifVersion } = condition;
    const conditions = { if_absent: ifAbsent, if_exists: ifExists, if_version: ifVersion };
    this.ops.push({ op, ...member('key', key), ...members, ...conditions });
    return this;
  }
}

export function duration(ms: number): string {
  return `${Math.ceil(ms)}ms`;
}

export function checkCondition(condition: Condition): void {
  checkOptions(condition, CONDITIONS);
  if ([condition.ifAbsent, condition.ifExists].some((flag) => flag !== undefined && flag !== true)) {
    throw new TypeError('ifAbsent and ifExists must be true, or left out');
  }
}
