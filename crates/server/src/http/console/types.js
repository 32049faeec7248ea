// The collection types: how to read a page of their elements, and how to add, edit and remove one.
//
// A change compares the element with what the user saw, and writes, in one script. So it never overwrites a concurrent
// change of that element, and changes of other elements do not make it fail.

import { ask, sendCommand } from './api.js';
import { bytesOf, encode, readable } from './bytes.js';
import { Glob } from './glob.js';
import { PAGE_ITEMS } from './pager.js';

/**
 * @typedef {import('./bytes.js').Scalar} Scalar
 * @typedef {Uint8Array[]} Item The columns of an element. For a stream: the ID, then names and values.
 * @typedef {(name: string, ...args: (string | number | Uint8Array)[]) => Promise<any>} Call Runs a command on the key.
 * @typedef {[string, ...(string | Uint8Array)[]]} Words A command without its key.
 *
 * @typedef {object} Change
 * @property {string[]} needs The commands that it runs.
 * @property {(old: Item, item: Item) => Words} words Replies with 'exists' if the new name is taken, and with a list
 *   if the element has changed. That list holds the current value, if there is one.
 *
 * @typedef {object} Type
 * @property {string} title
 * @property {string} lengthCommand
 * @property {string[]} heads
 * @property {[string, string]} filter The label and placeholder of the input that selects elements.
 * @property {(call: Call, filter: string, position: string, effort: number) => Promise<import('./pager.js').Page<Item>>} read
 * @property {string} addCommand
 * @property {(item: Item) => Words} add Replies with 0 if the element exists.
 * @property {Change} edit
 * @property {Change} remove
 * @property {number} [valueColumn] The column that an edit may overwrite after a conflict.
 */

/** The type of a JSON document, which is shown and edited like a string. */
export const DOCUMENT = 'ReJSON-RL';

/** @type {(source: string, words: (old: Item, item: Item) => (string | Uint8Array)[]) => Change} */
const script = (source, words) => ({
  needs: ['EVAL', ...Array.from(source.matchAll(/\.call\('(\w+)'/g), ([, name]) => name)],
  words: (old, item) => ['EVAL', source, ...words(old, item)],
});

/** @type {(ns: string, key: Uint8Array, send?: import('./retry.js').Send) => Call} */
export const callOn = (ns, key, send = ask) => (name, ...args) => {
  const words = name === 'EVAL' ? [args[0], 1, key, ...args.slice(1)] : [key, ...args];
  return sendCommand(send, ns, name, ...words);
};

/** @type {(name: string, width: number) => Type['read']} */
const scan = (name, width) => async (call, filter, position, effort) => {
  /** @type {[string, Scalar[]]} */
  const [next, found] = await call(name, position || '0', 'MATCH', new Glob(filter).pattern, 'COUNT', effort);
  const items = Array.from({ length: found.length / width }, (_, at) => found.slice(at * width, (at + 1) * width).map(bytesOf));
  return { items, next: next === '0' ? null : next };
};

/** @type {(items: Item[], next: (first: Item) => string) => import('./pager.js').Page<Item>} */
const cut = (items, next) => ({ items: items.slice(0, PAGE_ITEMS), next: items[PAGE_ITEMS] ? next(items[PAGE_ITEMS]) : null });

const SAME_FIELD = `local now = redis.call('HGET', KEYS[1], ARGV[1])
if now ~= ARGV[2] then return {now or nil} end`;
const SAME_INDEX = `local now = redis.call('LINDEX', KEYS[1], ARGV[1])
if now ~= ARGV[2] then return {now or nil} end`;
const SAME_SCORE = `local now = redis.call('ZSCORE', KEYS[1], ARGV[2])
if not now or tonumber(now) ~= tonumber(ARGV[1]) then return {now or nil} end`;

// A rename writes before it deletes, because a collection that becomes empty loses its TTL.

/** @type {Type} */
const hash = {
  title: 'hash',
  lengthCommand: 'HLEN',
  heads: ['Field', 'Value'],
  filter: ['Find fields', 'prefix or glob'],
  read: scan('HSCAN', 2),
  addCommand: 'HSETNX',
  add: (item) => ['HSETNX', ...item],
  // HSET clears the TTL of a field.
  edit: script(`${SAME_FIELD}
local renames = ARGV[3] ~= ARGV[1]
if renames and redis.call('HEXISTS', KEYS[1], ARGV[3]) == 1 then return 'exists' end
local expiry = redis.call('HPEXPIRETIME', KEYS[1], 'FIELDS', 1, ARGV[1])[1]
redis.call('HSET', KEYS[1], ARGV[3], ARGV[4])
if expiry > 0 then redis.call('HPEXPIREAT', KEYS[1], string.format('%.0f', expiry), 'FIELDS', 1, ARGV[3]) end
if renames then redis.call('HDEL', KEYS[1], ARGV[1]) end`, (old, item) => [...old, ...item]),
  remove: script(`${SAME_FIELD}
redis.call('HDEL', KEYS[1], ARGV[1])`, (old) => old),
  valueColumn: 1,
};

/** @type {Type} */
const list = {
  title: 'list',
  lengthCommand: 'LLEN',
  heads: ['#Index', 'Element'],
  filter: ['Start at index', 'from index: 0, -10'],
  read: async (call, filter, position) => {
    let start = Number(position || filter);
    if (!Number.isSafeInteger(start)) throw new Error('The index must be an integer.');
    if (start < 0) start = Math.max(0, start + await call('LLEN'));
    /** @type {Scalar[]} */
    const found = await call('LRANGE', start, start + PAGE_ITEMS);
    return cut(found.map((element, at) => [start + at, element].map(bytesOf)), ([index]) => readable(index));
  },
  addCommand: 'RPUSH',
  // The index of a new element is 0 for the head, or -1 for the tail.
  add: ([index, element]) => [readable(index) === '0' ? 'LPUSH' : 'RPUSH', element],
  edit: script(`${SAME_INDEX}
redis.call('LSET', KEYS[1], ARGV[1], ARGV[3])`, (old, [, element]) => [...old, element]),
  // No command removes by index, so the element is replaced with a unique marker, which is searched from the nearer end.
  remove: script(`${SAME_INDEX}
redis.call('LSET', KEYS[1], ARGV[1], ARGV[3])
redis.call('LREM', KEYS[1], 2 * ARGV[1] < redis.call('LLEN', KEYS[1]) and 1 or -1, ARGV[3])`,
  (old) => [...old, crypto.getRandomValues(new Uint8Array(16))]),
};

/** @type {Type} */
const set = {
  title: 'set',
  lengthCommand: 'SCARD',
  heads: ['Member'],
  filter: ['Find members', 'prefix or glob'],
  read: scan('SSCAN', 1),
  addCommand: 'SADD',
  add: (item) => ['SADD', ...item],
  edit: script(`if redis.call('SISMEMBER', KEYS[1], ARGV[1]) == 0 then return {} end
if ARGV[1] == ARGV[2] then return end
if redis.call('SADD', KEYS[1], ARGV[2]) == 0 then return 'exists' end
redis.call('SREM', KEYS[1], ARGV[1])`, (old, item) => [...old, ...item]),
  remove: { needs: ['SREM'], words: (old) => ['SREM', ...old] },
};

/** @type {Type} */
const zset = {
  title: 'sorted set',
  lengthCommand: 'ZCARD',
  heads: ['#Score', 'Member'],
  filter: ['Find members', 'prefix or glob'],
  read: async (call, filter, position, effort) => {
    if (filter) {
      const { items, next } = await scan('ZSCAN', 2)(call, filter, position, effort);
      return { items: items.map((item) => item.reverse()), next };
    }
    const start = Number(position);
    /** @type {Scalar[][]} */
    const found = await call('ZRANGE', start, start + PAGE_ITEMS, 'WITHSCORES');
    return cut(found.map((pair) => pair.map(bytesOf).reverse()), () => String(start + PAGE_ITEMS));
  },
  addCommand: 'ZADD',
  add: (item) => ['ZADD', 'NX', ...item],
  edit: script(`${SAME_SCORE}
local renames = ARGV[4] ~= ARGV[2]
if renames and redis.call('ZSCORE', KEYS[1], ARGV[4]) then return 'exists' end
redis.call('ZADD', KEYS[1], ARGV[3], ARGV[4])
if renames then redis.call('ZREM', KEYS[1], ARGV[2]) end`, (old, item) => [...old, ...item]),
  remove: script(`${SAME_SCORE}
redis.call('ZREM', KEYS[1], ARGV[2])`, (old) => old),
  valueColumn: 0,
};

/** @type {Type} */
const stream = {
  title: 'stream',
  lengthCommand: 'XLEN',
  heads: ['ID', 'Fields'],
  filter: ['Start at ID', 'from ID, backward'],
  read: async (call, filter, position) => {
    /** @type {[string, Scalar[]][]} */
    const found = await call('XREVRANGE', position || filter || '+', '-', 'COUNT', PAGE_ITEMS + 1);
    return cut(found.map(([id, fields]) => [encode(id), ...fields.map(bytesOf)]), ([id]) => readable(id));
  },
  addCommand: 'XADD',
  add: (item) => ['XADD', ...item],
  // Entries are immutable, so an edit replaces the entry with a new one.
  edit: script(`if #redis.call('XRANGE', KEYS[1], ARGV[1], ARGV[1]) == 0 then return {} end
redis.call('XADD', KEYS[1], unpack(ARGV, 2))
redis.call('XDEL', KEYS[1], ARGV[1])`, ([id], item) => [id, ...item]),
  remove: { needs: ['XDEL'], words: ([id]) => ['XDEL', id] },
};

/** By the reply of TYPE. */
export const TYPES = new Map(Object.entries({ hash, list, set, zset, stream }));
