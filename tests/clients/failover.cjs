// The ioredis client of failover.py: failover.cjs PORT KIND. Writes until its input ends, and prints how often.
const assert = require('node:assert/strict');
const { setTimeout: sleep } = require('node:timers/promises');
const { Redis } = require('ioredis');

const PAUSE_MS = 20;

async function main(port, kind) {
  const client = new Redis(Number(port), '127.0.0.1');
  const name = `ioredis:${kind}`;
  client.on('reconnecting', () => assert.fail(`${name} has lost its connection`));
  process.stdin.resume();
  let count = 0;
  while (!process.stdin.readableEnded) {
    count += 1;
    if (kind === 'set') {
      assert.equal(await client.set(`${name}:${count}`, count), 'OK');
    } else if (kind === 'incr') {
      assert.equal(await client.incr(name), count);
    } else {
      const replies = await client.multi().set(`${name}:${count}`, count).incr(name).exec();
      assert.deepEqual(replies, [[null, 'OK'], [null, count]]);
    }
    await sleep(PAUSE_MS);
  }
  client.disconnect();
  console.log(String(count));
}

main(...process.argv.slice(2));
