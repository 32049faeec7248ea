// Run `node --test order_book.test.mts`.
// All tests share a private server, and each has an empty namespace.

import assert from 'node:assert/strict';
import { after, test } from 'node:test';
import { TestServer } from 'firn-client/testing';
import { best, cancel, place } from './order_book.mts';

const server = await TestServer.start();
after(() => server.close());

test('the lowest sell comes first', async () => {
  await using db = await server.namespace();
  for (const price of [1000, 950, 990]) await place(db, 'FIRN', 'sell', price, 5);
  assert.deepEqual((await best(db, 'FIRN', 'sell', 2)).map(({ price }) => price), [950, 990]);
});

test('the highest buy comes first, and then the oldest', async () => {
  await using db = await server.namespace();
  for (const price of [...Array(10).fill(900), 1000]) await place(db, 'FIRN', 'buy', price, 1);
  assert.deepEqual((await best(db, 'FIRN', 'buy', 20)).map(({ id }) => id), [11, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
});

test('each symbol and side has its own book', async () => {
  await using db = await server.namespace();
  const order = await place(db, 'FIRN', 'buy', 900, 1);
  await place(db, 'FIRN', 'sell', 1000, 1);
  await place(db, 'FIRNX', 'buy', 950, 1);
  assert.deepEqual(await best(db, 'FIRN', 'buy', 20), [order]);
});

test('a cancelled order leaves the index', async () => {
  await using db = await server.namespace();
  const { id } = await place(db, 'FIRN', 'sell', 1000, 5);
  assert.deepEqual([await cancel(db, id), await cancel(db, id)], [true, false]);
  assert.equal(await db.count({ prefix: ['book'] }), 0);
});
