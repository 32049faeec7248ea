// Tests of the installed npm package. tests/it/clients/packages.rs starts the servers and the proxy.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { beforeEach, test } from 'node:test';

// The package is installed in the working directory, not beside this file.
const installed = createRequire(`${process.cwd()}/`).resolve('firn-client');
const { Batch, Client, Json, OutcomeUnknown } = await import(installed);
const { SERVER, PROXY, DEAD, SECURE, PASSWORD, READER_TOKEN } = process.env;
const db = new Client(SERVER);

/** Sets what the proxy does next, and returns the requests that it got since the last call. */
async function script(body = '') {
  const response = await fetch(`http://${PROXY}/script`, { method: 'POST', body });
  return (await response.text()).split('\n').filter(Boolean);
}

async function keys(entries, limit = Infinity) {
  let text = '';
  for await (const entry of entries) {
    text += entry.keyText();
    if (text.length >= limit) break;
  }
  return text;
}

async function fill(names) {
  for (const name of names) await db.put(name, '1');
}

beforeEach(async () => {
  await db.deleteRange({ all: true });
  await script();
});

test('bytes of any length survive base64', async () => {
  const values = Array.from({ length: 130 }, (_, length) => Uint8Array.from({ length }, (_, index) => 255 - index));
  const batch = new Batch();
  for (const value of values) batch.put(['length', value.length], value);
  await db.batch(batch);
  const { entries } = await db.readRange({ prefix: ['length'], limit: values.length });
  assert.deepEqual(entries.map((entry) => entry.value), values);
});

test('any bytes are a key', async () => {
  for (const key of ['', '.', '..', 'a/../b', 'a +%&?#', '\ufeff\u2028', Uint8Array.of(0, 255)]) {
    const bytes = new Uint8Array(Buffer.from(key));
    const version = await db.put(key, key);
    const entry = await db.get(key);
    assert.deepEqual([entry.key, entry.value, entry.version], [bytes, bytes, version]);
    assert.deepEqual((await db.readRange({ start: key, end: key, includeEnd: true })).entries, [entry]);
    await db.delete(key, { ifVersion: version });
    assert.equal(await db.get(key), undefined);
  }
  const large = Uint8Array.from({ length: 300_000 }, (_, index) => index % 251);
  await db.put('large', large);
  assert.deepEqual((await db.get('large')).value, large);
});

test('batches, documents and namespaces', async () => {
  await db.createNamespace('a/b');
  const long = 2n ** 62n + 1n;
  const batch = new Batch().put('doc', new Json({ n: 1 })).expire('doc', 600_000).get('doc').increment('n', long);
  const { results } = await db.batch(batch.put('x', '1').inNamespace('a/b'));
  assert.deepEqual([results[2].json(), BigInt(results[3].text())], [{ n: 1 }, long]);
  assert.ok((await db.get('doc')).expiresAtMs);
  await db.batch(new Batch().persist('doc'));
  const { type, expiresAtMs } = await db.get('doc');
  assert.deepEqual([type, expiresAtMs], ['json', undefined]);
  assert.equal(await keys(db.namespace('a/b').range()), 'x');
});

test('no condition or bound is dropped', async () => {
  await fill('abc');
  const unbounded = [{}, { prefix: '' }, { start: '' }, { prefx: 'a' }, { start: 'a', end: undefined }];
  for (const bounds of [...unbounded, { all: false }, { all: true, end: 'b' }]) {
    await assert.rejects(db.deleteRange(bounds), TypeError);
  }
  for (const ifVersion of [undefined, null, NaN]) await assert.rejects(db.delete('a', { ifVersion }), TypeError);
  assert.throws(() => db.namespace('..'), TypeError);
  await assert.rejects(db.delete('a', { ifExists: false }), TypeError);
  await assert.rejects(db.delete('a', 7), TypeError);
  await assert.rejects(db.put('d', '1', 60_000), TypeError);
  assert.equal(await db.count(), 3);
  await db.deleteRange({ end: 'b', includeEnd: true });
  assert.equal(await keys(db.range()), 'c');
});

test('no argument is changed or ignored', async () => {
  assert.throws(() => new Batch().increment('n', 2 ** 62), /bigint/);
  for (const document of [undefined, { balance: NaN }, [Infinity]]) assert.throws(() => new Json(document), TypeError);
  for (const settings of [{ timeout: 5 }, { timeoutMs: 0 }, { timeoutMs: NaN }]) {
    assert.throws(() => new Client(SERVER, settings), TypeError);
  }
  for (const wait of [{ wait: 5 }, { waitMs: NaN }]) {
    await assert.rejects(db.lock('lock', { ttlMs: 600_000, ...wait }), TypeError);
  }
  await assert.rejects(db.transact((tx) => tx.put('\ud800', '1')), TypeError);
  await assert.rejects(db.count({ prefix: 'k'.repeat(65_536) }), /shorter/);
  await db.put('\u{1f600}', '1');
  assert.equal(await new Client(SERVER, { timeoutMs: Infinity, token: undefined }).count({ prefix: '\u{1f600}' }), 1);
});

test('no write is repeated after the machine has slept', async ({ mock }) => {
  await script('lose');
  const wakesAt = Date.now() + 600_000;
  const written = new Client(PROXY).put('a', '1');
  mock.method(Date, 'now', () => wakesAt);
  await assert.rejects(written, OutcomeUnknown);
  assert.equal((await script()).length, 1);
});

test('a write is applied once', async () => {
  for (const expected of JSON.parse(readFileSync(new URL('retries.json', import.meta.url)))) {
    await db.put('n', '0');
    await script(expected.script);
    const outcome = await new Client(PROXY).batch(new Batch().increment('n')).then(
      () => 'ok',
      (error) => (error instanceof OutcomeUnknown ? 'unknown' : error.code),
    );
    const requests = await script();
    const sent = requests.join(' ').match(/idempotency_key=\S+/g);
    const keyed = sent.filter((key) => key === sent[0]).length;
    const seen = { outcome, applied: (await db.get('n')).json(), keyed, keyless: requests.length - sent.length };
    assert.deepEqual({ script: expected.script, ...seen }, expected);
  }
});

test('a failed node is left', async () => {
  for (const step of ['stall HTTP', 'refuse no_leader', 'refuse shutting_down']) {
    await script(step);
    const client = new Client([DEAD, PROXY, SERVER]);
    await client.put(step, '1', { ifAbsent: true });
    assert.equal((await client.get(step)).text(), '1');
    assert.equal((await script()).length, 1);
  }
  await assert.rejects(new Client(DEAD, { timeoutMs: 3_600_000 }).put('a', '1'), { code: 'unreachable' });
});

test('a range is one snapshot', async () => {
  await fill('abc');
  const client = new Client(PROXY);
  const entries = client.range({ page: 1 });
  await entries.next();
  await db.batch(new Batch().delete('b').put('d', '1'));
  assert.equal(await keys(entries), 'bc');
  await keys(client.range({ page: 1 }), 1);
  assert.match((await script('pass,refuse snapshot_expired')).at(-1), /DELETE \/v1\/snapshots\//);
  assert.equal(await keys((await client.readRange({ page: 1, reverse: true, limit: 2 })).entries), 'dc');
});

test('a transaction sees its writes and new keys', async () => {
  await fill('acd');
  const seen = [];
  await db.transact(async (tx) => {
    tx.delete('a');
    tx.put('e', '2');
    assert.deepEqual([await tx.get('a'), (await tx.get('e')).text()], [undefined, '2']);
    const ranges = await Promise.all([tx.range({ limit: 2, page: 1 }), tx.range({ reverse: true, limit: 1 })]);
    if (seen.push(await keys(ranges.flat())) === 1) await fill('b');
  });
  assert.deepEqual([seen, await keys(db.range())], [['cde', 'bce'], 'bcde']);
});

test('contradicting reads give no result and no error', async () => {
  async function read(tx) {
    const first = await tx.get('a');
    if (!first) await fill('ab');
    return Boolean(first) === Boolean(await tx.get('b'));
  }
  async function fail(tx) {
    tx.put('c', '1');
    throw new Error(await read(tx));
  }
  assert.equal(await db.transact(read), true);
  await db.deleteRange({ all: true });
  await assert.rejects(db.transact(fail), { message: 'true' });
  assert.equal(await db.get('c'), undefined);
});

test('a watch resumes', async () => {
  const client = new Client([PROXY, PROXY]);
  await fill('a');
  const snapshot = await client.readRange({ end: 'y' });
  await db.batch(new Batch().put('b', '\u2028').put('z', '1').put('c', 'second').put('d', 'third'));
  await db.deleteRange({ start: 'e', end: 'f' });
  await script('cut second,refuse version_too_old,stall third');
  const watch = await client.watchAfter(snapshot);
  assert.equal(await keys(watch, 3), 'bcd');
  const resumed = await client.watch({ end: 'y', token: watch.token });
  const { value: event } = await resumed.next();
  const waiting = resumed.next();
  await script('refuse version_too_old,refuse version_too_old');
  resumed.close();
  assert.deepEqual([event.op, event.keyText(), Buffer.from(event.end).toString()], ['delete_range', 'e', 'f']);
  assert.equal((await waiting).done, true);
  await assert.rejects(client.watchAfter(snapshot), { code: 'version_too_old' });
});

test('a lock excludes and fences', async () => {
  const ttlMs = 600_000;
  const late = await db.lock('lock', { ttlMs });
  await assert.rejects(db.lock('lock', { ttlMs }), { code: 'lock_busy' });
  await late.extend(10);
  async function appendToken() {
    const lock = await db.lock('lock', { ttlMs, waitMs: 60_000 });
    await db.put('tokens', new Json([...(await db.get('tokens')).json(), lock.token]));
    await assert.rejects(late.release(), { code: 'lock_lost' });
    await lock.release();
  }
  await db.put('tokens', new Json([late.token]));
  await Promise.all(Array.from({ length: 4 }, appendToken));
  const tokens = (await db.get('tokens')).json();
  assert.deepEqual([tokens.length, tokens], [5, [...new Set(tokens)].sort((a, b) => a - b)]);
});

test('a lock that expires during retries is not returned', async () => {
  await script('pass,lose,lose');
  await assert.rejects(new Client(PROXY).lock('lock', { ttlMs: 1 }), { code: 'lock_lost' });
});

test('TLS and credentials', async () => {
  await new Client(SECURE, { user: 'default', password: PASSWORD }).put('a', '1');
  const reader = new Client(SECURE, { token: READER_TOKEN });
  assert.equal(await reader.transact(async (tx) => keys([await tx.get('a'), ...(await tx.range())])), 'aa');
  await assert.rejects(new Client(SECURE).get('a'), { code: 'unauthenticated' });
  // The certificate does not have this name.
  await assert.rejects(new Client(SECURE.replace('127.0.0.1', 'localhost')).get('a'), { code: 'unreachable' });
  for (const addresses of [[SECURE, SERVER], `ada:secret@${SERVER}`, `${SERVER}/path`, `${SERVER},`, '8080']) {
    assert.throws(() => new Client(addresses), TypeError);
  }
});
