// Tests of tuple keys: the encoding, and each call that takes a key. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { beforeEach, test } from 'node:test';
import { importInstalled, times, until } from './support.mjs';

const { Batch, Client, Float, pack, packPartial, unpack, Uuid } = await importInstalled();
const db = new Client(process.env.SERVER);
const vectors = JSON.parse(readFileSync(new URL('tuples.json', import.meta.url)));
const SEED = 20_270_104;
const RANDOM_TUPLES = 3000;

const bytesOf = (hex) => new Uint8Array(Buffer.from(hex, 'hex'));
const hexOf = (bytes) => Buffer.from(bytes).toString('hex');
const integerOf = (value) => (Number.isSafeInteger(Number(value)) ? Number(value) : value);
const tuplesOf = (entries) => entries.map((entry) => entry.keyTuple());

function fromVector(element) {
  if (Array.isArray(element)) return element.map(fromVector);
  if (element === null || typeof element !== 'object') return element;
  if ('bytes' in element) return bytesOf(element.bytes);
  if ('int' in element) return integerOf(BigInt(element.int));
  if ('uuid' in element) return new Uuid(element.uuid);
  return new Float(Buffer.from(element.double, 'hex').readDoubleBE());
}

/** Draws mostly from few, extreme values, so that tuples often share a prefix. */
class RandomTuples {
  #state = SEED;

  /** The generator of Park and Miller. */
  below(limit) {
    this.#state = (this.#state * 48_271) % (2 ** 31 - 1);
    return this.#state % limit;
  }

  pick(choices) {
    return choices[this.below(choices.length)];
  }

  tuple(depth = 0) {
    return times(this.below(4), () => this.element(depth));
  }

  element(depth) {
    const characters = ['\0', 'a', '\xff', '\ufeff', '\uffff', '\u{1f332}'];
    const magnitude = 2n ** BigInt(this.pick([0, 7, 8, 16, 53, 56, 63, 64, 72, 300])) + BigInt(this.below(5) - 2);
    const float = this.pick([0, Number.MIN_VALUE, 1, 1.5, this.below(1e9) / 7, Number.MAX_VALUE, Infinity]);
    return this.pick([
      () => null,
      () => Uint8Array.from(times(this.below(4), () => this.pick([0, 1, 254, 255]))),
      () => times(this.below(4), () => this.pick(characters)).join(''),
      () => (depth < 3 ? this.tuple(depth + 1) : []),
      () => integerOf(magnitude * this.pick([1n, -1n])),
      () => new Float(float * this.pick([1, -1])),
      () => this.pick([false, true]),
      () => new Uuid(`${this.pick(['00', '7f', 'ff'])}112233-4455-6677-8899-aabbccddee${this.pick(['00', 'ff'])}`),
    ])();
  }
}

/** In the order of the types: how to recognize one, and how to compare two values of it. */
const TYPES = [
  [(value) => value === null, () => 0],
  [(value) => value instanceof Uint8Array, Buffer.compare],
  [(value) => typeof value === 'string', (a, b) => compareTuples(codePoints(a), codePoints(b))],
  [Array.isArray, compareTuples],
  [(value) => ['number', 'bigint'].includes(typeof value), compareValues],
  // -0 comes before 0.
  [(value) => value instanceof Float, (a, b) => compareValues(+a, +b) || compareValues(1 / a, 1 / b)],
  [(value) => typeof value === 'boolean', compareValues],
  [(value) => value instanceof Uuid, (a, b) => compareValues(a.text, b.text)],
];

function codePoints(text) {
  return Array.from(text, (character) => character.codePointAt(0));
}

function compareValues(a, b) {
  return Number(a > b) - Number(a < b);
}

function compareTuples(a, b) {
  const typeOf = (value) => TYPES.findIndex(([is]) => is(value));
  for (let index = 0; index < Math.min(a.length, b.length); index++) {
    const type = typeOf(a[index]);
    const order = compareValues(type, typeOf(b[index])) || TYPES[type][1](a[index], b[index]);
    if (order !== 0) return order;
  }
  return compareValues(a.length, b.length);
}

async function fill(keys) {
  await Promise.all(keys.map((key) => db.put(key, '1')));
}

beforeEach(() => db.deleteRange({ all: true }));

test('the shared vectors encode and decode', () => {
  for (const { tuple, hex } of vectors.sorted) {
    assert.equal(hexOf(pack(fromVector(tuple))), hex);
  }
  for (const { tuple, hex } of [...vectors.sorted, ...vectors.decode_only]) {
    assert.deepEqual(unpack(bytesOf(hex)), fromVector(tuple));
    // A Buffer shares its memory with its slices, and must stay as it is.
    const buffer = Buffer.from(hex, 'hex');
    assert.deepEqual(unpack(buffer), fromVector(tuple));
    assert.equal(hexOf(buffer), hex);
  }
});

test('random tuples sort like their encodings, and decode to themselves', () => {
  const random = new RandomTuples();
  const tuples = times(RANDOM_TUPLES, () => random.tuple()).sort(compareTuples);
  tuples.forEach((tuple, index) => {
    assert.deepEqual(unpack(pack(tuple)), tuple);
    const previous = tuples[index - 1] ?? [];
    assert.equal(Buffer.compare(pack(previous), pack(tuple)), compareTuples(previous, tuple));
  });
});

test('malformed bytes give an error that says so', () => {
  const deep = { hex: '05'.repeat(100_000), why: 'deep nesting' };
  for (const { hex, why } of [...vectors.malformed, deep]) {
    assert.throws(() => unpack(bytesOf(hex)), /^TypeError: the key is not a tuple: /, why);
  }
});

test('an element that would sort wrongly is refused, with advice', () => {
  const circular = [];
  circular.push(circular);
  for (const [element, advice] of [
    [1.5, /new Float/],
    [2 ** 53, /bigint/],
    [NaN, /new Float/],
    [2n ** 2040n, /at most 255 bytes/],
    ['\ud800', /surrogate/],
    [undefined, /cannot hold undefined/],
    [{ id: 1 }, /cannot hold an object/],
    [new Date(), /getTime/],
    [circular, /nested more than 100/],
  ]) {
    assert.throws(() => pack([element]), { name: 'TypeError', message: advice });
  }
  assert.throws(() => new Uuid('00112233'), TypeError);
  assert.deepEqual([pack([-0]), pack([9n])], [pack([0]), pack([9])]);
});

test('each call on one key takes a tuple', async () => {
  const key = ['order', 9];
  const version = await db.put(key, 'x'.repeat(5000));
  assert.deepEqual((await db.get(key)).keyTuple(), key);
  assert.equal((await db.get(pack(key))).version, version);
  await assert.rejects(db.put(key, '', { ifAbsent: true }), { key: pack(key), message: /the key \["order", 9\]:/ });
  await db.batch(new Batch().check(key, { ifVersion: version }).put(['order', 10], '1'));
  assert.equal(await db.increment(['order', 10]), 2);
  assert.deepEqual(tuplesOf(await db.multiGet([['order', 10], key])), [['order', 10], key]);
  await db.delete(key);

  const writer = db.bulkWriter();
  await writer.put(['order', 11], 'x'.repeat(40_000));
  await writer.put(['order', 12], '');
  await writer.delete(['order', 10]);
  await writer.close();
  assert.deepEqual(tuplesOf((await db.readRange()).entries), [['order', 11], ['order', 12]]);
});

test('a lock keeps its key when the caller changes the array', async () => {
  const key = ['lock', 1];
  const lock = await db.lock(key, { ttlMs: 600_000 });
  await assert.rejects(db.lock(key, { ttlMs: 1, waitMs: 1 }), { code: 'lock_busy', message: /\["lock", 1\]/ });
  key[1] = 2;
  await lock.release();
  assert.equal(await db.get(['lock', 1]), undefined);
});

const INSIDE = [['a'], ['a', null], ['a', 9], ['a', 10], ['a', 10, 'x'], ['a', true]];
const OUTSIDE = [[''], ['a\0b'], ['ab']];

for (const [bounds, expected] of [
  [{}, INSIDE],
  [{ start: ['a', 10] }, INSIDE.slice(3)],
  [{ end: ['a', 10] }, INSIDE.slice(0, 3)],
  [{ end: ['a', 10], includeEnd: true }, INSIDE.slice(0, 4)],
  [{ start: [''], end: ['ab'], includeEnd: true }, INSIDE],
  [{ start: ['a\0b'] }, []],
  [{ start: ['b'] }, []],
  [{ end: [''] }, []],
]) {
  test(`a tuple as the prefix selects its extensions, within ${JSON.stringify(bounds)}`, async () => {
    const range = { prefix: ['a'], ...bounds };
    const own = await db.transact((tx) => {
      for (const key of [...INSIDE, ...OUTSIDE]) tx.put(key, '1');
      return tx.range(range);
    });
    assert.deepEqual(tuplesOf(own), expected);
    assert.deepEqual(tuplesOf((await db.readRange({ ...range, page: 2 })).entries), expected);
    assert.deepEqual(tuplesOf((await db.readRange({ ...range, reverse: true })).entries), expected.toReversed());
    assert.equal(await db.count(range), expected.length);
    // As with a prefix of bytes, the server refuses to delete within bounds that exclude each other.
    if (expected.length === 0) await assert.rejects(db.deleteRange(range), { code: 'invalid_argument' });
    else await db.deleteRange(range);
    assert.equal(await db.count(), INSIDE.length + OUTSIDE.length - expected.length);
  });
}

test('a partial tuple selects the texts that begin with its last element', async () => {
  for (const name of ['Ada', 'Al', 'Alice', 'Bob']) await db.put(['users', name], '');
  const { entries } = await db.readRange({ prefix: packPartial(['users', 'Al']) });
  assert.deepEqual(tuplesOf(entries), [['users', 'Al'], ['users', 'Alice']]);
  assert.equal(hexOf(packPartial([Uint8Array.of(0)])), '0100ff');
  for (const tuple of [[], ['users', 1], [['nested']]]) assert.throws(() => packPartial(tuple), TypeError);
});

test('the empty tuple is an empty prefix', async () => {
  await fill([['a'], Uint8Array.of(255, 1)]);
  assert.equal(await db.count({ prefix: [] }), 2);
  await assert.rejects(db.deleteRange({ prefix: [] }), /the prefix is empty/);
  await assert.rejects(db.deleteRange({ start: [] }), /no bounds/);
});

test('watches and mirrors take a tuple as the prefix', async (context) => {
  const watch = await db.watch({ prefix: ['a'] });
  const after = await db.watchAfter(await db.readRange({ prefix: ['a'] }));
  const mirror = await db.mirror({ prefix: ['a'] });
  context.after(() => [watch, after, mirror].forEach((each) => each.close()));
  await fill(OUTSIDE);
  await db.put(['a', 1], 'one');
  for (const each of [watch, after]) assert.deepEqual((await each.next()).value.keyTuple(), ['a', 1]);
  await until('the mirror', () => mirror.get(['a', 1]));
  assert.deepEqual(tuplesOf(mirror.entries()), [['a', 1]]);
});
