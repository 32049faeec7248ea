// The installed npm package under OpenTelemetry, which wraps `request` of node:http and node:https, and rewrites its
// options. The spans stay in memory. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import { beforeEach, test } from 'node:test';
import { registerProvider } from './provider.mjs';

const require = createRequire(`${process.cwd()}/`);
const { trace } = require('@opentelemetry/api');
const { HttpInstrumentation } = require('@opentelemetry/instrumentation-http');

const spans = registerProvider();
new HttpInstrumentation({ disableIncomingRequestInstrumentation: true }).enable();
// The instrumentation wraps a module when that is first required.
require('node:http');
require('node:https');

const { Batch, Client } = await import(require.resolve('firn-client'));
const { SERVER, SECURE, PASSWORD } = process.env;
const db = new Client(SERVER);
/** A value of this length travels as bytes, so its condition is a header. */
const LARGE_BYTES = 5000;
const STATUS_UNSET = 0;

/** Does what an instrumentation of `fetch` does. */
function tracedFetch(url, init) {
  trace.getTracer('fetch').startSpan('GET', { attributes: { 'url.full': url } }).end();
  return fetch(url, init);
}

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

for (const [name, settings] of Object.entries({ 'node:http': {}, fetch: { fetch: tracedFetch } })) {
  test(`with ${name}, no span has a key, and a miss is no failure`, async () => {
    const client = new Client(SERVER, settings);
    spans.reset();
    await client.put('secret', 'x'.repeat(LARGE_BYTES));
    await client.get('secret/missing');
    await client.readRange({ prefix: 'secret' });
    (await client.watch({ prefix: 'secret' })).close();
    const finished = spans.getFinishedSpans();
    const names = ['put default', 'get default', 'read_range default', 'watch default'];
    assert.deepEqual(finished.map((span) => [span.name, span.status.code]), names.map((each) => [each, STATUS_UNSET]));
    assert.doesNotMatch(JSON.stringify(finished.map(({ attributes }) => attributes)), /secret/);
  });
}
