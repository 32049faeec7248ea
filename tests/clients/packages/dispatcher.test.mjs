// Tests of the rules by which calls are queued, grouped and retried. A scripted store replies, and moves the clock.

import assert from 'node:assert/strict';
import { Socket } from 'node:net';
import { test } from 'node:test';

import { importInstalled, ScriptedStore, settle, times, track } from './support.mjs';

const { Batch, Client, ConditionFailed, OutcomeUnknown } = await importInstalled();
const TWO_ADDRESSES = 'first:1,second:1';
/** The first pause of a call is no longer than this. */
const FIRST_PAUSE_MS = 10;
const UNGROUPED_PERIOD_MS = 10_000;

const problem = (code, members) => ({ error: { code, detail: 'scripted', ...members } });
const keysOf = (request) => request.ops.map((op) => op.key).join('');
const sizesOf = (requests) => requests.map((request) => (request.isGroup ? request.ops.length : 'alone'));
/** The operation with which a write of this group is repeated. */
const retryOf = (group, index) => ({ ...group.ops[index], first_attempt: `${group.groupId}-${index}` });
const putAll = (db, keys) => [...keys].map((key) => track(db.put(key, '1')));

/** A store whose client has four requests out. */
function busyStore(context, settings, addresses) {
  const store = new ScriptedStore(context, settings, addresses);
  store.occupy();
  return store;
}

/** Answers a group of gets with the header that asks for IDs. */
async function inviteIds(store) {
  track(store.db.get('x'));
  const group = await store.takeOne();
  group.welcomesIds = true;
  group.answerAll(problem('key_not_found'));
  await settle();
}

test('four calls go alone, and the others in groups of one kind', async (context) => {
  const store = new ScriptedStore(context);
  times(304, (index) => track(store.db.put(`k${index}`, '1')));
  times(3, () => track(store.db.namespace('a/b').get(Uint8Array.of(255))));
  const requests = await store.take();
  assert.deepEqual(sizesOf(requests), ['alone', 'alone', 'alone', 'alone', 256, 3, 44]);
  assert.deepEqual(requests[5].ops[0], { op: 'get', key_b64: '/w==', ns: 'a/b' });
  const writes = [...requests[4].ops, ...requests[6].ops];
  assert.equal(new Set(writes.map((op) => op.idempotency_key)).size, 300);
});

test('a group has one level of consistency', async (context) => {
  const store = busyStore(context);
  const levels = { a: 'stale', b: 'lease', c: 'linearizable', d: 'stale' };
  for (const [key, consistency] of Object.entries(levels)) track(store.db.get(key, { consistency }));
  track(store.db.get('e'));
  const groups = (await store.take()).map((request) => keysOf(request) + request.url.search);
  assert.deepEqual(groups, ['ad?consistency=stale', 'b?consistency=lease', 'ce']);
});

test('calls go alone again when few are out, and each call of a group counts', async (context) => {
  const store = new ScriptedStore(context);
  putAll(store.db, 'abcdefgh');
  const requests = await store.take();
  const group = requests.pop();
  for (const request of requests) request.apply();
  await settle();
  putAll(store.db, 'i');
  const next = await store.takeOne();
  assert.ok(next.isGroup);
  group.answerAll();
  await settle();
  putAll(store.db, 'j');
  assert.equal((await store.takeOne()).isGroup, false);
});

test('the callers of replies that arrive together share their next group', async (context) => {
  const store = busyStore(context);
  const groups = [];
  for (const key of 'ab') {
    track(store.db.put(key, '1').then(() => store.db.put(key, '2')));
    groups.push(await store.takeOne());
  }
  // The first group ends before the second is answered, but in the same turn of the event loop.
  for (const group of groups) setImmediate(() => group.answerAll());
  assert.equal(keysOf(await store.takeOne()), 'ab');
});

test('a group has about 64 KiB', async (context) => {
  const store = busyStore(context);
  times(40, () => track(store.db.put('a', 'x'.repeat(4000))));
  assert.deepEqual(sizesOf(await store.take()), [16, 16, 8]);
});

test('large, malformed and composite calls go alone', async (context) => {
  const store = busyStore(context);
  const { db } = store;
  track(db.put('a', 'x'.repeat(4096)));
  track(db.put('k'.repeat(1025), '1'));
  track(db.put('a', '\ud800'));
  track(db.delete('a', { ifVersion: -1 }));
  track(db.batch(new Batch().put('a', '1')));
  track(db.multiGet(['a']));
  assert.deepEqual(sizesOf(await store.take()), Array(6).fill('alone'));
});

test('a caller may reuse its buffers while its call waits', async (context) => {
  const store = busyStore(context);
  const buffer = Uint8Array.of(1);
  track(store.db.put(buffer, buffer));
  track(store.db.get(buffer));
  buffer.fill(0);
  const [put, get] = (await store.take()).map((request) => request.ops[0]);
  assert.deepEqual([put.key_b64, put.value_b64, get.key_b64], ['AQ==', 'AQ==', 'AQ==']);
});

test('each call of a group ends with its own line', async (context) => {
  const store = busyStore(context);
  const [slow, failed, applied] = putAll(store.db, 'abc');
  const group = await store.takeOne();
  group.line({ index: 1, ...problem('condition_failed', { index: 0, version: 9 }) });
  group.write('{"index":2,"ver');
  await settle();
  group.write('sion":7}\n');
  await settle();
  assert.ok(failed.error instanceof ConditionFailed);
  assert.deepEqual([failed.error.key, failed.error.problem.version], [Uint8Array.of(98), 9]);
  assert.deepEqual([slow.hasEnded, applied.value], [false, 7]);
});

test('the stack of an error in a group shows the caller', async (context) => {
  const store = busyStore(context);
  async function placeOrder() {
    await store.db.put('a', '1');
  }
  const call = track(placeOrder());
  (await store.takeOne()).answerAll(problem('permission_denied'));
  await settle();
  assert.match(call.error.stack, /placeOrder/);
});

test('a group that cannot connect until a deadline has written nothing', async (context) => {
  const sockets = [];
  // The connections are never established.
  context.mock.method(Socket.prototype, 'connect', function () {
    this.connecting = true;
    sockets.push(this);
    return this;
  });
  const db = new Client('127.0.0.1:1', { timeoutMs: 1000 });
  const store = new ScriptedStore(context);
  const calls = putAll(db, 'abcdefgh');
  store.jump(700);
  const [later] = putAll(db, 'z');
  await store.pass(300);
  assert.deepEqual(calls.slice(4).map(({ error }) => error?.code), Array(4).fill('unreachable'));
  // Otherwise the connection of the group could still succeed, and carry those writes.
  assert.deepEqual([later.hasEnded, sockets[4].destroyed], [false, true]);
  await store.pass(700);
  assert.equal(later.error.code, 'unreachable');
  assert.ok(sockets.every((socket) => socket.destroyed));
});

test('a queue without a request out may always send one', async (context) => {
  const store = new ScriptedStore(context, { connections: 5 });
  // This lone get may be waiting for a dead shard.
  track(store.db.get('a'));
  await store.takeOne();
  store.occupy(10);
  track(store.db.get('b'));
  putAll(store.db, 'c');
  const [gets, puts] = await store.take();
  assert.deepEqual([keysOf(gets), keysOf(puts)], ['b', 'c']);
  putAll(store.db, 'de');
  assert.deepEqual(await store.take(), []);
  puts.answerAll();
  assert.equal(keysOf(await store.takeOne()), 'de');
});

test('a free connection goes to the waiting queues in turn', async (context) => {
  const store = new ScriptedStore(context, { connections: 4 });
  times(20, () => track(store.db.count()));
  const out = await store.take();
  times(2000, () => track(store.db.get('a')));
  await store.takeOne();
  const served = [];
  for (const request of out.slice(1)) {
    request.reply({ count: 1 });
    served.push(...(await store.take()));
  }
  // The first reply only ends the excess of one request.
  assert.deepEqual(sizesOf(served), ['alone', 256]);
});

test('the calls without a line are retried with first_attempt, and the others are not', async (context) => {
  const store = busyStore(context);
  await inviteIds(store);
  const calls = putAll(store.db, 'abc');
  const first = await store.takeOne();
  first.line({ index: 1, version: 5 });
  first.write('{"index":0,"version":');
  first.end();
  await store.pass(FIRST_PAUSE_MS);
  const second = await store.takeOne();
  assert.deepEqual(second.ops, [retryOf(first, 0), retryOf(first, 2)]);
  second.line({ index: 0, version: 4 });
  second.line({ index: 1, ...problem('permission_denied') });
  await settle();
  assert.deepEqual([calls[0].value, calls[1].value], [4, 5]);
  assert.ok(calls[2].error instanceof OutcomeUnknown);
});

test('a failed group moves the client once, takes one token, and retries together', async (context) => {
  const store = busyStore(context, {}, 'first:1,second:1,third:1');
  times(200, () => track(store.db.put('a', '1')));
  (await store.takeOne()).refuse('overloaded');
  const retry = await store.takeOne();
  assert.deepEqual([retry.url.hostname, retry.ops.length], ['second', 200]);
  track(store.db.count());
  assert.equal((await store.takeOne()).url.hostname, 'second');
  retry.refuse('overloaded');
  (await store.takeOne()).refuse('overloaded', { retry_after_ms: 100 });
  await store.pass(150, 1);
  assert.deepEqual(sizesOf(await store.take()), [200]);
});

test('lone retries wait for the budget', async (context) => {
  const store = new ScriptedStore(context, { connections: 100, timeoutMs: 1050 }, TWO_ADDRESSES);
  const calls = times(100, () => track(store.db.count()));
  for (const request of await store.take()) request.refuse('overloaded');
  assert.equal((await store.take()).length, 60);
  assert.equal(calls.filter(({ error }) => error?.code === 'overloaded').length, 30);
  await store.pass(200);
  assert.equal((await store.take()).length, 2);
});

test('a dead shard moves the client only to a node that serves it', async (context) => {
  const store = busyStore(context, {}, TWO_ADDRESSES);
  async function currentHost() {
    track(store.db.count());
    return (await store.takeOne()).url.hostname;
  }
  putAll(store.db, 'a');
  (await store.takeOne()).answerAll(problem('no_leader'));
  const retry = await store.takeOne();
  assert.deepEqual([retry.isGroup, retry.url.hostname, await currentHost()], [true, 'second', 'first']);
  retry.answerAll();
  await settle();
  assert.equal(await currentHost(), 'second');
});

test('a lone call keeps its connection through a pause, unless only some keys are refused', async (context) => {
  const store = new ScriptedStore(context, { connections: 1 });
  times(2, () => track(store.db.count()));
  (await store.takeOne()).refuse('shutting_down');
  assert.deepEqual(await store.take(), []);
  await store.pass(FIRST_PAUSE_MS);
  (await store.takeOne()).refuse('no_leader');
  await store.takeOne();
});

test('a write in doubt does not queue behind a burst', async (context) => {
  const store = new ScriptedStore(context, { connections: 1 });
  const [inDoubt] = [...'abcde'].map((key) => track(store.db.batch(new Batch().put(key, '1'))));
  (await store.takeOne()).refuse('outcome_unknown');
  await store.pass(FIRST_PAUSE_MS);
  // This refusal gives the connection to the next write, which gets no reply.
  (await store.takeOne()).refuse('no_leader');
  assert.equal(keysOf(await store.takeOne()), 'b');
  await store.pass(FIRST_PAUSE_MS);
  const repeated = await store.takeOne();
  repeated.apply();
  await settle();
  assert.deepEqual([keysOf(repeated), inDoubt.hasEnded, inDoubt.error], ['a', true, undefined]);
});

test('a call for a reserved key goes alone from then on', async (context) => {
  const store = busyStore(context);
  await inviteIds(store);
  putAll(store.db, 'a');
  const group = await store.takeOne();
  group.answerAll(problem('key_locked'));
  const alone = await store.takeOne();
  assert.equal(alone.url.searchParams.get('first_attempt'), `${group.groupId}-0`);
  alone.refuse('key_locked');
  await store.pass(FIRST_PAUSE_MS);
  putAll(store.db, 'b');
  assert.deepEqual(sizesOf(await store.take()), ['alone', 1]);
});

test('gets go alone for as long as their values are large', async (context) => {
  const store = busyStore(context);
  const large = 'x'.repeat(16 * 1024 + 1);
  const call = track(store.db.get('a'));
  (await store.takeOne()).answerAll(problem('value_too_large'));
  (await store.takeOne()).replyValue(large);
  await settle();
  assert.equal(call.value.text(), large);
  track(store.db.get('b'));
  putAll(store.db, 'c');
  const requests = await store.take();
  assert.deepEqual(sizesOf(requests), ['alone', 1]);
  requests[0].replyValue('small');
  await settle();
  track(store.db.get('d'));
  assert.ok((await store.takeOne()).isGroup);
});

const REFUSALS = {
  'an unknown route': (group) => group.reply({ code: 'route_not_found', detail: '' }, 404),
  'a proxy': (group) => group.reply('<html>', 413),
  'a page in place of the lines': (group) => group.reply('<html>\n'),
  'a rate limit': (group) => group.answerAll(problem('rate_limited')),
};
for (const [name, refuse] of Object.entries(REFUSALS)) {
  test(`after ${name}, calls go alone for ten seconds`, async (context) => {
    const store = busyStore(context);
    const calls = putAll(store.db, 'ab');
    refuse(await store.takeOne());
    await store.pass(FIRST_PAUSE_MS);
    calls.push(...putAll(store.db, 'c'));
    const requests = await store.take();
    assert.deepEqual(sizesOf(requests), ['alone', 'alone', 'alone']);
    for (const request of requests) request.apply();
    await store.pass(UNGROUPED_PERIOD_MS);
    assert.deepEqual(calls.map(({ value }) => value), [1, 1, 1]);
    putAll(store.db, 'de');
    assert.deepEqual(sizesOf(await store.take()), [2]);
  });
}

test('a call outlasts an outage that a gateway overestimates', async (context) => {
  const store = busyStore(context);
  const calls = putAll(store.db, 'ab');
  (await store.takeOne()).reply('<html>', 503, { 'retry-after': '3600' });
  await store.pass(100);
  (await store.takeOne()).answerAll();
  await settle();
  assert.deepEqual(calls.map(({ value }) => value), [1, 1]);
});

const GATEWAY_REFUSALS = {
  '429': ['Too Many Requests', 429],
  '429 with a code of its own': [{ code: 'throttled', detail: '' }, 429],
  '503': ['<html>', 503],
};
for (const [name, [body, status]] of Object.entries(GATEWAY_REFUSALS)) {
  test(`after a gateway's ${name}, a group waits for Retry-After, and stays a group`, async (context) => {
    const store = busyStore(context);
    await inviteIds(store);
    const calls = putAll(store.db, 'ab');
    const first = await store.takeOne();
    first.reply(body, status, { 'retry-after': '2' });
    await store.pass(1950);
    assert.deepEqual(await store.take(), []);
    await store.pass(1100);
    const second = await store.takeOne();
    assert.deepEqual(second.ops, [retryOf(first, 0), retryOf(first, 1)]);
    second.answerAll();
    await settle();
    assert.deepEqual(calls.map(({ value }) => value), [1, 1]);
  });
}

/** Whether the next group of writes has an ID. Its reply asks for none. */
async function hasId(store) {
  putAll(store.db, 'x');
  const group = await store.takeOne();
  group.answerAll();
  await settle();
  assert.equal('idempotency_key' in group.ops[0], group.groupId === null);
  return group.groupId !== null;
}

test('a group has an ID only if the last reply has asked for one', async (context) => {
  const store = busyStore(context);
  assert.equal(await hasId(store), false);
  await inviteIds(store);
  assert.equal(await hasId(store), true);
  assert.equal(await hasId(store), false);
});

test('a group without a successful reply ends the IDs', async (context) => {
  const store = busyStore(context);
  await inviteIds(store);
  putAll(store.db, 'a');
  (await store.takeOne()).refuse('no_leader');
  await settle();
  assert.equal(await hasId(store), false);
});

test('a refusal never changes the identity of a write', async (context) => {
  const store = busyStore(context);
  await inviteIds(store);
  const [call] = putAll(store.db, 'a');
  const first = await store.takeOne();
  let request = first;
  for (let refusals = 0; refusals < 3; refusals++) {
    request.refuse('unknown_parameter');
    await store.pass(FIRST_PAUSE_MS);
    request = await store.takeOne();
    assert.equal(request.url.search, `?first_attempt=${first.groupId}-0`);
  }
  request.apply();
  await settle();
  assert.equal(call.value, 1);
});

/** Refuses the retry of a write as version 0.1.5 does: first its group, and then its own request. */
async function refuseFirstAttempt(store, first) {
  await store.pass(FIRST_PAUSE_MS);
  const group = await store.takeOne();
  assert.deepEqual(group.ops, [retryOf(first, 0)]);
  group.refuse('invalid_argument');
  const alone = await store.takeOne();
  assert.equal(alone.url.search, `?first_attempt=${first.groupId}-0`);
  alone.refuse('unknown_parameter');
}

test('a write in doubt leaves an old node for another', async (context) => {
  const store = busyStore(context, {}, TWO_ADDRESSES);
  await inviteIds(store);
  const [call] = putAll(store.db, 'a');
  const first = await store.takeOne();
  first.end();
  await refuseFirstAttempt(store, first);
  await store.pass(FIRST_PAUSE_MS);
  const last = await store.takeOne();
  assert.deepEqual([last.url.hostname, last.url.search], ['first', `?first_attempt=${first.groupId}-0`]);
  last.apply();
  await settle();
  assert.equal(call.value, 1);
});

test('a write in doubt ends unknown if only old nodes answer until its timeout', async (context) => {
  const store = busyStore(context, { timeoutMs: 100 });
  await inviteIds(store);
  const [call] = putAll(store.db, 'a');
  const first = await store.takeOne();
  first.end();
  await refuseFirstAttempt(store, first);
  await settle();
  assert.ok(!call.hasEnded);
  while (!call.hasEnded) {
    await store.pass(FIRST_PAUSE_MS);
    for (const request of await store.take()) request.refuse('unknown_parameter');
  }
  assert.ok(call.error instanceof OutcomeUnknown);
});

test('a write stays in doubt when its next group is refused', async (context) => {
  const store = busyStore(context);
  const [call] = putAll(store.db, 'a');
  (await store.takeOne()).end();
  await store.pass(FIRST_PAUSE_MS);
  (await store.takeOne()).refuse('route_not_found');
  (await store.takeOne()).refuse('unsupported');
  await settle();
  assert.ok(call.error instanceof OutcomeUnknown);
});

test('an operation whose random key is refused goes without, and is not repeated', async (context) => {
  const store = busyStore(context);
  const random = track(store.db.delete('a'));
  const own = track(store.db.delete('b', { idempotencyKey: 'a&b' }));
  const first = await store.takeOne();
  assert.equal(first.ops[1].idempotency_key, 'a&b');
  first.answerAll(problem('unsupported'));
  const second = await store.takeOne();
  assert.deepEqual(second.ops, [{ op: 'delete', key: 'a' }]);
  assert.equal(second.groupId, null);
  second.end();
  await settle();
  assert.deepEqual([random.error.code, own.error.code], ['outcome_unknown', 'unsupported']);
});

test('writes without a key share no group with others, which may leave a silent node', async (context) => {
  const store = busyStore(context);
  putAll(store.db, 'a');
  (await store.takeOne()).answerAll(problem('unsupported'));
  (await store.takeOne()).answerAll();
  await settle();
  putAll(store.db, 'bc');
  track(store.db.put('d', '1', { idempotencyKey: 'own' }));
  assert.deepEqual((await store.take()).map(keysOf), ['bc', 'd']);
});

test('a write in doubt whose key grows too old in its queue is not sent', async (context) => {
  const store = busyStore(context, { timeoutMs: Infinity }, TWO_ADDRESSES);
  const [call] = putAll(store.db, 'a');
  (await store.takeOne()).end();
  // This runs after the retry was queued, and before it is sent.
  setImmediate(() => store.jump(120_000));
  assert.deepEqual(await store.take(), []);
  assert.ok(call.error instanceof OutcomeUnknown);
});

test('a cancelled call is not sent, or leaves its group undisturbed', async (context) => {
  const store = busyStore(context);
  const controllers = times(3, () => new AbortController());
  const [queued, sent, last] = controllers.map(({ signal }, index) => {
    return track(store.db.withSignal(signal).put(String(index), '1'));
  });
  const [other] = putAll(store.db, 'x');
  controllers[0].abort('stop');
  const group = await store.takeOne();
  assert.deepEqual([keysOf(group), queued.error], ['12x', 'stop']);
  controllers[1].abort('stop');
  group.line({ index: 0, version: 1 });
  group.line({ index: 2, version: 2 });
  await settle();
  assert.ok(sent.error instanceof OutcomeUnknown);
  assert.deepEqual([other.value, last.hasEnded, group.signal.aborted], [2, false, false]);
  controllers[2].abort('stop');
  await settle();
  assert.ok(last.error instanceof OutcomeUnknown);
  assert.deepEqual([group.signal.aborted, await store.take()], [true, []]);
});

test('a cancelled get in a group ends with the reason', async (context) => {
  const store = busyStore(context);
  const controller = new AbortController();
  const cancelled = track(store.db.withSignal(controller.signal).get('a'));
  const other = track(store.db.get('b'));
  const group = await store.takeOne();
  controller.abort('stop');
  group.answerAll({});
  await settle();
  assert.deepEqual([cancelled.error, other], ['stop', { hasEnded: true, value: undefined }]);
});

test('each call of a group has its own deadline', async (context) => {
  const store = new ScriptedStore(context, { timeoutMs: 1000, connections: 1 });
  store.onProbe = () => ({ 'kv-calls': '1,2,3' });
  track(store.db.count());
  putAll(store.db, 'x');
  const [, blocker] = await store.take();
  const [early] = putAll(store.db, 'a');
  await store.pass(400);
  const [late] = putAll(store.db, 'b');
  blocker.answerAll();
  const group = await store.takeOne();
  assert.deepEqual([keysOf(group), group.headers['kv-timeout'], group.headers['kv-max-wait']], ['ab', '1000', '500']);
  await store.pass(600);
  assert.ok(early.error instanceof OutcomeUnknown);
  assert.deepEqual([late.hasEnded, group.signal.aborted], [false, false]);
  await store.pass(400);
  assert.ok(late.error instanceof OutcomeUnknown);
  assert.ok(group.signal.aborted);
});

test('a call that expires in its queue is not sent', async (context) => {
  const store = new ScriptedStore(context, { timeoutMs: 1000, connections: 1 });
  store.onProbe = () => ({ 'kv-calls': '1,2' });
  track(store.db.count());
  putAll(store.db, 'x');
  const [, blocker] = await store.take();
  const [expired] = putAll(store.db, 'a');
  await store.pass(950);
  assert.equal(expired.error.code, 'unreachable');
  blocker.answerAll();
  assert.deepEqual(await store.take(), []);
});

test('a silent group is left, unless a probe lists it', async (context) => {
  const store = busyStore(context, {}, TWO_ADDRESSES);
  putAll(store.db, 'ab');
  await store.takeOne();
  store.onProbe = () => ({ 'kv-calls': '1,2,3,4,5' });
  await store.pass(5000);
  assert.deepEqual(await store.take(), []);
  store.onProbe = () => ({ 'kv-calls': '1,2,3,4' });
  await store.pass(3000);
  const retry = await store.takeOne();
  assert.deepEqual([retry.url.hostname, keysOf(retry)], ['second', 'ab']);
});

/** Takes renewing locks of 10 s, and returns their holders. */
async function takeLocks(store, keys) {
  const holders = [];
  for (const key of keys) {
    const lock = store.db.lock(key, { ttlMs: 10_000, renew: true });
    const put = await store.takeOne();
    holders.push(put.ops[0].value);
    put.reply({ versions: [1], waited_ms: 0 });
    await lock;
  }
  return holders;
}

test('renewals share groups, but not with other calls', async (context) => {
  const store = new ScriptedStore(context, { connections: 4 });
  const holders = await takeLocks(store, 'ab');
  store.occupy();
  await store.pass(3000);
  track(store.db.get('x'));
  await store.takeOne();
  await store.pass(400);
  const gets = await store.takeOne();
  assert.equal(keysOf(gets), 'ab');
  holders.forEach((value, index) => gets.line({ index, entry: { key: 'ab'[index], value, version: 7 } }));
  gets.end();
  const puts = await store.takeOne();
  assert.deepEqual([keysOf(puts), puts.ops[0].if_version, puts.headers['kv-max-wait']], ['ab', 7, '0']);
});

test('a renewal leaves a silent node after a twentieth of the TTL, whoever else answers', async (context) => {
  const store = new ScriptedStore(context);
  await takeLocks(store, 'a');
  store.onProbe = context.mock.fn(() => ({ 'kv-node': 'another' }));
  await store.pass(3350, 25);
  await store.takeOne();
  let retry;
  for (let attempt = 0; attempt < 6; attempt++) {
    // The pause after each is the shortest one.
    await store.pass(525, 25);
    retry = await store.takeOne();
  }
  // With two for each attempt, a round robin over three nodes would choose the same node for each retry.
  assert.equal(store.onProbe.mock.callCount(), 6);
  store.onProbe = () => ({ 'kv-calls': retry.headers['kv-call'].split('-')[1] });
  await store.pass(3000, 25);
  assert.deepEqual(await store.take(), []);
});

test('copies of a process have their own idempotency keys', async (context) => {
  // Each copy has the same state of the generator, and only the clocks differ.
  context.mock.method(crypto, 'getRandomValues', (array) => array);
  const store = new ScriptedStore(context);
  const prefixes = new Set();
  for (const key of 'ab') {
    store.jump(0.001);
    track(store.db.put(key, '1'));
    prefixes.add((await store.takeOne()).url.searchParams.get('idempotency_key').split('-')[0]);
  }
  assert.equal(prefixes.size, 2);
});
