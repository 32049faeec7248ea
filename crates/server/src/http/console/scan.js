// Reads the keys of a namespace in small steps: in order, one level of the tree, or by a search.
//
// Each step costs the same with ten keys as with a million. A step that fails can be repeated.

import { base64url, command, commands, fromBase64, json, place, Refused } from './api.js';
import { bytesOf, compare, concat, prefixEnd, startsWith } from './bytes.js';
import { prefixPattern } from './glob.js';
import { elementsOf } from './tuples.js';
import { DOCUMENT, TYPES } from './types.js';

/**
 * @typedef {object} Row A key, or a folder of keys.
 * @property {Uint8Array} name The key, or the folder's prefix with its separator.
 * @property {{ keys: number, isExact: boolean }} [folder]
 *
 * @typedef {() => Promise<{ rows: Row[], isDone: boolean, examined?: number }>} Source Reads the next rows.
 * @typedef {{ type: string, ttlMs: number, length: number | null }} Facts
 */

export const STEP_KEYS = 100;
const MAX_SCAN_KEYS = 10000;
const SEPARATORS = [':', '/'].map((separator) => separator.charCodeAt(0));

/**
 * Reads the first STEP_KEYS keys from `start` on that have one of the prefixes.
 * @param {string} ns
 * @param {Uint8Array[]} prefixes
 * @param {Uint8Array} start
 * @param {Uint8Array | null} limit All keys come before it.
 */
async function readKeys(ns, prefixes, start, limit) {
  /** @type {Uint8Array[]} */
  const keys = [];
  for (const prefix of prefixes) {
    const from = compare(start, prefix) > 0 ? start : prefix;
    /** @type {Uint8Array | null} */
    let end = prefixEnd(prefix);
    if (limit && (!end || compare(limit, end) < 0)) end = limit;
    if (end && compare(from, end) >= 0) continue;
    const bounds = `key_enc=base64url&start=${base64url(from)}${end ? `&end=${base64url(end)}` : ''}`;
    /** @type {{ entries: { key_b64: string }[], next_cursor?: string }} */
    const page = await json(`${place(ns)}/range?${bounds}&limit=${STEP_KEYS - keys.length}&keys_only&enc=base64`)
      .catch((error) => {
        if (error instanceof Refused && error.code === 'namespace_not_found') return { entries: [] };
        throw error;
      });
    keys.push(...page.entries.map((entry) => fromBase64(entry.key_b64)));
    if (page.next_cursor || keys.length === STEP_KEYS) return { keys, hasMore: keys.length > 0 };
  }
  return { keys, hasMore: false };
}

/**
 * The prefix of a key up to its first separator after `depth` bytes. A tuple is separated after each element.
 * @param {Uint8Array} key
 * @param {number} depth
 */
function folderOf(key, depth) {
  const elements = elementsOf(key);
  const length = elements
    ? elements.find(({ end }) => end > depth)?.end
    : key.findIndex((byte, at) => at >= depth && SEPARATORS.includes(byte)) + 1;
  return length ? key.subarray(0, length) : null;
}

/**
 * Lists keys in order. With `depth`, keys that have a separator after that many bytes are grouped into folders, and
 * the scan seeks past each large folder.
 * @param {string} ns
 * @param {Uint8Array[]} prefixes
 * @param {number | null} depth
 * @param {Uint8Array | null} limit All keys come before it.
 * @returns {Source}
 */
export function listing(ns, prefixes, depth, limit = null) {
  /** @type {Uint8Array} */
  let start = new Uint8Array();
  return async () => {
    const { keys, hasMore } = await readKeys(ns, prefixes, start, limit);
    /** @type {{ prefix: Uint8Array | null, keys: Uint8Array[] }[]} */
    const groups = [];
    for (const key of keys) {
      const last = groups.at(-1);
      if (last?.prefix && startsWith(key, last.prefix)) last.keys.push(key);
      else groups.push({ prefix: depth === null ? null : folderOf(key, depth), keys: [key] });
    }
    let isExact = true;
    if (hasMore) {
      const { prefix, keys: [first] } = groups[groups.length - 1];
      if (!prefix) {
        start = concat([first, Uint8Array.of(0)]);
      } else if (groups.length > 1) {
        // The folder may go on. The next step starts with it, and counts it if it is small.
        groups.pop();
        start = first;
      } else {
        isExact = false;
        // A prefix with a separator or a type code has an end.
        start = /** @type {Uint8Array} */ (prefixEnd(prefix));
      }
    }
    const rows = groups.map(({ prefix, keys: members }) => (prefix && (members.length > 1 || !isExact)
      ? { name: prefix, folder: { keys: members.length, isExact } }
      : { name: members[0] }));
    return { rows, isDone: !hasMore };
  };
}

/**
 * Searches on the server, with larger steps while few keys match.
 * @param {string} ns
 * @param {Uint8Array[]} prefixes The permitted parts of the glob's prefix.
 * @param {import('./glob.js').Glob} glob
 * @param {string} type Empty for all types.
 * @returns {Source}
 */
export function searching(ns, prefixes, glob, type) {
  const remaining = [...prefixes];
  /** @type {Uint8Array[]} */
  let found = [];
  let [cursor, step, examined] = ['0', STEP_KEYS, 0];
  return async () => {
    if (!found.length && remaining.length) {
      // The server refuses a pattern whose literal prefix is not permitted, so such a pattern is applied here.
      const isNarrower = remaining[0].length > glob.prefix.length;
      const pattern = isNarrower ? prefixPattern(remaining[0]) : glob.pattern;
      /** @type {[string, import('./bytes.js').Scalar[]]} */
      const [next, keys] = await command(ns, 'SCAN', cursor, 'MATCH', pattern, 'COUNT', step, ...(type ? ['TYPE', type] : []));
      found = keys.map(bytesOf).filter(glob.isBeforeEnd).filter((key) => !isNarrower || glob.matches(key));
      cursor = next;
      if (cursor === '0') remaining.shift();
      else examined += step;
      if (found.length < STEP_KEYS / 2) step = Math.min(step * 4, MAX_SCAN_KEYS);
    }
    const rows = found.splice(0, STEP_KEYS).map((name) => ({ name }));
    return { rows, isDone: !found.length && !remaining.length, examined };
  };
}

/**
 * Reads the type, TTL and length of keys, in two transactions. The type of a missing key is `none`.
 * @param {string} ns
 * @param {Uint8Array[]} keys
 * @param {import('./permissions.js').Permissions} may
 * @returns {Promise<Facts[]>}
 */
export async function describe(ns, keys, may) {
  const replies = await commands(ns, keys.flatMap((key) => [['TYPE', key], ['PTTL', key]]));
  /** @type {string[]} */
  const types = keys.map((_, at) => replies[2 * at]);
  const lengths = await commands(ns, keys.map((key, at) => {
    if (types[at] === DOCUMENT && may.canRun('MEMORY|USAGE')) return ['MEMORY', 'USAGE', key];
    const name = TYPES.get(types[at])?.lengthCommand ?? 'STRLEN';
    return [may.canRun(name) ? name : 'TYPE', key];
  }));
  return types.map((type, at) => (
    { type, ttlMs: replies[2 * at + 1], length: typeof lengths[at] === 'number' ? lengths[at] : null }));
}
