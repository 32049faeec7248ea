// A ledger that stays exact while nodes fail. Run `node ledger.mts HOST:PORT[,...] ROUNDS`.
// Each round makes concurrent transfers, reads all accounts in pages meanwhile, and then updates a cache from a watch.

import assert from 'node:assert/strict';
import { randomInt } from 'node:crypto';
import { Batch, Client, Json, type Snapshot } from 'firn-client';

type Account = { balance: number; bookings: number };

const PREFIX = 'ledger/typescript/';
const ACCOUNTS = 20;
const TRANSFERS = 4;

const keyOf = (number: number) => PREFIX + String(number % ACCOUNTS).padStart(2, '0');
const accountsOf = ({ entries }: Snapshot) => new Map(entries.map((entry) => [entry.keyText(), entry.json<Account>()]));
const sum = (accounts: Map<string, Account>, field: keyof Account) =>
  [...accounts.values()].reduce((total, account) => total + account[field], 0);

function transfer(db: Client, payer: string, payee: string, amount: number): Promise<void> {
  return db.transact(async (tx) => {
    for (const [key, change] of [[payer, -amount], [payee, amount]] as const) {
      const account = (await tx.get(key))?.json<Account>();
      assert(account, `no account ${key}`);
      tx.put(key, new Json({ balance: account.balance + change, bookings: account.bookings + 1 }));
    }
  });
}

const [addresses, rounds] = process.argv.slice(2);
assert(rounds, 'usage: ledger HOST:PORT[,HOST:PORT...] ROUNDS');
const db = new Client(addresses);
const opening = new Batch();
for (let number = 0; number < ACCOUNTS; number++) opening.put(keyOf(number), new Json({ balance: 100, bookings: 0 }));
await db.batch(opening);

const snapshot = await db.readRange({ prefix: PREFIX });
const cache = accountsOf(snapshot);
const changes = await db.watchAfter(snapshot);
for (let done = 1; done <= Number(rounds); done++) {
  const transfers = Array.from({ length: TRANSFERS }, () => {
    const payer = randomInt(ACCOUNTS);
    return transfer(db, keyOf(payer), keyOf(payer + randomInt(1, ACCOUNTS)), randomInt(1, 10));
  });
  const [audit] = await Promise.all([db.readRange({ prefix: PREFIX, page: 3 }), ...transfers]);
  const paged = sum(accountsOf(audit), 'balance');

  for (let count = 0; count < 2 * TRANSFERS; count++) {
    const { value: change } = await changes.next();
    if (change) cache.set(change.keyText(), change.json<Account>());
  }
  assert.deepEqual(cache, accountsOf(await db.readRange({ prefix: PREFIX })), 'the cache is stale');
  const applied = sum(cache, 'bookings') / 2;
  console.log(`transfers=${done * TRANSFERS} applied=${applied} paged=${paged} cached=${sum(cache, 'balance')}`);
}
changes.close();
