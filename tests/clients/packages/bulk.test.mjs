// Tests of the bulk writer, on a scripted store and on a server. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { text as readText } from 'node:stream/consumers';
import { test } from 'node:test';
import { isDeepStrictEqual } from 'node:util';

import { importInstalled, ScriptedStore, settle, startProgram, times, track } from './support.mjs';

const { BulkWriteFailed, Client, Json, OutcomeUnknown } = await importInstalled();
const { SERVER, PROXY } = process.env;
const BATCH_OPS = 1000;
const LARGE_BYTES = 100_000;

const text = (bytes) => new TextDecoder().decode(bytes);
const describe = ({ key, op, error }) => `${op} ${text(key)} ${error.code}`;

async function emptyNamespace(name, address = SERVER) {
  await new Client(SERVER).createNamespace(name);
  return new Client(address).namespace(name);
}

test('writes are applied in order for each key', async () => {
  const db = await emptyNamespace('order');
  const writer = db.bulkWriter();
  const expected = new Map();
  for (let number = 0; number < 12_000; number++) {
    const key = `\u00e4${(number * number) % 1499}`;
    // Both forms are the same key.
    const given = number % 2 === 0 ? key : new TextEncoder().encode(key);
    if (number % 7 === 0) {
      await writer.delete(given);
      expected.delete(key);
    } else {
      const value = String(number).padEnd(number % 500 === 1 ? LARGE_BYTES : 0);
      await writer.put(given, value);
      expected.set(key, value);
    }
  }
  await writer.close();
  const { entries } = await db.readRange();
  assert.deepEqual(new Map(entries.map((entry) => [entry.keyText(), entry.text()])), expected);
});

test('TTLs, documents and reused buffers', async () => {
  const db = await emptyNamespace('values');
  const writer = db.bulkWriter();
  for (const length of [1, LARGE_BYTES]) {
    const buffer = new Uint8Array(length).fill(255);
    const accepted = writer.put('bytes', buffer, { ttlMs: 600_000 });
    buffer.fill(0);
    await accepted;
    await writer.put('document', new Json(['x'.repeat(length)]));
    await writer.flush();
    const [bytes, document] = await db.multiGet(['bytes', 'document']);
    assert.deepEqual([bytes.value, bytes.expiresAtMs > 0], [new Uint8Array(length).fill(255), true]);
    assert.deepEqual([document.type, document.json()], ['json', ['x'.repeat(length)]]);
  }
});

test('a bad write fails only itself', async () => {
  const db = await emptyNamespace('bad');
  const failures = [];
  const writer = db.bulkWriter({ onFailure: (failure) => failures.push(describe(failure)) });
  for (let number = 0; number < 300; number++) await writer.put(`k${number % 100}`, String(number));
  await writer.put('k0', 'bad', { ttlMs: -1 });
  await writer.delete('k1');
  await writer.put('large', 'x'.repeat(LARGE_BYTES), { ttlMs: -1 });
  await writer.close();
  assert.deepEqual(failures.sort(), ['put k0 invalid_argument', 'put large invalid_argument']);
  const { entries } = await db.readRange();
  const isLast = (entry) => entry.json() === Number(entry.keyText().slice(1)) + 200;
  assert.deepEqual([entries.length, entries.every(isLast)], [99, true]);
});

test('a batch whose reply is lost is applied once', async () => {
  const db = await emptyNamespace('lost', PROXY);
  const watch = await new Client(SERVER).namespace('lost').watch();
  await fetch(`http://${PROXY}/script`, { method: 'POST', body: 'lose,lose' });
  const writer = db.bulkWriter();
  await writer.put('a', '1');
  await writer.close();
  await db.put('end', '1');
  const events = [await watch.next(), await watch.next()];
  watch.close();
  assert.deepEqual(events.map(({ value }) => value.keyText()), ['a', 'end']);
});

test('without a callback, the next call throws the failures, once', async () => {
  const writer = (await emptyNamespace('thrown')).bulkWriter();
  await writer.put('a', '1', { ttlMs: -1 });
  await writer.put('b', '1', { ttlMs: -1 });
  const error = await writer.flush().catch((thrown) => thrown);
  assert.ok(error instanceof BulkWriteFailed);
  assert.match(error.message, /2 of the writes failed, first the put of "a"/);
  assert.deepEqual(error.failures.map(describe), ['put a invalid_argument', 'put b invalid_argument']);
  await writer.close();
  await assert.rejects(writer.put('a', '1'), /closed/);
  await assert.rejects(writer.delete('a'), /closed/);
});

test('a callback that throws loses no failure', async () => {
  const writer = (await emptyNamespace('callback')).bulkWriter({ onFailure: () => assert.fail('broken') });
  await writer.put('a', '1', { ttlMs: -1 });
  const { failures } = await writer.close().catch((thrown) => thrown);
  assert.deepEqual(failures[0].error.errors.map(({ code }) => code), ['invalid_argument', 'ERR_ASSERTION']);
});

test('an invalid argument is refused at once', async (context) => {
  const store = new ScriptedStore(context);
  assert.throws(() => store.db.bulkWriter({ onError: assert.fail }), TypeError);
  assert.throws(() => store.db.bulkWriter({ onFailure: true }), TypeError);
  const writer = store.db.bulkWriter();
  await assert.rejects(writer.put('a', '1', { ifAbsent: true }), TypeError);
  for (const value of [undefined, 7, Array(LARGE_BYTES)]) await assert.rejects(writer.put('a', value), TypeError);
  await assert.rejects(writer.delete(7), TypeError);
  await writer.close();
  assert.deepEqual(await store.take(), []);
});

test('the producer waits while four batches are in flight', async (context) => {
  const store = new ScriptedStore(context);
  const writer = store.db.bulkWriter();
  let accepted = 0;
  async function produce() {
    for (; accepted < 10 * BATCH_OPS; accepted++) await writer.put(`k${accepted}`, '1');
  }
  track(produce());
  await settle();
  const batches = await store.take();
  assert.deepEqual([batches.map(({ ops }) => ops.length), accepted], [Array(4).fill(BATCH_OPS), 5 * BATCH_OPS - 1]);
  batches[2].apply();
  await store.takeOne();
  assert.equal(accepted, 6 * BATCH_OPS - 1);
});

test('a batch has about 512 KiB, and a large value travels as bytes', async (context) => {
  const store = new ScriptedStore(context);
  const writer = store.db.bulkWriter();
  await writer.put('large', new Uint8Array(LARGE_BYTES));
  for (let number = 0; number < 50; number++) await writer.put(`k${number}`, 'x'.repeat(16 * 1024));
  const [large, batch, ...others] = await store.take();
  assert.deepEqual([large.method, large.body.length, batch.ops.length, others], ['PUT', LARGE_BYTES, 32, []]);
});

test('a batch waits for an earlier one with any of its keys', async (context) => {
  const store = new ScriptedStore(context);
  const writer = store.db.bulkWriter();
  const flushes = [];
  for (const key of ['\u00e4', 'b', new TextEncoder().encode('\u00e4')]) {
    await writer.put(key, '1');
    flushes.push(track(writer.flush()));
  }
  const [first, second, ...others] = await store.take();
  second.apply();
  first.refuse('shutting_down');
  await store.pass(10);
  const retry = await store.takeOne();
  assert.deepEqual([others, retry.url.href, flushes[1].hasEnded], [[], first.url.href, false]);
  retry.apply();
  await store.takeOne();
  assert.deepEqual(flushes.map(({ hasEnded }) => hasEnded), [true, true, false]);
});

test('a large value keeps its place among the writes of its key', async (context) => {
  const store = new ScriptedStore(context);
  const writer = store.db.bulkWriter();
  await writer.put('a', 'first');
  track(writer.put('a', new Uint8Array(LARGE_BYTES)));
  track(writer.delete('a'));
  track(writer.close());
  const first = await store.takeOne();
  first.apply();
  const second = await store.takeOne();
  second.reply('', 200, { 'kv-version': '2' });
  const third = await store.takeOne();
  assert.deepEqual([first.ops[0].value, second.method, third.ops[0].op], ['first', 'PUT', 'delete']);
});

test('an unknown outcome is reported for each write, and stops the next put', async (context) => {
  const store = new ScriptedStore(context);
  const writer = store.db.bulkWriter();
  await Promise.all(times(BATCH_OPS, (index) => writer.delete(`k${index}`)));
  (await store.takeOne()).refuse('outcome_unknown');
  await store.pass(10);
  (await store.takeOne()).refuse('permission_denied');
  assert.deepEqual(await store.take(), []);
  const { failures } = await writer.put('a', '1').catch((thrown) => thrown);
  const unknown = failures.filter(({ op, error }) => op === 'delete' && error instanceof OutcomeUnknown);
  assert.equal(unknown.length, BATCH_OPS);
  await writer.close();
  assert.deepEqual(await store.take(), []);
});

for (const [code, requests] of Object.entries({ overloaded: 1, unauthenticated: 1, key_locked: 2 })) {
  test(`after ${code}, the writes of one key give up together`, async (context) => {
    const store = new ScriptedStore(context);
    const writer = store.db.bulkWriter();
    for (const value of '123') await writer.put('a', value);
    const closing = track(writer.close());
    // A pause that would outlast the timeout ends a call.
    for (let count = 0; count < requests; count++) (await store.takeOne()).refuse(code, { retry_after_ms: 60_000 });
    assert.deepEqual(await store.take(), []);
    assert.deepEqual(closing.error.failures.map(describe), Array(3).fill(`put a ${code}`));
  });
}

test('a signal ends a writer, which reports what it had accepted', async (context) => {
  const store = new ScriptedStore(context);
  const controller = new AbortController();
  const errors = [];
  const writer = store.db.withSignal(controller.signal).bulkWriter({ onFailure: ({ error }) => errors.push(error) });
  await writer.put('sent', '1');
  track(writer.flush());
  await writer.put('unsent', '1');
  controller.abort('stop');
  await assert.rejects(writer.put('refused', '1'), (reason) => reason === 'stop');
  await writer.close();
  assert.deepEqual(errors.map((error) => error.code ?? error).sort(), ['outcome_unknown', 'stop']);
});

test('a batch that is not full is sent after a second', async (context) => {
  const store = new ScriptedStore(context);
  const writer = store.db.bulkWriter();
  for (const keys of ['ab', 'cd']) {
    for (const key of keys) {
      await writer.put(key, '1');
      await store.pass(500);
    }
    const batch = await store.takeOne();
    assert.equal(batch.ops.map(({ key }) => key).join(''), keys);
    batch.apply();
  }
  await writer.close();
});

/** Runs a program that does not close its writer, and returns what it has printed to stderr. */
async function runWithoutClose(context, namespace, source) {
  const start = `import { Client } from 'firn-client';
    const writer = new Client('${SERVER}').namespace('${namespace}').bulkWriter();`;
  const program = startProgram(context, start + source, { stdio: ['ignore', 'ignore', 'pipe'] });
  const [printed] = await Promise.all([readText(program.stderr), once(program, 'exit')]);
  return printed;
}

test('the writes are sent at exit', async (context) => {
  const db = await emptyNamespace('exit');
  const source = "for (let number = 0; number < 2500; number++) await writer.put(String(number), '');";
  assert.deepEqual([await runWithoutClose(context, 'exit', source), await db.count()], ['', 2500]);
});

test('writes that fail at exit, or that process.exit cuts off, are reported', async (context) => {
  for (const source of ["await writer.put('a', '');", "await writer.put('a', ''); process.exit();"]) {
    assert.match(await runWithoutClose(context, 'missing', source), /bulk writer was not closed, and 1 write/);
  }
});

test('close awaits the callback, and reports its rejection', async (context) => {
  const store = new ScriptedStore(context);
  const callback = Promise.withResolvers();
  const writer = store.db.bulkWriter({ onFailure: () => callback.promise });
  await writer.put('a', '1');
  const closing = track(writer.close());
  (await store.takeOne()).refuse('permission_denied');
  await settle();
  assert.equal(closing.hasEnded, false);
  callback.reject('broken');
  await settle();
  assert.equal(closing.error.failures[0].error.errors[1], 'broken');
});

test('a failure has what is needed to repeat its write', async () => {
  const failures = [];
  const writer = new Client(SERVER).namespace('missing').bulkWriter({ onFailure: (failure) => failures.push(failure) });
  const values = ['text', Uint8Array.of(255), new Json({ n: 1 }), new Uint8Array(LARGE_BYTES)];
  for (const value of values) await writer.put('a', value, { ttlMs: 600_000 });
  await writer.delete('a');
  await writer.close();
  const expected = [...values.map((value) => [value, 600_000]), [undefined, undefined]];
  // A diff of the large value would take gigabytes.
  assert.ok(isDeepStrictEqual(failures.map(({ value, ttlMs }) => [value, ttlMs]), expected));
});
