// Tests of `increment`, `await using`, entries, consistency and advice in errors. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { spawnSync } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { join, resolve } from 'node:path';
import { beforeEach, test } from 'node:test';
import { importInstalled, scriptProxy, times } from './support.mjs';

const { Batch, Client, Json } = await importInstalled();
const { SERVER, PROXY } = process.env;
const db = new Client(SERVER);
const ttlMs = 600_000;

/** Checks the types of a module beside the installed package, and returns the path of its JavaScript. */
function compile(context, source, options) {
  const directory = mkdtempSync(resolve('compiled-'));
  context.after(() => rmSync(directory, { recursive: true }));
  writeFileSync(join(directory, 'program.mts'), source);
  const compilerOptions = { strict: true, module: 'nodenext', target: 'esnext', ...options };
  writeFileSync(join(directory, 'tsconfig.json'), JSON.stringify({ compilerOptions }));
  const { status, stdout, stderr } = spawnSync('node_modules/.bin/tsc', ['--project', directory], { encoding: 'utf8' });
  assert.deepEqual({ status, stdout, stderr }, { status: 0, stdout: '', stderr: '' });
  return join(directory, 'program.mjs');
}

beforeEach(() => db.deleteRange({ all: true }));

test('increment returns the sum, alone and in a group', async () => {
  assert.deepEqual([await db.increment('a'), await db.increment('a', -3)], [1, -2]);
  const sums = await Promise.all(times(300, () => db.increment('b')));
  assert.deepEqual(sums.sort((a, b) => a - b), times(300, (index) => index + 1));
});

test('an increment whose reply is lost is applied once', async () => {
  const proxied = new Client(PROXY);
  await scriptProxy('lose');
  assert.equal(await proxied.increment('a'), 1);
  // Four calls go alone, and the others in a group.
  await scriptProxy('lose,lose,lose,lose,lose');
  const sums = await Promise.all(times(20, () => proxied.increment('b')));
  assert.deepEqual(sums.sort((a, b) => a - b), times(20, (index) => index + 1));
  const once = { idempotencyKey: crypto.randomUUID() };
  assert.deepEqual([await db.increment('a', 1, once), await db.increment('a', 1, once)], [2, 2]);
});

test('increment never rounds', async () => {
  assert.equal(await db.increment('a', 2n ** 60n + 1n), 2n ** 60n + 1n);
  await assert.rejects(db.increment('a'), { name: 'RangeError', message: /was applied.*1152921504606846978/ });
  for (const by of [0.5, 2 ** 53, '1', { ifAbsent: true }]) await assert.rejects(db.increment('a', by), TypeError);
  await assert.rejects(db.increment('a', 1, { ifAbsent: true }), { code: 'condition_failed' });
  assert.equal(await db.increment('a', 0n), 2n ** 60n + 2n);
});

test('a value of another type gets advice, wherever it is passed', async () => {
  const writer = db.bulkWriter();
  for (const [value, advice] of [
    [7, /not a number: write String\(n\)/],
    [{ name: 'Ada' }, /not an object: write new Json\(value\)/],
    [['a'], /not an array: write new Json/],
    [Array(40_000).fill(1), /not an array: write new Json/],
    [undefined, /not undefined/],
    [new ArrayBuffer(1), /write new Uint8Array\(value\)/],
  ]) {
    const error = { name: 'TypeError', message: advice };
    await assert.rejects(db.put('a', value), error);
    await assert.rejects(writer.put('a', value), error);
    assert.throws(() => new Batch().put('a', value), error);
    await db.transact((tx) => assert.throws(() => tx.put('a', value), error));
  }
  await writer.close();
  assert.equal(await db.count(), 0);
});

test('a key of another type gets advice', async () => {
  await assert.rejects(db.get(7), { name: 'TypeError', message: /not a number: write \[n\]/ });
  await assert.rejects(db.put({ id: 7 }, ''), { name: 'TypeError', message: /not an object: write \['user', id\]/ });
});

test('await using ends locks, watches, mirrors, bulk writers and test servers', async (context) => {
  const source = `
    import type { Client } from 'firn-client';
    import { TestServer } from 'firn-client/testing';

    export async function use(db: Client) {
      await using server = await TestServer.start();
      await using own = await server.namespace();
      await using lock = await db.lock('lock', { ttlMs: ${ttlMs}, renew: true });
      await using watch = await db.watch();
      using mirror = await db.mirror();
      await using writer = db.bulkWriter();
      await writer.put(['user', await own.increment('id')], 'Ada');
      return { server, lock, watch, mirror };
    }
  `;
  const { use } = await import(compile(context, source, { lib: ['es2026'], types: ['node'], skipLibCheck: true }));
  const { server, lock, watch, mirror } = await use(db);
  assert.deepEqual((await db.readRange()).entries.map((entry) => entry.keyTuple()), [['user', 1]]);
  assert.deepEqual([lock.isHeld, (await watch.next()).done, mirror.isCurrent], [false, true, false]);
  await assert.rejects(server.namespace(), /closed/);
});

test('the end of a block reports a lost lock, and leaves a released one alone', async () => {
  const released = await db.lock('lock', { ttlMs });
  await released.release();
  const lost = await db.lock('lock', { ttlMs });
  await released[Symbol.asyncDispose]();
  await db.put('lock', 'other', { ifVersion: lost.token });
  await assert.rejects(lost[Symbol.asyncDispose](), { code: 'lock_lost' });
});

test('a project that knows neither tuples nor disposal still compiles', (context) => {
  const source = `
    import type { Client, Key } from 'firn-client';

    export const copy = (db: Client, key: Key) => db.put(key, key);
  `;
  compile(context, source, { lib: ['es2023', 'webworker'], types: [], skipDefaultLibCheck: true });
});

test('a transaction that changes one field keeps the large integers of the others', async () => {
  const members = '"id":9223372036854775807,"ids":[-9007199254740993,9007199254740991],"text":"12345678901234567"';
  await db.put('a', `{${members},"ratio":0.12345678901234566,"large":1e+21,"visits":1}`);
  await db.transact(async (transaction) => {
    const document = (await transaction.get('a')).json();
    assert.deepEqual([document.id, ...document.ids], [2n ** 63n - 1n, -(2n ** 53n) - 1n, 2 ** 53 - 1]);
    transaction.put('a', new Json({ ...document, visits: document.visits + 1 }));
  });
  const { id, ids, text, ratio, large, visits } = (await db.get('a')).json();
  assert.equal(new Json({ id, ids, text }).text, `{${members}}`);
  assert.deepEqual([ratio, large, visits], [0.12345678901234566, 1e21, 2]);
});

test('json() needs no slow reviver for long fractions, or for digits in strings', async (context) => {
  const document = { score: 0.1 + 0.2, id: '1234567890123456789', microseconds: [1736000000000000], none: null };
  await db.put('document', new Json(document));
  const entry = await db.get('document');
  const { mock } = context.mock.method(JSON, 'parse');
  assert.deepEqual(entry.json(), document);
  assert.deepEqual(mock.calls.map((call) => call.arguments[1]), [undefined]);
});

test('each key and value is a plain Uint8Array with a buffer of its own', async () => {
  const texts = ['', 'a', 'a\u007f\u0080', '\u20ac\u{1f600}', 'a'.repeat(64), 'a'.repeat(65)];
  const values = [...texts.map((text) => new TextEncoder().encode(text)), Uint8Array.of(255)];
  for (const [index, value] of values.entries()) await db.put(`plain/${index}`, value);
  const { entries } = await db.readRange({ prefix: 'plain/' });
  assert.deepEqual(entries.map((entry) => entry.value), values);
  for (const bytes of entries.flatMap(({ key, value }) => [key, value])) {
    assert.deepEqual(new Uint8Array(bytes.buffer), bytes);
  }
});

test('each read can ask for a level of consistency', async () => {
  await db.batch(new Batch().put('level/a', '1').put('level/b', '2'));
  const proxied = new Client(PROXY);
  const prefix = 'level/';
  const reads = [
    (level) => proxied.get('level/a', level),
    (level) => proxied.get('long'.repeat(500), level),
    (level) => proxied.multiGet(['level/a'], level),
    (level) => Array.fromAsync(proxied.range({ prefix, page: 1, ...level })),
    async (level) => (await proxied.readRange({ prefix, ...level })).entries,
    (level) => proxied.count({ prefix, ...level }),
  ];
  await scriptProxy();
  for (const read of reads) {
    const expected = await read();
    assert.doesNotMatch((await scriptProxy()).join(), /consistency/);
    for (const consistency of ['lease', 'stale']) {
      assert.deepEqual(await read({ consistency }), expected);
      const lines = (await scriptProxy()).filter((line) => !line.startsWith('DELETE'));
      assert.deepEqual(new Set(lines.map((line) => line.includes(`consistency=${consistency}`))), new Set([true]));
    }
    await assert.rejects(read({ consistency: 'eventual' }), /linearizable, lease, stale/);
    await assert.rejects(read({ consistence: 'stale' }), /unknown option/);
  }
});

test('get still works as the callback of map', async () => {
  assert.deepEqual(await Promise.all(['missing'].map(db.get, db)), [undefined]);
});

test('transactions and mirrors take no level of consistency', async () => {
  const level = { consistency: 'stale' };
  await assert.rejects(db.transact((transaction) => transaction.range(level)), /unknown option/);
  await assert.rejects(db.mirror(level), /unknown option/);
});
