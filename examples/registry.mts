// A service registry with an elected leader. Run `node registry.mts ADDRESSES SERVICE NAME`
// several times with different names. Each instance is a member while it holds the lock of its name. The one that also
// holds the election's lock publishes the roster, which all of them print.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { Client, FirnError, Json, type Lock } from 'firn-client';

const TTL_MS = 10_000;
const [addresses, service, name] = process.argv.slice(2);
assert(name, 'usage: registry HOST:PORT[,HOST:PORT...] SERVICE NAME');
const db = new Client(addresses);

async function hold(key: string, work: (lock: Lock) => Promise<void>): Promise<never> {
  for (;;) {
    try {
      const lock = await db.lock(key, { ttlMs: TTL_MS, waitMs: Infinity, renew: true });
      await work(lock).finally(() => lock.release());
    } catch (error) {
      if (!(error instanceof FirnError)) throw error;
      console.error(error.message);
      await sleep(1000);
    }
  }
}

async function lead(lock: Lock): Promise<void> {
  const prefix = `${service}/members/`;
  const members = await db.mirror({ prefix });
  let published: string[] | undefined;
  try {
    while (lock.isHeld) {
      const names = members.entries().map((entry) => entry.keyText().slice(prefix.length));
      if (members.isCurrent && !isDeepStrictEqual(names, published)) {
        await db.transact(async (tx) => {
          await lock.check(tx); // A deposed leader writes nothing, even if it has not noticed.
          tx.put(`${service}/roster`, new Json({ leader: name, term: lock.token, members: names }));
        });
        published = names;
      }
      await members.changed(1000);
    }
  } finally {
    members.close();
  }
}

void hold(`${service}/members/${name}`, (lock) => lock.lost);
void hold(`${service}/election`, lead);
const copy = await db.mirror({ prefix: `${service}/roster` });
do {
  const roster = copy.get(`${service}/roster`);
  if (roster) console.log(copy.isCurrent ? 'current' : 'outdated', roster.text());
} while (await copy.changed());
