/** Client for FirnDB, with failover, transactions, watches and locks. */

export { Batch, type BatchResults, type Condition, type PutOptions } from './batch.js';
export { Client } from './client.js';
export { ConditionFailed, FirnError, OutcomeUnknown, type Problem } from './errors.js';
export type { Lock } from './lock.js';
export type { Bounds, RangeOptions, Snapshot } from './range.js';
export type { Transaction } from './transaction.js';
export type { Settings } from './transport.js';
export { type Entry, Json, type Key, type Value } from './values.js';
export type { Watch, WatchEvent, WatchOptions } from './watch.js';
