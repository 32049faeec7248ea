// The Node.js part of cpu.py: `node cpu.mjs HTTP RESP VALUE CALLS ROUNDS` prints the µs of a get in each round.

import assert from 'node:assert/strict';
import { Client } from 'firn-client';
import { Redis } from 'ioredis';

const [http, resp, value, calls, rounds] = process.argv.slice(2);
const db = new Client(http);
const redis = new Redis(`redis://${resp}`);

async function measure(get: () => Promise<unknown>): Promise<number> {
  const before = process.cpuUsage();
  for (let call = 0; call < Number(calls); call++) assert.equal(await get(), value);
  const { user, system } = process.cpuUsage(before);
  return (user + system) / Number(calls);
}

const results: number[][] = [];
for (let round = 0; round < Number(rounds); round++) {
  results.push([await measure(async () => (await db.get('key'))?.text()), await measure(() => redis.get('key'))]);
}
console.log(JSON.stringify(results));
redis.disconnect();
