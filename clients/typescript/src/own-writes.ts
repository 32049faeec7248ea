/** What a transaction has written in one namespace, as its reads must see it. Keys are binary strings. */

import { type Bounds, contains } from './bounds.js';
import { FirnError } from './errors.js';
import type { Op } from './op.js';
import { Entry, fromBinary, INTEGER, toBinary } from './values.js';

/** The effect of all writes of one key so far. */
export interface Change {
  /** The last put or delete. Without one, the stored value still counts. */
  readonly op?: Op;
  /** The sum of the increments since then. */
  readonly added?: bigint;
}

const DELETED: Change = { op: { op: 'delete' } };

export class OwnWrites {
  constructor(
    readonly changes = new Map<string, Change>(),
    private readonly deletedRanges: Bounds[] = [],
  ) {}

  changeOf(key: string): Change {
    return this.changes.get(key) ?? (this.deletedRanges.some((bounds) => contains(bounds, key)) ? DELETED : {});
  }

  add(key: string, by: number | bigint): void {
    const { op, added = 0n } = this.changeOf(key);
    this.changes.set(key, { op, added: added + BigInt(by) });
  }

  deleteRange(bounds: Bounds): void {
    for (const key of this.within(bounds).changes.keys()) this.changes.delete(key);
    this.deletedRanges.push(bounds);
  }

  /** Returns a copy, which later writes do not change. */
  within(bounds: Bounds): OwnWrites {
    const changes = new Map(this.changes.entries().filter(([key]) => contains(bounds, key)));
    return new OwnWrites(changes, [...this.deletedRanges]);
  }
}

/** The entry of a key after a change. */
export function entryAfter({ op, added }: Change, key: string, stored?: Entry, keysOnly = false): Entry | undefined {
  let entry = op ? undefined : stored;
  if (op?.op === 'put') entry = new Entry(keysOnly ? { type: op.type } : op, fromBinary(key));
  if (added === undefined) return entry;
  if (keysOnly) return new Entry({}, fromBinary(key));
  const digits = entry ? toBinary(entry.value) : '0';
  if (!INTEGER.test(digits)) throw new FirnError('invalid_argument', 'the incremented value is not an integer');
  return new Entry({ value: String(BigInt(digits) + added) }, fromBinary(key));
}
