/**
 * A lock is a key whose value is a random ID of its holder. Its token is the version at which the key was created.
 * The holder is recognized by the value, because a move between shards raises the version.
 */

import type { Client } from './client.js';
import { FirnError } from './errors.js';
import type { Transaction } from './transaction.js';
import { type Key, toBinary } from './values.js';

/** A lock that was taken. It does not extend itself, and its methods throw `lock_lost` once it has expired. */
export class Lock {
  constructor(
    private readonly client: Client,
    private readonly key: Key,
    private readonly holder: string,
    /** The fencing token, which is higher for each later holder of the key. */
    readonly token: number,
  ) {}

  /** Lets a transaction commit only while this lock is held. */
  async check(transaction: Transaction): Promise<void> {
    if (transaction.client.path !== this.client.path) {
      throw new TypeError('the lock and the transaction are in different namespaces');
    }
    const entry = await transaction.get(this.key);
    if (!entry || toBinary(entry.value) !== this.holder) {
      throw new FirnError('lock_lost', `the lock ${this.key} is no longer held`);
    }
  }

  /** Makes the lock expire `ttlMs` from now. */
  extend(ttlMs: number): Promise<void> {
    return this.client.transact(async (transaction) => {
      await this.check(transaction);
      transaction.put(this.key, this.holder, { ttlMs });
    });
  }

  release(): Promise<void> {
    return this.client.transact(async (transaction) => {
      await this.check(transaction);
      transaction.delete(this.key);
    });
  }
}
