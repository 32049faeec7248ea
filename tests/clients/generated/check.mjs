// Uses the types that openapi-typescript has generated. run.sh checks them, and passes the URL of a server.

import assert from 'node:assert/strict';
import createClient from 'openapi-fetch';

/** @type {import('openapi-fetch').Client<import('./generated.js').paths>} */
const client = createClient({ baseUrl: process.argv[2] });
const path = { key: 'ts/a key?' };

// A value is the raw body, which this library would otherwise encode and parse as JSON.
const put = await client.PUT('/v1/keys/{key}', {
  params: { path },
  headers: { 'Content-Type': 'application/octet-stream' },
  body: 'hello',
  bodySerializer: (body) => body,
});
const got = await client.GET('/v1/keys/{key}', { params: { path }, parseAs: 'text' });
const etag = got.response.headers.get('ETag');
assert.equal(got.data, 'hello');
assert.ok(etag && etag === put.response.headers.get('ETag'));
const refused = await client.DELETE('/v1/keys/{key}', { params: { path, header: { 'If-Match': '"999"' } } });
assert.equal(refused.error?.code, 'condition_failed');
const deleted = await client.DELETE('/v1/keys/{key}', { params: { path, header: { 'If-Match': etag } } });
assert.equal(deleted.response.status, 204);

const written = await client.POST('/v1/batch', {
  body: { ops: [{ op: 'put', key: 'ts/a', value: '1', if_absent: true }, { op: 'put', key: 'ts/b', value: '2' }] },
});
assert.equal(written.data?.versions.length, 2);
const query = { start: 'ts/a', end: 'ts/b', include_end: true, reverse: true };
const page = await client.GET('/v1/range', { params: { query } });
assert.deepEqual(page.data?.entries.map((entry) => entry.value), ['2', '1']);
