/** The bounds of a range or a watch. */

import { type Key, toBinary } from './values.js';

/** A URL has up to 64 KiB, and needs room for the namespace and a token. */
const LONGEST_QUERY = 60_000;
export const BOUND_KEYS = ['prefix', 'start', 'end'] as const;
export const BOUNDS = [...BOUND_KEYS, 'includeEnd'];

/** The keys that satisfy all of these. `start` is inclusive, and `end` is exclusive without `includeEnd`. */
export interface Bounds {
  prefix?: Key;
  start?: Key;
  end?: Key;
  includeEnd?: boolean;
}

export function contains({ prefix = '', start = '', end, includeEnd }: Bounds, binaryKey: string): boolean {
  if (!binaryKey.startsWith(toBinary(prefix)) || binaryKey < toBinary(start)) return false;
  if (end === undefined) return true;
  return includeEnd ? binaryKey <= toBinary(end) : binaryKey < toBinary(end);
}

/** The parameters that ranges and watches share, each after an `&`. */
export function filterOf(options: Bounds & { keysOnly?: boolean }): string {
  const escapeByte = (byte: string) => `%${byte.charCodeAt(0).toString(16).padStart(2, '0')}`;
  let query = '';
  for (const name of BOUND_KEYS) {
    const key = options[name];
    if (key !== undefined) query += `&${name}=${toBinary(key).replace(/\W/g, escapeByte)}`;
  }
  if (options.includeEnd) query += '&include_end=true';
  if (options.keysOnly) query += '&keys_only=true';
  if (query.length > LONGEST_QUERY) {
    const detail = `the bounds take ${query.length} bytes in a URL, of at most ${LONGEST_QUERY}`;
    throw new TypeError(`${detail}: use shorter ones`);
  }
  return query;
}
