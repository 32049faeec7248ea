/** How current a read must be. Only the caller's own reads have a level: all others are linearizable. */

import { checkOptions } from './values.js';

const LEVELS = ['linearizable', 'lease', 'stale'] as const;

/** `lease` trusts the leader's lease, and `stale` may miss recent writes. */
export type Consistency = (typeof LEVELS)[number];

export interface ReadOptions {
  /** By default `linearizable`. */
  consistency?: Consistency;
}

/** Checks the options of a read, which may also have the `others`. Returns its level, unless that is the default. */
export function consistencyOf(options: ReadOptions, others: string[] = []): Consistency | undefined {
  checkOptions(options, [...others, 'consistency']);
  const { consistency = 'linearizable' } = options;
  if (!LEVELS.includes(consistency)) throw new TypeError(`consistency is ${consistency}: use ${LEVELS.join(', ')}`);
  return consistency === 'linearizable' ? undefined : consistency;
}

/** Adds the level to the target of a request. */
export function withConsistency(target: string, consistency: Consistency | undefined): string {
  if (!consistency) return target;
  const separator = target.includes('?') ? '&' : '?';
  return `${target}${separator}consistency=${consistency}`;
}
