/** Client for FirnDB, with failover, transactions, watches and locks. */

export { Batch, type BatchResults, type Condition, type PutOptions, type WriteOptions } from './batch.js';
export type { Bounds } from './bounds.js';
export { Client } from './client.js';
export { ConditionFailed, FirnError, OutcomeUnknown, type Problem } from './errors.js';
export type { Lock, LockOptions } from './lock.js';
export type { Mirror } from './mirror.js';
export type { IterationOptions, RangeOptions, Snapshot } from './range.js';
export type { Transaction } from './transaction.js';
export type { Settings } from './session.js';
export { type Entry, Json, type Key, type Value } from './values.js';
export type { Watch, WatchEvent, WatchOptions } from './watch.js';
