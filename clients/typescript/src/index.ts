/** Client for FirnDB, with failover, transactions, watches and locks. */

import './dispose.js';

export { Batch, type BatchResults, type WriteOptions } from './batch.js';
export type { Bounds } from './bounds.js';
export { type BulkFailure, BulkWriteFailed, type BulkWriter, type BulkWriterOptions } from './bulk.js';
export { Client } from './client.js';
export type { Consistency, ReadOptions } from './consistency.js';
export { ConditionFailed, FirnError, OutcomeUnknown, type Problem } from './errors.js';
export type { Lock, LockOptions } from './lock.js';
export type { FailoverEvent, RetryEvent } from './log.js';
export type { Mirror } from './mirror.js';
export type { Condition, PutOptions, TtlOptions } from './op.js';
export type { IterationOptions, Page, PageOptions, RangeOptions, Snapshot } from './range.js';
export type { TransactionResults } from './transact.js';
export type { Transaction } from './transaction.js';
export type { Settings } from './session.js';
export { Float, pack, packPartial, type Tuple, type TupleElement, unpack, Uuid } from './tuple.js';
export { type Entry, Json, type Key, type KeyLike, type Value } from './values.js';
export type { Watch, WatchEvent, WatchOptions } from './watch.js';
