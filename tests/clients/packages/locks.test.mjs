// Tests of waiting for a lock. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { beforeEach, test } from 'node:test';
import { importInstalled, ScriptedStore, scriptProxy, startProgram, times, track, until } from './support.mjs';

const { Client, ConditionFailed } = await importInstalled();
const { SERVER, PROXY, SECURE, PASSWORD } = process.env;
const db = new Client(SERVER);
const ttlMs = 600_000;
const PATIENTLY = { ttlMs, waitMs: 120_000 };
const TURNS = 200;
const GRANTED = { versions: [7], waited_ms: 0 };
const WAITING_PROGRAM = `
  import { Client } from 'firn-client';
  await new Client('${SERVER}').lock('lock', ${JSON.stringify(PATIENTLY)});
`;

const waitOf = ({ url }) => [url.searchParams.get('wait'), url.searchParams.get('waited')];
const kindsOf = ({ ops }) => ops.map(({ op }) => op);

function untilWaiting(count) {
  return until(`${count} waiters`, async () => {
    const metrics = await (await fetch(`http://${SERVER}/metrics`)).text();
    return metrics.includes(`\nfirn_waiting_puts ${count}\n`);
  });
}

/** Its whole wait is one request, so that no release falls between two of them. */
function unbrokenClient() {
  const send = (url, init) => {
    const headers = { ...init.headers, 'kv-timeout': String(PATIENTLY.waitMs) };
    return fetch(url.replace('wait=1000ms', `wait=${PATIENTLY.waitMs}ms`), { ...init, headers });
  };
  return new Client(SERVER, { fetch: send, timeoutMs: PATIENTLY.waitMs });
}

/** Takes the lock as a program without this client does. */
async function takeWithPlainPut(client) {
  const token = await until('the lock', () => client.put('lock', randomUUID(), { ttlMs, ifAbsent: true }).catch(
    (error) => assert.ok(error instanceof ConditionFailed),
  ));
  return { token, release: () => client.delete('lock', { ifVersion: token }) };
}

/** Refuses the first request of a call, and returns the one that waits. */
async function refuseFirst(store) {
  (await store.takeOne()).refuse('lock_busy');
  return store.takeOne();
}

beforeEach(async () => {
  await untilWaiting(0);
  await db.deleteRange({ all: true });
});

test('plain puts and waiters exclude each other, and tokens rise', async () => {
  const tokens = [];
  async function work(index) {
    const client = index % 3 ? new Client(SERVER) : db;
    while (tokens.length < TURNS) {
      const lock = await (index % 2 ? takeWithPlainPut(client) : client.lock('lock', PATIENTLY));
      tokens.push(lock.token);
      await db.put('inside', '', { ifAbsent: true });
      await db.delete('inside');
      await lock.release();
    }
  }
  await Promise.all(times(8, work));
  assert.deepEqual(tokens, [...new Set(tokens)].sort((a, b) => a - b));
  assert.equal(await db.count(), 0);
});

test('waiters are served in the order of their arrival', async () => {
  const held = await db.lock('lock', { ttlMs });
  const served = [];
  const waiting = [];
  for (let number = 0; number < 5; number++) {
    waiting.push(unbrokenClient().lock('lock', PATIENTLY).then((lock) => {
      served.push(number);
      return lock.release();
    }));
    await untilWaiting(number + 1);
  }
  assert.equal(await db.count(), 1);
  await held.release();
  await Promise.all(waiting);
  assert.deepEqual(served, [0, 1, 2, 3, 4]);
});

test('taking and releasing a free lock are one request each', async () => {
  await scriptProxy();
  const lock = await new Client(PROXY).lock('lock', PATIENTLY);
  await lock.release();
  assert.equal((await scriptProxy()).length, 2);
});

test('a waiter that is cancelled, gives up or is killed gets no lock', async (context) => {
  const held = await db.lock('lock', { ttlMs });
  const controller = new AbortController();
  const cancelled = unbrokenClient().withSignal(controller.signal).lock('lock', PATIENTLY);
  const program = startProgram(context, WAITING_PROGRAM);
  await untilWaiting(2);
  await assert.rejects(db.lock('lock', { ttlMs, waitMs: 50 }), { code: 'lock_busy' });
  controller.abort();
  await assert.rejects(cancelled, { name: 'AbortError' });
  program.kill('SIGKILL');
  await once(program, 'exit');
  await untilWaiting(0);
  await held.release();
  assert.equal(await db.get('lock'), undefined);
});

test('a waiter gets a lock that expires, and its process then ends', async (context) => {
  await db.lock('lock', { ttlMs });
  const exit = once(startProgram(context, WAITING_PROGRAM), 'exit');
  await untilWaiting(1);
  await db.put('lock', 'expiring', { ttlMs: 1 });
  assert.deepEqual(await exit, [0, null]);
});

test('a lost reply neither takes the lock twice nor hides that it is busy', async () => {
  const client = new Client(PROXY);
  await scriptProxy('lose');
  const lock = await client.lock('lock', { ttlMs });
  await scriptProxy('lose');
  await assert.rejects(client.lock('lock', { ttlMs }), { code: 'lock_busy' });
  await lock.release();
});

test('a user who may not lock gets that error', async () => {
  const reader = new Client(SECURE, { token: process.env.READER_TOKEN });
  await new Client(SECURE, { password: PASSWORD }).delete('lock');
  await assert.rejects(reader.lock('lock', PATIENTLY), { code: 'permission_denied' });
});

test('a wait is made of short requests, which keep its key and its place', async (context) => {
  const store = new ScriptedStore(context, { timeoutMs: 600 });
  const call = track(store.db.lock('lock', { ttlMs, waitMs: 1500 }));
  const first = await store.takeOne();
  first.refuse('lock_busy');
  const second = await store.takeOne();
  await store.pass(1000);
  second.refuse('lock_busy');
  const third = await store.takeOne();
  await store.pass(500);
  third.refuse('lock_busy');
  assert.deepEqual([await store.take(), call.error.code], [[], 'lock_busy']);
  const requests = [first, second, third];
  assert.deepEqual(requests.map(waitOf), [['0ms', '0ms'], ['1000ms', '0ms'], ['500ms', '1000ms']]);
  assert.deepEqual(requests.map(({ headers }) => headers['kv-timeout']), ['600', '1600', '1100']);
  for (const { url } of requests) assert.equal(url.searchParams.get('idempotency_key'), first.ops[0].value);
});

test('a waiter keeps its place at another node', async (context) => {
  const store = new ScriptedStore(context, {}, 'first:1,second:1');
  track(store.db.lock('lock', PATIENTLY));
  const waiting = await refuseFirst(store);
  await store.pass(700);
  waiting.refuse('shutting_down');
  const retry = await store.takeOne();
  assert.deepEqual([retry.url.hostname, ...waitOf(retry)], ['second', '1000ms', '700ms']);
});

test('only the first caller of a client has a request, and each counts its own wait', async (context) => {
  const store = new ScriptedStore(context);
  const first = track(store.db.lock('lock', PATIENTLY));
  const waiting = await refuseFirst(store);
  await store.pass(100);
  const controller = new AbortController();
  const cancelled = track(store.db.withSignal(controller.signal).lock('lock', PATIENTLY));
  const others = times(1000, () => track(store.db.lock('lock', PATIENTLY)));
  controller.abort();
  await store.pass(200);
  assert.deepEqual([await store.take(), cancelled.error.name], [[], 'AbortError']);
  waiting.reply(GRANTED);
  const next = await store.takeOne();
  assert.deepEqual([first.value.token, waitOf(next)], [7, ['1000ms', '200ms']]);
  next.reply(GRANTED);
  await store.takeOne();
  assert.equal(others.findLastIndex(({ hasEnded }) => hasEnded), 0);
});

test('waiters take no connection from other calls', async (context) => {
  const store = new ScriptedStore(context, { connections: 1 });
  for (const key of 'abc') {
    track(store.db.lock(key, PATIENTLY));
    await refuseFirst(store);
  }
  track(store.db.lock('free', PATIENTLY));
  assert.equal((await store.takeOne()).ops[0].key, 'free');
});

test('a waiter for which the server has no room pauses', async (context) => {
  const store = new ScriptedStore(context);
  track(store.db.lock('lock', PATIENTLY));
  (await refuseFirst(store)).refuse('lock_busy', { retry_after_ms: 300 });
  await store.pass(250);
  assert.deepEqual(await store.take(), []);
  await store.pass(50);
  assert.deepEqual(waitOf(await store.takeOne()), ['1000ms', '300ms']);
});

test('the lease begins when the wait has ended', async (context) => {
  const store = new ScriptedStore(context);
  const call = track(store.db.lock('lock', { ttlMs: 500, waitMs: 5000 }));
  const waiting = await refuseFirst(store);
  await store.pass(900);
  waiting.reply({ ...GRANTED, waited_ms: 800 });
  await store.pass(349);
  assert.deepEqual([await store.take(), call.value.isHeld], [[], true]);
  await store.pass(1);
  assert.equal(call.value.isHeld, false);
});

test('a lock of unknown age is checked before it is returned', async (context) => {
  const store = new ScriptedStore(context);
  const call = track(store.db.lock('lock', { ttlMs }));
  (await store.takeOne()).reply({ versions: [7] });
  (await store.takeOne()).refuse('not_found');
  await store.take();
  assert.equal(call.error.code, 'lock_lost');
});

test('the wait goes on if a failover outlasts the lock', async (context) => {
  const store = new ScriptedStore(context);
  const call = store.db.lock('lock', PATIENTLY);
  (await store.takeOne()).reply({ versions: [7] });
  (await store.takeOne()).refuse('not_found');
  (await store.takeOne()).reply({ versions: [9], waited_ms: 0 });
  assert.equal((await call).token, 9);
});

test('a cancelled waiter closes its connection, and frees a lock that it may have got', async (context) => {
  const store = new ScriptedStore(context);
  const controller = new AbortController();
  const call = track(store.db.withSignal(controller.signal).lock('lock', PATIENTLY));
  const waiting = await refuseFirst(store);
  controller.abort();
  (await store.takeOne()).refuse('condition_failed');
  await store.take();
  await store.pass(1000);
  const release = await store.takeOne();
  assert.deepEqual([waiting.signal.aborted, call.error.name], [true, 'AbortError']);
  assert.deepEqual([kindsOf(release), release.ops[0].if_value], [['check', 'delete'], waiting.ops[0].value]);
});
