/** Operations in the JSON that batches and groups share, and the options from which they are built. */

import { BOUND_KEYS, BOUNDS, type Bounds, toByteBounds } from './bounds.js';
import { isTuple } from './tuple.js';
import { checkNames, checkOptions, keyBytes, type KeyLike, member, type Value } from './values.js';

/** About what the names of its members and its idempotency key add to an operation. */
const OVERHEAD_CHARACTERS = 100;
export const CONDITIONS = ['ifAbsent', 'ifExists', 'ifVersion'];
const PUT_OPTIONS = ['ttlMs', ...CONDITIONS];

/** At most one of these. It is evaluated against the state before the batch. */
export interface Condition {
  ifAbsent?: true;
  ifExists?: true;
  ifVersion?: number;
}

export interface TtlOptions {
  ttlMs?: number;
}

export interface PutOptions extends Condition, TtlOptions {}

export interface Op {
  op: string;
  key?: string;
  key_b64?: string;
  value?: string;
  value_b64?: string;
  type?: string;
  if_version?: number;
  [member: string]: unknown;
}

export function keyTextOf(op: Op): string {
  return op.key ?? op.key_b64 ?? '';
}

export function valueTextOf(op: Op): string {
  return op.value ?? op.value_b64 ?? '';
}

/** Estimates the length of its JSON. */
export function sizeOf(op: Op): number {
  return keyTextOf(op).length + valueTextOf(op).length + OVERHEAD_CHARACTERS;
}

/** An operation on one key. It is built by assignments, since spreading would take most of a put's time. */
export function keyOp(name: string, key: KeyLike, condition: Condition): Op {
  checkCondition(condition);
  const op: Op = typeof key === 'string' ? { op: name, key } : { op: name, key_b64: keyBytes(key).toBase64() };
  const { ifAbsent, ifExists, ifVersion } = condition;
  if (ifAbsent) op.if_absent = true;
  if (ifExists) op.if_exists = true;
  if (ifVersion !== undefined) op.if_version = ifVersion;
  return op;
}

export function putOp(key: KeyLike, value: Value, options: PutOptions): Op {
  checkNames(options, PUT_OPTIONS);
  const { ttlMs, ...condition } = options;
  const op = keyOp('put', key, condition);
  if (typeof value === 'string') op.value = value;
  else Object.assign(op, member('value', value));
  if (ttlMs !== undefined) op.ttl = duration(ttlMs);
  return op;
}

export function incrementOp(key: KeyLike, by: number | bigint, condition: Condition): Op {
  if (typeof by === 'number' && !Number.isSafeInteger(by)) {
    throw new TypeError(`cannot add ${by}: pass an integer, and from 2^53 on a bigint`);
  }
  const op = keyOp('increment', key, condition);
  op.by = String(by);
  return op;
}

export function appendOp(counter: KeyLike, prefix: KeyLike, value: Value, options: TtlOptions): Op {
  checkOptions(options, ['ttlMs']);
  const encoding = isTuple(prefix) ? 'tuple' : 'decimal';
  return { ...putOp(counter, value, options), op: 'append', ...member('prefix', keyBytes(prefix)), encoding };
}

export function expireOp(key: KeyLike, ttlMs: number, condition: Condition): Op {
  return { ...keyOp('expire', key, condition), ttl: duration(ttlMs) };
}

export function deleteRangeOp(range: Bounds | { all: true }): Op {
  if ('all' in range) {
    if (range.all !== true || Object.keys(range).length > 1) throw new TypeError('all must be true, and alone');
    return { op: 'delete_range', all: true };
  }
  checkOptions(range, BOUNDS);
  const bounds = toByteBounds(range);
  const { prefix, start = '', end } = bounds;
  const isBounded = prefix === undefined ? start.length > 0 || end !== undefined : prefix.length > 0;
  if (!isBounded) {
    throw new TypeError('the prefix is empty, or the range has no bounds: to delete every key, pass { all: true }');
  }
  const op = { op: 'delete_range', include_end: bounds.includeEnd };
  for (const name of BOUND_KEYS) {
    const key = bounds[name];
    if (key !== undefined) Object.assign(op, member(name, key));
  }
  return op;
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
