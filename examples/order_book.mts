// An order book with a secondary index by tuples. Run `node order_book.mts HOST:PORT[,...]`.
//
//     ['order', id]                     the order, as a document
//     ['book', symbol, side, rank, id]  empty: the index, with the best price first, and then the oldest order
//
// Prices are in cents. The rank is the price of a sell, and minus the price of a buy. An order and its entry in the
// index are always written together.

import assert from 'node:assert/strict';
import { Batch, Client, Json, type Tuple } from 'firn-client';

export type Side = 'buy' | 'sell';
export type Order = { id: number; symbol: string; side: Side; price: number; quantity: number };
type IndexKey = ['book', symbol: string, side: Side, rank: number, id: number];

function indexKey({ id, symbol, side, price }: Order): IndexKey {
  const rank = side === 'buy' ? -price : price;
  return ['book', symbol, side, rank, id];
}

function orderKey(id: number): Tuple {
  return ['order', id];
}

export async function place(db: Client, symbol: string, side: Side, price: number, quantity: number): Promise<Order> {
  const order = { id: await db.increment(['last order']), symbol, side, price, quantity };
  await db.batch(new Batch().put(orderKey(order.id), new Json(order)).put(indexKey(order), ''));
  return order;
}

/** Returns whether the order was in the book. */
export function cancel(db: Client, id: number): Promise<boolean> {
  return db.transact(async (tx) => {
    const entry = await tx.get(orderKey(id));
    if (!entry) return false;
    tx.delete(entry.key);
    tx.delete(indexKey(entry.json<Order>()));
    return true;
  });
}

/** The orders that would trade first. The transaction keeps the index and the orders consistent. */
export function best(db: Client, symbol: string, side: Side, limit: number): Promise<Order[]> {
  return db.transact(async (tx) => {
    const index = await tx.range({ prefix: ['book', symbol, side], limit });
    const ids = index.map((entry) => entry.keyTuple<IndexKey>()).map(([, , , , id]) => id);
    const entries = await Promise.all(ids.map((id) => tx.get(orderKey(id))));
    return entries.flatMap((entry) => entry?.json<Order>() ?? []);
  });
}

async function main(addresses: string | undefined): Promise<void> {
  assert(addresses, 'usage: order_book HOST:PORT[,HOST:PORT...]');
  const db = new Client(addresses);
  for (const price of [1000, 950, 990]) await place(db, 'FIRN', 'sell', price, 5);
  for (const { id, quantity, price } of await best(db, 'FIRN', 'sell', 3)) {
    console.log(`order ${id}: ${quantity} at ${price}`);
  }
}

if (import.meta.main) await main(process.argv[2]);
