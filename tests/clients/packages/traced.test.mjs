// The installed npm package under OpenTelemetry, which wraps `request` of node:http and node:https, and rewrites its
// options. The spans stay in memory. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createRequire } from 'node:module';
import { beforeEach, test } from 'node:test';
import { registerProvider } from './provider.mjs';

const require = createRequire(`${process.cwd()}/`);
const { HttpInstrumentation } = require('@opentelemetry/instrumentation-http');

const spans = registerProvider();
new HttpInstrumentation({ disableIncomingRequestInstrumentation: true }).enable();
// The instrumentation wraps a module when that is first required.
const { createServer } = require('node:http');
require('node:https');

const { Batch, Client } = await import(require.resolve('firn-client'));
const { SERVER, SECURE, PASSWORD } = process.env;
const db = new Client(SERVER);
/** A value of this length travels as bytes, so its condition is a header. */
const LARGE_BYTES = 5000;

beforeEach(() => db.deleteRange({ all: true }));

test('a large put keeps its condition', async () => {
  const outdated = await db.put('a', 'first');
  await db.put('a', 'second');
  for (const condition of [{ ifAbsent: true }, { ifVersion: outdated }]) {
    await assert.rejects(db.put('a', 'x'.repeat(LARGE_BYTES), condition), { code: 'condition_failed' });
  }
});

test('a range keeps its cursor', async () => {
  await db.batch(new Batch().put('a', '').put('b', '').put('c', ''));
  const { entries } = await db.readRange({ page: 1, limit: 5 });
  assert.equal(entries.map((entry) => entry.keyText()).join(''), 'abc');
});

test('calls and watches keep their credentials over TLS', async (context) => {
  const client = new Client(SECURE, { password: PASSWORD });
  const watch = await client.watch();
  context.after(() => watch.close());
  assert.equal(await client.put('a', '1'), (await watch.next()).value.version);
});

test('a span names the server, which gets the trace', async (context) => {
  let traceparent;
  const server = createServer((request, response) => {
    if (request.url !== '/livez') traceparent = request.headers.traceparent;
    response.end('{"count":1}');
  });
  context.after(() => server.close().closeAllConnections());
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const { address, port } = server.address();
  await new Client(`${address}:${port}`).count();
  const { attributes } = spans.getFinishedSpans().find((span) => traceparent.includes(span.spanContext().spanId));
  assert.deepEqual([attributes['server.address'], attributes['server.port']], [address, port]);
});
