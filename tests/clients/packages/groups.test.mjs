// Tests that a call in a group means what it means alone, on a server. The setup is that of client.test.mjs.

import assert from 'node:assert/strict';
import { test } from 'node:test';

import { importInstalled, times } from './support.mjs';

const { Client, Json } = await importInstalled();
const { SERVER, PROXY, SECURE, PASSWORD, READER_TOKEN } = process.env;
const SEEDS = [1, 2, 3];
const ROUNDS = 15;
const TTL_MS = 600_000;
const NAMED_KEYS = ['', '..', 'a/../b', 'a +%&?#', '\u00e4\u2028\n', 'k'.repeat(1025), Uint8Array.of(0, 255)];
const KEYS = [...NAMED_KEYS, ...times(50, (index) => `k${index}`)];
/** The last of these holds a set at first, so that a get of it fails. */
const SET_KEY = KEYS.at(-1);

const hex = (bytes) => bytes && Buffer.from(bytes).toString('hex');

/** Returns a client, and a function that counts the groups that the server has accepted from it. */
function countingClient(address, settings = {}) {
  let groups = 0;
  async function countingFetch(url, init) {
    const response = await fetch(url, init);
    if (new URL(url).pathname === '/v1/group' && response.ok) groups++;
    return response;
  }
  return { db: new Client(address, { ...settings, fetch: countingFetch }), countGroups: () => groups };
}

async function script(body = '') {
  const response = await fetch(`http://${PROXY}/script`, { method: 'POST', body });
  return (await response.text()).split('\n').filter(Boolean);
}

/** Returns a function that picks an item of a list, with Park and Miller's generator. */
function seededPicker(seed) {
  let state = seed;
  return (items) => {
    state = (state * 48_271) % 2_147_483_647;
    return items[state % items.length];
  };
}

/** One of two namespaces that get the same calls. Their versions differ, so each is shown as the step that wrote it. */
class Side {
  #steps = new Map();
  #lastVersions = new Map();

  static async open(client, name) {
    await client.createNamespace(name);
    const body = JSON.stringify(['SADD', SET_KEY, '1']);
    assert.ok((await fetch(`http://${SERVER}/v1/ns/${name}/command`, { method: 'POST', body })).ok);
    const side = new Side();
    side.db = client.namespace(name);
    side.watch = await side.db.watch();
    return side;
  }

  async run({ step, op, key, value, ttlMs, condition }) {
    const options = {
      none: {},
      absent: { ifAbsent: true },
      exists: { ifExists: true },
      current: { ifVersion: this.#lastVersions.get(key) ?? 1 },
      outdated: { ifVersion: 2 ** 40 },
      contradictory: { ifAbsent: true, ifExists: true },
    }[condition];
    try {
      if (op === 'get') return this.show(await this.db.get(key));
      if (op === 'delete') return await this.db.delete(key, options);
      const version = await this.db.put(key, value, { ...options, ttlMs });
      assert.ok(!this.#steps.has(version));
      this.#steps.set(version, step);
      this.#lastVersions.set(key, version);
      return 'written';
    } catch (error) {
      if (!error.problem) throw error;
      const { index, status, version } = error.problem;
      return { name: error.name, code: error.code, key: hex(error.key), index, status, step: this.#steps.get(version) };
    }
  }

  show(entry) {
    if (!entry) return undefined;
    const { key, value, type, version, expiresAtMs, op } = entry;
    return { op, key: hex(key), value: hex(value), type, step: this.#steps.get(version), expires: expiresAtMs > 0 };
  }

  async contents() {
    return (await this.db.readRange()).entries.map((entry) => this.show(entry));
  }

  /** Only the events of one key have an order. */
  async eventsByKey() {
    await this.db.put('end', '');
    const events = {};
    for await (const event of this.watch) {
      if (hex(event.key) === hex('end')) return events;
      events[hex(event.key)] ??= [];
      events[hex(event.key)].push(this.show(event));
    }
  }
}

/** Calls that run together have no order, so each key gets one. */
function randomRound(pick, round) {
  const calls = KEYS.map((key, index) => {
    const step = `${round}.${index}`;
    const values = [step, '', `"\\\n\u{1f600}`, Uint8Array.of(round, 255), new Json({ step }), step.padEnd(20_000)];
    return {
      step,
      key,
      op: key === SET_KEY && round < 2 ? 'get' : pick(['get', 'get', 'put', 'put', 'put', 'delete']),
      value: pick(values),
      ttlMs: pick([undefined, undefined, undefined, TTL_MS, TTL_MS, 0, -1]),
      condition: pick(['none', 'none', 'none', 'absent', 'exists', 'current', 'outdated', 'contradictory']),
    };
  });
  const first = pick([...calls.keys()]);
  return [...calls.slice(first), ...calls.slice(0, first)];
}

for (const seed of SEEDS) {
  test(`random calls give the same results, contents and events together as alone: seed ${seed}`, async (context) => {
    const pick = seededPicker(seed);
    const { db, countGroups } = countingClient(SERVER);
    const alone = await Side.open(new Client(SERVER), `alone${seed}`);
    const together = await Side.open(db, `together${seed}`);
    context.after(() => [alone, together].forEach((side) => side.watch.close()));
    for (let round = 0; round < ROUNDS; round++) {
      const calls = randomRound(pick, round);
      const expected = [];
      for (const call of calls) expected.push(await alone.run(call));
      const groupsBefore = countGroups();
      assert.deepEqual(await Promise.all(calls.map((call) => together.run(call))), expected);
      assert.ok(countGroups() > groupsBefore, `round ${round} had no group`);
    }
    assert.deepEqual(await together.contents(), await alone.contents());
    assert.deepEqual(await together.eventsByKey(), await alone.eventsByKey());
  });
}

test('of many conditional puts of one key, one succeeds', async () => {
  const db = new Client(SERVER);
  // These go alone, so that all rivals are in groups.
  const first = times(4, () => db.get('winner'));
  const outcomes = await Promise.allSettled(times(500, (index) => db.put('winner', `${index}`, { ifAbsent: true })));
  await Promise.all(first);
  assert.equal(outcomes.filter(({ reason }) => reason?.code === 'condition_failed').length, 499);
  assert.equal((await db.get('winner')).json(), outcomes.findIndex(({ status }) => status === 'fulfilled'));
});

const FAULTS = ['lose', 'cut "index":20', 'cut "index":5,lose,refuse overloaded', 'lose,refuse route_not_found,lose'];
for (const [number, faults] of FAULTS.entries()) {
  test(`each write of a group is applied once after: ${faults}`, async (context) => {
    const name = `faults${number}`;
    await new Client(SERVER).createNamespace(name);
    const watch = await new Client(SERVER).namespace(name).watch();
    context.after(() => watch.close());
    // A get that never ends takes the only connection, so the puts and their retries all wait for groups.
    const controller = new AbortController();
    context.after(() => controller.abort());
    const stalling = (url, init) => (init.method === 'GET' ? new Promise(() => undefined) : fetch(url, init));
    const db = new Client(PROXY, { connections: 1, fetch: stalling }).namespace(name);
    db.withSignal(controller.signal).get('a').catch(() => undefined);
    // The reply to this group asks for IDs.
    await assert.rejects(db.put('absent', '', { ifExists: true }), { code: 'condition_failed' });
    await script(faults);
    const put = (index) => db.put(`${index}`, '1', index % 2 === 0 ? {} : { ifAbsent: true });
    const versions = await Promise.all(times(40, put));
    const requests = await script();
    assert.match(requests[0], /^POST \/v1\/group\?group_id=[0-9a-f]{32} /);
    assert.equal(requests[1], 'POST /v1/group HTTP/1.1');
    await db.put('end', '');
    const written = [];
    for await (const event of watch) {
      if (event.keyText() === 'end') break;
      written.push([Number(event.keyText()), event.version]);
    }
    assert.deepEqual(written.sort(([a], [b]) => a - b), [...versions.entries()]);
  });
}

test('an own key gives the same result alone and in a group', async () => {
  const db = new Client(SERVER);
  const put = (index) => db.put(`own${index}`, '1', { ifAbsent: true, idempotencyKey: `a&b %${index}` });
  const versions = [];
  for (let index = 0; index < 20; index++) versions.push(await put(index));
  assert.deepEqual(await Promise.all(times(20, put)), versions);
});

test('each call has its own namespace and permission', async () => {
  await new Client(SECURE, { password: PASSWORD }).put('a', '1');
  const { db, countGroups } = countingClient(SECURE, { token: READER_TOKEN });
  const calls = [() => db.get('a'), () => db.put('a', '2'), () => db.namespace('missing').get('a')];
  const describe = (call) => call().then(String, ({ code, problem }) => `${code} ${problem.index}`);
  const expected = [];
  for (const call of calls) expected.push(await describe(call));
  assert.deepEqual(expected.slice(0, 2), ['[object Object]', 'permission_denied 0']);
  const outcomes = await Promise.all(times(10, () => Promise.all(calls.map(describe))));
  assert.deepEqual([outcomes, countGroups()], [Array(10).fill(expected), 2]);
});

test('a wrong password fails each call as it does alone', async () => {
  const db = new Client(SECURE, { token: 'wrong' });
  const outcomes = await Promise.allSettled(times(6, () => db.put('a', '1')));
  assert.deepEqual(outcomes.map(({ reason }) => reason.code), Array(6).fill('unauthenticated'));
});

test('many locks are extended and released at once', async () => {
  const db = new Client(SERVER, { connections: 4 });
  const locks = await Promise.all(times(30, (index) => db.lock(`lock${index}`, { ttlMs: TTL_MS })));
  await db.put('lock29', 'other');
  const outcomes = await Promise.allSettled(locks.map((lock) => lock.extend(TTL_MS).then(() => lock.release())));
  assert.deepEqual(outcomes.map(({ reason }) => reason?.code), [...Array(29).fill(undefined), 'lock_lost']);
  assert.equal(await db.count({ prefix: 'lock' }), 1);
});
