// Tests of spans, logs and the name in requests. The spans stay in memory. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { subscribe, unsubscribe } from 'node:diagnostics_channel';
import { readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { text } from 'node:stream/consumers';
import { beforeEach, test } from 'node:test';
import { registerProvider } from './provider.mjs';
import { importInstalled, ScriptedStore, scriptProxy, startProgram, times, track, until } from './support.mjs';

const require = createRequire(`${process.cwd()}/`);
const { SpanKind, SpanStatusCode, trace } = require('@opentelemetry/api');
const { HttpInstrumentation } = require('@opentelemetry/instrumentation-http');

const { Batch, Client } = await importInstalled();
const { version } = JSON.parse(readFileSync('node_modules/firn-client/package.json'));
const { SERVER, PROXY, DEAD } = process.env;
const SECRET = 'secret';
const ttlMs = 600_000;

// The client is older than the provider.
const db = new Client(SERVER);
await db.count();
const exporter = registerProvider();
new HttpInstrumentation().enable();
// The instrumentation wraps a module when that is first required.
require('node:http');

const isOwn = (span) => span.instrumentationScope.name === 'firn-client';
const ownSpans = () => exporter.getFinishedSpans().filter(isOwn);
const operationOf = (span) => span.attributes['db.operation.name'];
const isChild = (span, parent) => span.parentSpanContext?.spanId === parent.spanContext().spanId;
const portOf = (address) => Number(address.split(':')[1]);

function collect(context, channel) {
  const events = [];
  const add = (event) => events.push(event);
  subscribe(channel, add);
  context.after(() => unsubscribe(channel, add));
  return events;
}

beforeEach(async () => {
  await db.deleteRange({ all: true });
  exporter.reset();
});

test('a call is a span by the conventions for databases', async () => {
  await db.createNamespace('shop');
  await db.namespace('shop').batch(new Batch().put(SECRET, SECRET).delete(SECRET));
  const [, span] = ownSpans();
  assert.deepEqual([span.name, span.kind, span.status.code], ['batch shop', SpanKind.CLIENT, SpanStatusCode.UNSET]);
  assert.equal(span.instrumentationScope.version, version);
  assert.deepEqual(span.attributes, {
    'db.system.name': 'firndb',
    'db.operation.name': 'batch',
    'db.namespace': 'shop',
    'db.operation.batch.size': 2,
    'server.address': '127.0.0.1',
    'server.port': portOf(SERVER),
  });
});

test('each call has one span, without its key or its value', async () => {
  const bounds = { prefix: SECRET };
  await db.put(SECRET, SECRET);
  await db.get(SECRET);
  await db.multiGet([SECRET]);
  await db.increment(`${SECRET}2`);
  for await (const entry of db.range({ ...bounds, page: 1 })) assert.ok(entry.version);
  (await db.watchAfter(await db.readRange(bounds))).close();
  (await db.watch(bounds)).close();
  (await db.mirror(bounds)).close();
  await db.count(bounds);
  await db.page(undefined, bounds);
  await db.delete(SECRET);
  const lock = await db.lock(SECRET, { ttlMs, waitMs: ttlMs });
  await lock.extend(ttlMs);
  await lock.release();
  const writer = db.bulkWriter();
  await writer.put(SECRET, SECRET);
  await writer.close();
  await db.deleteRange(bounds);
  const expected = `put get multi_get increment range read_range watch watch mirror count page delete
    lock extend_lock release_lock batch delete_range`;
  assert.deepEqual(ownSpans().map(operationOf), expected.split(/\s+/));
  for (const { name, attributes, events, status } of ownSpans()) {
    assert.doesNotMatch(JSON.stringify([name, attributes, events, status]), /secret|batch.size|error/);
  }
});

test('a failure has its code, and not its message', async () => {
  await assert.rejects(db.put(SECRET, '', { ifExists: true }), /secret/);
  await assert.rejects(db.transact(() => Promise.reject(new RangeError(SECRET))));
  await assert.rejects(new Client(DEAD, { timeoutMs: 50 }).range().next());
  const failures = ownSpans().map(({ attributes, status, events }) => {
    assert.deepEqual([status, events], [{ code: SpanStatusCode.ERROR }, []]);
    return [attributes['error.type'], attributes['db.response.status_code']];
  });
  const expected = [['condition_failed', 'condition_failed'], ['RangeError', undefined], ['unreachable', undefined]];
  assert.deepEqual(failures, expected);
});

test('a call in a group has its own span, under that of its caller', async () => {
  const tracer = trace.getTracer('test');
  const callers = await Promise.all(times(50, (index) => tracer.startActiveSpan('caller', async (span) => {
    await db.put(`key${index}`, '');
    span.end();
    return span;
  })));
  assert.ok(exporter.getFinishedSpans().filter((span) => span.name === 'POST').length < callers.length);
  for (const caller of callers) assert.equal(ownSpans().filter((span) => isChild(span, caller)).length, 1);
});

test('the calls of a transaction are its children', async () => {
  await db.transact(async (tx) => {
    await tx.get('a');
    await tx.range();
    tx.put('a', '1');
  });
  const transact = ownSpans().at(-1);
  assert.equal(transact.name, 'transact default');
  assert.deepEqual(ownSpans().filter((span) => isChild(span, transact)).map(operationOf), ['get', 'range', 'commit']);
});

test('the span of a range ends with its loop, whose body is not its child', async () => {
  await db.batch(new Batch().put('a', '').put('b', ''));
  for await (const entry of db.range({ page: 1 })) {
    await db.get(entry.key);
    break;
  }
  const [, get, range] = ownSpans();
  assert.deepEqual([get.name, range.name, isChild(get, range)], ['get default', 'range default', false]);
});

test('waiting for a lock and renewing it add no spans, also of HTTP', async (context) => {
  const fetched = (key) => fetch(`http://${SERVER}/v1/keys/${key}`);
  const held = await db.lock('lock', { ttlMs });
  await scriptProxy();
  const waiting = new Client(PROXY).lock('lock', { ttlMs, waitMs: ttlMs, renew: true });
  let requests = 0;
  await until('a request that waits', async () => {
    requests += (await scriptProxy()).length;
    return requests > 1;
  });
  await held.release();
  const lock = await waiting;
  const renewalDueAt = Date.now() + ttlMs / 2;
  context.mock.method(Date, 'now', () => renewalDueAt);
  await until('a renewal', async () => (await fetched('lock')).headers.get('etag') !== `"${lock.token}"`);
  await lock.release();
  const span = ownSpans().findLast((each) => operationOf(each) === 'lock');
  const { traceId } = span.spanContext();
  const spans = exporter.getFinishedSpans().filter((each) => each.spanContext().traceId === traceId);
  assert.deepEqual(spans.map(({ name }) => name), ['lock default']);
});

test('a failover is published, and the span names the node that answered', async (context) => {
  const retries = collect(context, 'firn:retry');
  const failovers = collect(context, 'firn:failover');
  await new Client([DEAD, SERVER]).put(SECRET, SECRET);
  const from = `http://${DEAD}`;
  const to = `http://${SERVER}`;
  assert.deepEqual(retries, [{ address: from, code: 'unreachable', nextAddress: to, pauseMs: retries[0].pauseMs }]);
  assert.deepEqual(failovers, [{ from, to }]);
  assert.deepEqual(ownSpans().map(({ attributes }) => attributes['server.port']), [portOf(SERVER)]);
});

test('NODE_DEBUG=firn logs retries and failovers, and otherwise nothing is printed', async (context) => {
  const source = `
    import { Client } from 'firn-client';
    await new Client('${DEAD},${SERVER}').put('${SECRET}', '${SECRET}');
  `;
  const logOf = (NODE_DEBUG) => {
    return text(startProgram(context, source, { env: { ...process.env, NODE_DEBUG }, stdio: 'pipe' }).stderr);
  };
  assert.equal(await logOf(''), '');
  const log = await logOf('firn');
  assert.match(log, /^FIRN \d+: unreachable at \S+: retrying at \S+ in \d+ ms$/m);
  assert.match(log, /^FIRN \d+: failing over from \S+ to \S+$/m);
  assert.doesNotMatch(log, /secret/);
});

test('requests name the version of the package', async (context) => {
  const store = new ScriptedStore(context);
  times(10, () => track(store.db.get('a')));
  track(store.db.watch());
  const requests = await store.take();
  assert.ok(requests.some(({ isGroup }) => isGroup));
  for (const { headers } of requests) assert.equal(headers['user-agent'], `firn-client-typescript/${version}`);
});
