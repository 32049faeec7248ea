// Tests of pools, probes, snapshots, renewals and mirrors. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { createRequire } from 'node:module';
import { createConnection, Socket } from 'node:net';
import { beforeEach, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import { until } from './support.mjs';

const installed = createRequire(`${process.cwd()}/`).resolve('firn-client');
const { Batch, Client, FirnError, Json, OutcomeUnknown } = await import(installed);
const { SERVER, PROXY, DEAD, SECURE, READER_TOKEN } = process.env;
const db = new Client(SERVER);
const proxied = new Client(PROXY);
const LARGE = Uint8Array.from({ length: 1 << 20 }, (_, index) => index);
const ttlMs = 600_000;
const POOL_SIZE = 4;

const vectors = (name) => JSON.parse(readFileSync(new URL(name, import.meta.url)));
const times = (length, make) => Array.from({ length }, make);
const interfere = () => db.batch(new Batch().increment('a').increment('b'));

async function script(body = '') {
  const response = await fetch(`http://${PROXY}/script`, { method: 'POST', body });
  return (await response.text()).split('\n').filter(Boolean);
}

async function keys(entries) {
  let text = '';
  for await (const entry of entries) text += entry.keyText();
  return text;
}

async function serve(context, answer) {
  const server = createServer(answer).listen(0, '127.0.0.1');
  context.after(() => server.close().closeAllConnections());
  await once(server, 'listening');
  return `127.0.0.1:${server.address().port}`;
}

/** Stops `Date` or `performance`. The test then moves `ms`. */
function stop({ mock }, source) {
  const clock = { ms: source.now() };
  mock.method(source, 'now', () => clock.ms);
  return clock;
}

async function reach(mirror, names, isCurrent = true) {
  while ((await keys(mirror.entries())) !== names || mirror.isCurrent !== isCurrent) {
    assert.ok(await mirror.changed(60_000));
  }
}

/** A request that is under way would take a step of the next test. A read can explain only one of these puts. */
async function waitForWatch(mirror) {
  for (const value of '12') {
    await db.put('last', value);
    while (mirror.get('last')?.text() !== value) assert.ok(await mirror.changed(60_000));
  }
}

beforeEach(async () => {
  await db.deleteRange({ all: true });
  await db.batch(new Batch().put('a', '0').put('b', '0').put('c', '0'));
  await script();
});

test('calls share a bounded pool, and short-lived clients leave no connections', async (context) => {
  const sockets = new Set();
  const address = await serve(context, (request, response) => {
    if (request.url !== '/livez') sockets.add(request.socket);
    response.end('{"count":1}');
  });
  const client = new Client(address, { connections: 3 });
  await Promise.all(times(200, () => client.count()));
  for (let count = 0; count < 20; count++) await new Client(address).count();
  assert.ok(sockets.size <= 3, `${sockets.size} connections`);
});

/** Starts a server, and leaves a client with `POOL_SIZE` idle connections to it, which are returned as `pooled`. */
async function fillPool(context, answer) {
  const waiting = [];
  const pooled = new Set();
  const address = await serve(context, (request, response) => {
    if (request.url === '/livez') return response.end();
    if (!request.url.includes('fill')) return answer(request, response);
    pooled.add(request.socket);
    if (waiting.push(response) >= POOL_SIZE) waiting.forEach((each) => each.end('{"count":1}'));
  });
  const client = new Client(address);
  await Promise.all(times(POOL_SIZE, () => client.count({ prefix: 'fill' })));
  return { client, pooled };
}

test('one stale connection condemns the idle ones', async (context) => {
  let usedStale = 0;
  const { client, pooled } = await fillPool(context, (request, response) => {
    if (!pooled.has(request.socket)) return response.end('{"count":1}');
    usedStale++;
    request.socket.resetAndDestroy();
  });
  await client.count();
  assert.equal(usedStale, 1);
});

test('a write that finds no route has not been applied', async (context) => {
  // Without a route, the socket has failed by the time that the request gets it.
  context.mock.method(Socket.prototype, 'connect', function () {
    const error = Object.assign(new Error('no route'), { code: 'ENETUNREACH', syscall: 'connect' });
    this.connecting = true;
    process.nextTick(() => this.destroy(error));
    return this;
  });
  await assert.rejects(new Client(DEAD, { timeoutMs: 500 }).put('a', '1'), { code: 'unreachable' });
});

test('a cancelled call leaves the idle connections open', async (context) => {
  const controller = new AbortController();
  const { client, pooled } = await fillPool(context, (request, response) => {
    if (request.url.includes('cancel')) return controller.abort();
    response.end(JSON.stringify({ count: Number(pooled.has(request.socket)) }));
  });
  await assert.rejects(client.withSignal(controller.signal).count({ prefix: 'cancel' }), { name: 'AbortError' });
  assert.equal(await client.count(), 1);
});

for (const [wire, settings] of Object.entries({ 'node:http': {}, fetch: { fetch } })) {
  test(`${wire}: a watch does not count as a connection`, async () => {
    const client = new Client([DEAD, SERVER], { ...settings, connections: 1 });
    const watch = await client.watch();
    assert.equal(await client.put('a', LARGE), (await watch.next()).value.version);
    watch.close();
  });

  test(`${wire}: a slow call is sent once`, async (context) => {
    const calls = [];
    let probes = 0;
    const address = await serve(context, (request, response) => {
      if (request.url !== '/livez') return calls.push(response);
      const number = calls[0].req.headers['kv-call'].replace(`${request.headers['kv-probe']}-`, '');
      response.writeHead(200, { 'kv-node': 'n', 'kv-calls': `0,${number}` }).end();
      // These outlast the silence limit.
      if (++probes === 5) calls[0].end('{"count":1}');
    });
    assert.deepEqual([await new Client([address, address], settings).count(), calls.length], [1, 1]);
  });

  test(`${wire}: a signal ends calls, and frees their connections`, async (context) => {
    const closings = [];
    const controller = new AbortController();
    const address = await serve(context, (request, response) => {
      if (request.url.includes('count_only') || request.url === '/livez') return response.end('{"count":1}');
      if (closings.push(once(response, 'close')) === 3) controller.abort('stop');
    });
    const client = new Client(address, { ...settings, connections: 2 });
    const bound = client.withSignal(controller.signal).namespace('other');
    const calls = [bound.put('a', '1'), bound.multiGet(['a']), bound.watch()];
    calls.push(...times(20, () => bound.deleteRange({ prefix: 'a' })));
    const [sent, ...others] = (await Promise.allSettled(calls)).map(({ reason }) => reason);
    assert.ok(sent instanceof OutcomeUnknown);
    assert.deepEqual(new Set(others), new Set(['stop']));
    await Promise.all(closings);
    assert.equal(await client.count(), 1);
  });

  test(`${wire}: large values travel as bytes`, async () => {
    const client = new Client(PROXY, settings);
    const buffer = Buffer.from(LARGE);
    await script('lose');
    const written = client.put('..', buffer, { ttlMs, ifAbsent: true });
    buffer.fill(0);
    const ifVersion = await written;
    const entry = await client.get('..');
    assert.deepEqual((await script()).map((line) => line.split(' ')[0]), ['PUT', 'PUT', 'GET']);
    assert.deepEqual([entry.value, entry.version, [entry]], [LARGE, ifVersion, await db.multiGet(['..'])]);
    for (const [key, condition] of [['a', { ifAbsent: true }], ['z', { ifExists: true }], ['a', { ifVersion }]]) {
      await assert.rejects(client.put(key, LARGE, condition), new RegExp(`ConditionFailed: the key "${key}"`));
    }
    await assert.rejects(client.put('a', LARGE, { ifVersion: undefined }), TypeError);
    await client.put('..', new Json('x'.repeat(5000)), { ifVersion });
    assert.equal((await client.get('..')).type, 'json');
  });
}

test('a queue that moves uses up only a chosen timeout', async (context) => {
  const clock = stop(context, performance);
  context.mock.timers.enable({ apis: ['setTimeout'] });
  async function slowFetch() {
    await new Promise(setImmediate);
    // Too few steps of the attempt's timer pass for it to count as silent.
    clock.ms += 7000;
    context.mock.timers.tick(7000);
    return new Response('{"count":1}');
  }
  async function run(settings) {
    const client = new Client(DEAD, { ...settings, connections: 1, fetch: slowFetch });
    return (await Promise.allSettled(times(60, () => client.count()))).filter(({ value }) => value).length;
  }
  const succeeded = await run({});
  assert.ok(succeeded > 40 && succeeded < 50, String(succeeded));
  assert.ok((await run({ timeoutMs: 30_000 })) < 6);
});

test('a global dispatcher with its own way to connect is used', async (context) => {
  const name = Symbol.for('undici.globalDispatcher.2');
  const original = globalThis[name];
  const { mock } = context.mock.method(original, 'dispatch');
  await db.count();
  assert.equal(mock.callCount(), 0);
  const client = new Client(DEAD);
  const { hostname, port } = new URL(`http://${SERVER}`);
  function connect(_, done) {
    const socket = createConnection(port, hostname, () => done(null, socket));
  }
  context.after(() => (globalThis[name] = original));
  globalThis[name] = new original.constructor({ connect });
  assert.equal(await client.count(), 3);
});

test('a replaced global fetch is used', async (context) => {
  context.mock.method(globalThis, 'fetch', async () => new Response('{"count":7}'));
  assert.equal(await new Client(DEAD).count(), 7);
});

test('a signal ends ranges, mirrors and waits, but no lock', async () => {
  const controller = new AbortController();
  const bound = db.withSignal(controller.signal).withSignal(new AbortController().signal);
  const lock = await bound.lock('lock', { ttlMs });
  const mirror = await bound.mirror();
  const waiting = bound.lock('lock', { ttlMs, waitMs: Infinity });
  const entries = bound.range({ page: 2 });
  await entries.next();
  controller.abort(new FirnError('lock_lost', 'as from the signal of a lock'));
  const calls = [waiting, entries.next(), reach(mirror, 'never'), bound.transact(assert.fail), bound.delete('a')];
  for (const { reason } of await Promise.allSettled(calls)) assert.equal(reason, controller.signal.reason);
  await lock.release();
  assert.equal(await keys(db.range()), 'abc');
});

test('bytes fail as JSON does', async () => {
  const failure = (call) => call.then(assert.fail, (error) => [error.code, error.problem?.index]);
  await fetch(`http://${SERVER}/v1/command`, { method: 'POST', body: '["SADD","set","1"]' });
  for (const client of [db, db.namespace('missing')]) {
    assert.deepEqual(await failure(client.get('set')), await failure(client.multiGet(['set'])));
    for (const options of [{ ifAbsent: true }, { ifVersion: 2 ** 64 }, { ttlMs: -1 }]) {
      const put = (length) => failure(client.put('a', 'x'.repeat(length), options));
      assert.deepEqual(await put(5000), await put(1));
    }
  }
});

test('logging a client or a watch shows no credentials', async () => {
  const watch = await new Client(SECURE, { token: READER_TOKEN }).watch();
  const text = inspect(watch, { depth: 12 });
  watch.close();
  assert.ok(!text.includes(READER_TOKEN));
});

test('an own key is never dropped', async () => {
  for (const [index, expected] of vectors('own_keys.json').entries()) {
    await db.put('n', '0');
    await script(expected.script);
    const outcome = await proxied.batch(new Batch().increment('n'), { idempotencyKey: `case-${index}` }).then(
      () => 'ok',
      (error) => (error instanceof OutcomeUnknown ? 'unknown' : error.code),
    );
    const requests = await script();
    const keyed = requests.filter((line) => line.includes(`idempotency_key=case-${index} `)).length;
    const seen = { outcome, applied: (await db.get('n')).json(), keyed, keyless: requests.length - keyed };
    assert.deepEqual({ script: expected.script, ...seen }, expected);
  }
});

test('another client repeats a write', async () => {
  for (const client of [db, proxied]) {
    await db.batch(new Batch().put('a', '0').put('b', '0').put('c', '0').put('d', '0'));
    await client.put('a', '1', { idempotencyKey: 'put&+%' });
    await client.put('b', LARGE, { idempotencyKey: 'large' });
    await client.delete('c', { idempotencyKey: 'delete' });
    await client.deleteRange({ prefix: 'd', idempotencyKey: 'range' });
  }
  assert.equal((await db.readRange()).entries.map((entry) => entry.text()).join(''), '0000');
  await assert.rejects(db.delete('a', { idempotencyKey: '' }), TypeError);
});

test('a short range is one request without a snapshot', async () => {
  assert.equal(await keys(proxied.range({ limit: 2 })), 'ab');
  assert.deepEqual((await script()).map((line) => line.includes('snapshot')), [false]);
});

test('a range without a snapshot sees later writes', async () => {
  const entries = db.range({ page: 1, snapshot: false });
  await entries.next();
  await db.put('d', '0');
  assert.equal(await keys(entries), 'bcd');
});

test('a slow loop keeps its snapshot alive', async (context) => {
  const entries = proxied.range({ page: 2 });
  await entries.next();
  stop(context, performance).ms += 11_000;
  assert.equal(await keys(entries), 'bc');
  assert.deepEqual((await script()).map((line) => line.includes('count_only')), [false, true, false]);
});

test('a snapshot is kept alive during one entry, for an hour', async (context) => {
  const clock = stop(context, performance);
  clock.ms = 0;
  context.mock.timers.enable({ apis: ['setTimeout'] });
  const send = context.mock.fn(async () => new Response('{"entries":[{"key":"a"}],"next_cursor":"c","snapshot":"s"}'));
  const entries = new Client(DEAD, { fetch: send }).range();
  await entries.next();
  for (let minute = 0; minute < 70; minute++) {
    clock.ms += 60_000;
    context.mock.timers.tick(10_000);
    await new Promise(setImmediate);
  }
  assert.equal(send.mock.callCount(), 1 + 60);
  await entries.return();
});

test('a reader finishes beside a writer', async () => {
  let runs = 0;
  const agree = await proxied.transact(async (tx) => {
    const [a] = await tx.range({ page: 2 });
    await interfere();
    if (++runs === 2) await script('refuse snapshot_expired');
    const b = await tx.get('b').catch(() => undefined);
    return a.text() === b?.text() && !(await tx.get(''));
  });
  assert.deepEqual([agree, runs], [true, 3]);
  assert.match((await script()).at(-1), /DELETE \/v1\/snapshots\//);
});

test('writers take turns', async () => {
  const client = new Client(SERVER, { timeoutMs: 600_000 });
  let runs = 0;
  async function add(tx) {
    runs++;
    tx.put('a', String((await tx.get('a')).json() + 1));
  }
  await Promise.all(times(80, () => client.transact(add)));
  assert.equal((await db.get('a')).json(), 80);
  assert.ok(runs < 3 * 80, `${runs} runs`);
});

test('a slow writer finishes beside another client', async () => {
  const add = async (tx) => tx.put('a', String((await tx.get('a')).json() + 1));
  let isDone = false;
  let added = 1;
  async function hurry() {
    for (; !isDone; added++) await db.transact(add);
  }
  const slow = new Client(SERVER, { timeoutMs: 60_000 }).transact((tx) => add(tx).then(() => sleep(300)));
  await Promise.all([slow.finally(() => (isDone = true)), hurry()]);
  assert.equal((await db.get('a')).json(), added);
});

test('a write says how long it may be held', async (context) => {
  const send = context.mock.fn(fetch);
  const sent = () => send.mock.calls.map((call) => call.arguments[1]).findLast(({ body }) => body).headers;
  await new Client(SERVER, { timeoutMs: 9500, fetch: send }).transact((tx) => tx.delete('a'));
  assert.deepEqual([sent()['kv-max-wait'], 'kv-transaction' in sent()], ['4750', true]);
  assert.match(sent()['kv-timeout'], /^\d{1,4}$/);
  const lock = await new Client(SERVER, { fetch: send }).lock('lock', { ttlMs });
  assert.equal(sent()['kv-max-wait'], undefined);
  await lock.release();
  assert.equal(sent()['kv-max-wait'], '0');
});

test('a conflict names its key', async (context) => {
  const clock = stop(context, performance);
  async function write(tx) {
    tx.put('c', (await tx.get('c')).text() + (await tx.get('b')).text());
    await interfere();
    clock.ms += 31_000;
  }
  await assert.rejects(db.transact(write), /timed out .* key "b"/);
  const check = new Batch().get('c').checkRange(await db.readRange({ prefix: 'a' }));
  await interfere();
  await assert.rejects(db.batch(check), { message: /range at "a"/, key: new TextEncoder().encode('a') });
});

test('a function that cannot work is an error', async () => {
  function* generator(tx) {
    yield tx.delete('a');
  }
  async function* asyncGenerator(tx) {
    yield tx.delete('a');
  }
  for (const work of [generator, asyncGenerator]) await assert.rejects(db.transact(work), TypeError);
  await assert.rejects((await db.transact((tx) => tx)).get('a'), TypeError);
});

test('a redirected request gets its own connection', async (context) => {
  const own = await serve(context, (_, response) => response.end('{"count":1}'));
  const other = await serve(context, (_, response) => response.end('{"count":2}'));
  const client = new Client(own);
  const http = process.getBuiltinModule('http');
  const { request } = http;
  assert.equal(await client.count(), 1);
  const port = Number(other.split(':')[1]);
  const redirect = context.mock.method(http, 'request', (options) => request({ ...options, port }));
  assert.equal(await client.count(), 2);
  redirect.mock.restore();
  assert.equal(await client.count(), 1);
});

test('a lock renews itself, and reports its loss', async (context) => {
  const lock = await db.lock('lock', { ttlMs, renew: true });
  const { signal } = lock;
  const clock = stop(context, Date);
  clock.ms += 250_000;
  while ((await db.get('lock')).version === lock.token) await sleep(10);
  assert.deepEqual([lock.isHeld, signal.aborted], [true, false]);
  await db.put('lock', 'other');
  clock.ms += 250_000;
  await lock.lost;
  assert.deepEqual([lock.isHeld, signal.reason.code, (await db.get('lock')).text()], [false, 'lock_lost', 'other']);
});

test('a holder gives up before the store, and for good', async (context) => {
  const lock = await db.lock('lock', { ttlMs });
  stop(context, Date).ms += 550_000;
  await lock.extend(ttlMs);
  assert.equal(lock.isHeld, false);
});

test('an older snapshot does not end a lock', async () => {
  const last = await db.transact(async (tx) => {
    const name = (await tx.get('a')).text() + (await tx.get('b')).text();
    await interfere();
    const lock = await db.lock(name, { ttlMs });
    await lock.check(tx).catch(() => undefined);
    return lock;
  });
  assert.ok(last.isHeld);
});

test('a renewal is no conflict, but a new holder is', async () => {
  const lock = await db.lock('lock', { ttlMs });
  const remove = (key, meanwhile) => db.transact((tx) => lock.check(tx).then(meanwhile).then(() => tx.delete(key)));
  await remove('a', () => lock.extend(ttlMs));
  await assert.rejects(remove('b', () => db.put('lock', 'other')), { code: 'lock_lost' });
  assert.equal(await keys(db.range({ end: 'd' })), 'bc');
});

test('a lock guards a transaction in another namespace', async () => {
  await db.createNamespace('guarded');
  const guarded = db.namespace('guarded');
  const lock = await db.lock('lock', { ttlMs });
  let runs = 0;
  async function add(tx, meanwhile) {
    runs++;
    await lock.check(tx);
    await meanwhile();
    tx.increment('n');
  }
  await guarded.transact((tx) => add(tx, () => lock.extend(ttlMs)));
  assert.equal(runs, 1);
  await assert.rejects(guarded.transact((tx) => add(tx, () => db.delete('lock'))), { code: 'lock_lost' });
  assert.deepEqual([(await guarded.get('n')).json(), lock.isHeld], [1, false]);
});

test('a mirror follows changes and expiry', async (context) => {
  const mirror = await db.mirror({ end: 'y' });
  context.after(() => mirror.close());
  assert.equal(await keys(mirror.entries()), 'abc');
  await db.batch(new Batch().put('e', new Json([1])).put('d', '1').deleteRange({ end: 'b' }).delete('c').put('z', '1'));
  await reach(mirror, 'bde');
  await db.batch(new Batch().expire('b', 50).expire('e', ttlMs));
  await fetch(`http://${SERVER}/v1/command`, { method: 'POST', body: '[["DEL","d"],["SADD","d","1"]]' });
  await reach(mirror, 'e');
  assert.deepEqual(mirror.get('e'), await db.get('e'));
  await db.deleteRange({ all: true });
  await reach(mirror, '');
  mirror.close();
  assert.deepEqual([await mirror.changed(), mirror.isCurrent], [false, false]);
});

test('a mirror that is cut off says so, and starts over', async (context) => {
  await script(`pass,cut second${',close'.repeat(1000)}`);
  const mirror = await proxied.mirror();
  context.after(() => mirror.close());
  await db.batch(new Batch().delete('a').put('d', 'second'));
  await reach(mirror, 'abc', false);
  await script('refuse version_too_old');
  await reach(mirror, 'bcd');
  assert.match((await script())[1], /\/range\?/);
  await waitForWatch(mirror);
});

test('a mirror fails without access, and goes on when that returns', async () => {
  await script(`pass${',refuse permission_denied'.repeat(1000)}`);
  using mirror = await proxied.mirror();
  await assert.rejects(reach(mirror, 'never'), { code: 'permission_denied' });
  assert.equal(mirror.isCurrent, false);
  await db.put('d', '0');
  await script();
  await until('the mirror', () => mirror.isCurrent);
  await reach(mirror, 'abcd');
  await waitForWatch(mirror);
});
