// Tests of the installed npm package. tests/it/clients/packages.rs starts the servers and the proxy.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { beforeEach, test } from 'node:test';

// The package is installed in the working directory, not beside this file.
const installed = createRequire(`${process.cwd()}/`).resolve('firn-client');
const { Batch, Client, ConditionFailed, Json, OutcomeUnknown } = await import(installed);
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

test('an append returns its key', async () => {
  const batch = new Batch().append('n', 'log/', 'a').append('n', ['log'], new Json(1), { ttlMs: 600_000 });
  const [text, tuple] = (await db.batch(batch)).results;
  assert.deepEqual([text.keyText(), text.text()], ['log/00000000000000000001', '1']);
  assert.deepEqual([tuple.keyTuple(), tuple.text()], [['log', 2], '2']);
  const stored = await db.get(['log', 2]);
  assert.deepEqual([stored.type, stored.expiresAtMs > 0], ['json', true]);
});

test('each write of a transaction has a result at its index', async () => {
  await db.put('old', '1', { ttlMs: 600_000 });
  const { value, versions, results } = await db.transactResults(async (tx) => {
    await tx.multiGet(['old', 'missing']);
    const puts = [tx.put('a', '1'), tx.put('a', '2')];
    const others = [tx.increment('a', 5), tx.put('a', '3'), tx.append('n', ['log'], '')];
    return [...puts, ...others, tx.expire('a', 600_000), tx.persist('old')];
  });
  assert.deepEqual([value, versions.length], [[0, 0, 1, 2, 3, 4, 5], 6]);
  assert.deepEqual([results[1].json(), results[3].keyTuple()], [7, ['log', 1]]);
  const [a, old] = await db.multiGet(['a', 'old']);
  assert.deepEqual([a.text(), a.version, a.expiresAtMs > 0, old.expiresAtMs], ['3', versions[4], true, undefined]);
  assert.deepEqual(await db.transactResults(() => 1), { value: 1, versions: [], results: [] });
});

test('reads see increments and deleted ranges, as the commit leaves them', async () => {
  await fill('abcdefgh');
  const show = (entries) => entries.map((entry) => entry && entry.keyText() + entry.text());
  const expected = ['b5', 'c2', 'f3', 'g1'];
  await db.transact(async (tx) => {
    const earlier = tx.get('a');
    tx.put('d', '9');
    tx.deleteRange({ end: 'f' });
    tx.put('b', '5');
    tx.increment('c', 2);
    tx.increment('f');
    tx.append('f', 'log/', '');
    assert.deepEqual(show(await tx.range({ limit: 4 })), expected);
    assert.deepEqual(show(await tx.range({ start: 'd', limit: 1, keysOnly: true })), ['f']);
    assert.deepEqual(show(await tx.multiGet(['d', 'c', 'f', 'h'])), [undefined, 'c2', 'f3', 'h1']);
    assert.deepEqual([(await earlier).text(), await tx.range({ prefix: 'log/' })], ['1', []]);
  });
  assert.deepEqual(show((await db.readRange({ limit: 4 })).entries), expected);
});

test('a counter causes no conflict', async () => {
  const callers = 32;
  let runs = 0;
  async function order(tx, key) {
    runs++;
    await tx.get(key);
    tx.put(key, '');
    tx.increment('orders');
    tx.append('last', ['outbox'], key);
  }
  await Promise.all(Array.from({ length: callers }, (_, index) => db.transact((tx) => order(tx, `order/${index}`))));
  const counts = [runs, (await db.get('orders')).json(), await db.count({ prefix: ['outbox'] })];
  assert.deepEqual(counts, [callers, callers, callers]);
});

test('a write that cannot succeed is an error, and no conflict', async () => {
  await db.put('text', 'x');
  let runs = 0;
  async function expire(tx) {
    runs++;
    await tx.get('text');
    tx.expire('missing', 1000);
  }
  await assert.rejects(db.transact(expire), ConditionFailed);
  assert.equal(runs, 1);
  function readSum(tx) {
    tx.increment('text');
    return tx.get('text');
  }
  await assert.rejects(db.transact(readSum), { code: 'invalid_argument' });
  await assert.rejects(db.transact((tx) => tx.deleteRange({ prefix: '' })), TypeError);
});

for (const [name, read] of Object.entries({ key: (tx) => tx.get('b'), range: (tx) => tx.range({ prefix: 'b' }) })) {
  for (const writes of [true, false]) {
    test(`a ${name} in another namespace conflicts ${writes ? 'with' : 'without'} writes`, async () => {
      await db.createNamespace('second');
      const second = db.namespace('second');
      await second.deleteRange({ all: true });
      let runs = 0;
      await second.transact(async (tx) => {
        runs++;
        const other = tx.namespace('default');
        await tx.get('a');
        await read(other);
        if (runs < 3) await db.increment('b');
        if (!writes) return;
        other.put('a', 'default');
        other.namespace('second').put('a', 'second');
        assert.equal((await tx.get('a')).text(), 'second');
      });
      const texts = [(await db.get('a'))?.text(), (await second.get('a'))?.text()];
      assert.deepEqual([runs, texts], [3, writes ? ['default', 'second'] : [undefined, undefined]]);
    });
  }
}

test('pages lead forwards and backwards, in any client', async () => {
  await fill('abcde');
  for (const [reverse, expected] of [[false, 'ab cd e cd ab'], [true, 'ed cb a cb ed']]) {
    const read = (cursor) => new Client(SERVER).page(cursor, { limit: 2, reverse });
    const pages = [await read(null)];
    while (pages.at(-1).nextCursor) pages.push(await read(pages.at(-1).nextCursor));
    while (pages.at(-1).previousCursor) pages.push(await read(pages.at(-1).previousCursor));
    assert.equal((await Promise.all(pages.map(({ entries }) => keys(entries)))).join(' '), expected);
  }
  const { nextCursor } = await db.page(undefined, { limit: 1 });
  await assert.rejects(db.page({ limit: 1 }), TypeError);
  for (const cursor of [nextCursor, 'two\nlines \u{1f600}']) {
    await assert.rejects(db.page(cursor, { start: 'c' }), { code: 'invalid_cursor' });
  }
});

test('a watch continues a streamed range, even an empty one', async () => {
  await fill('abc');
  for (const options of [{ page: 1 }, { limit: 3 }, { prefix: 'z' }]) {
    const tokens = [];
    for await (const entry of db.range({ ...options, onWatchToken: (token) => tokens.push(token) })) {
      assert.equal(tokens.length, 1, entry.keyText());
    }
    const version = await db.put('z', '');
    await db.delete('z');
    using watch = await db.watch({ prefix: options.prefix ?? '', token: tokens[0] });
    assert.deepEqual([tokens.length, (await watch.next()).value.version], [1, version]);
  }
  await assert.rejects(db.range({ snapshot: false, onWatchToken: assert.fail }).next(), TypeError);
});

test('a call that an old server does not know names the release that it needs', async () => {
  const messageOf = (code, detail) => {
    const send = async () => Response.json({ code, detail }, { status: 400 });
    return new Client(DEAD, { fetch: send }).page().catch(({ message }) => message);
  };
  const unknownField = (name) => `the body is not valid for this route: unknown field \`${name}\`, expected one of`;
  assert.match(await messageOf('unknown_parameter', '"wait" is not a parameter of this route'), /0\.1\.6/);
  assert.match(await messageOf('invalid_json', unknownField('encoding')), /0\.1\.6/);
  assert.doesNotMatch(await messageOf('invalid_json', unknownField('colour')), /0\.1\.6/);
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
  await script('lose,lose');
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
