// The data browser and the users page, through a follower of a cluster. Each view leaves a screenshot at the width of a
// desktop and of a phone.

import assert from 'node:assert/strict';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { isDeepStrictEqual } from 'node:util';
import { data, isReady, newPage, port, run, serve, step, until } from './harness.mjs';

const LARGE = Number(process.env.CONSOLE_KEYS ?? 30000);
const MARKUP = '<img src=x onerror="document.title=1"><b>bold</b>';
const HEBREW = '\u05e9\u05dc\u05d5\u05dd';
const BINARY = Buffer.from([0x62, 0xff, 0x00, 0x25, 0x26, 0x2f, 0xfe]);
const PASSWORD = 'a long password';

let url;
const basic = (name) => ({ Authorization: `Basic ${Buffer.from(`${name}:${PASSWORD}`).toString('base64')}` });

async function request(method, path, body) {
  const reply = await fetch(`${url}${path}`, { method, body: JSON.stringify(body), headers: basic('ada') });
  assert.ok(reply.ok, `${path}: ${await reply.clone().text()}`);
  return JSON.parse(await reply.text() || 'null');
}

const word = (given) => (Buffer.isBuffer(given) ? { b64: given.toString('base64') } : given);
const redis = async (...words) => (await request('POST', '/v1/command', words.map(word))).reply;

async function eventually(read, expected) {
  let last;
  await until('a value', async () => isDeepStrictEqual(last = await read(), expected), 60).catch(() => assert.deepEqual(last, expected));
}

async function fill() {
  for (let begin = 0; begin < LARGE; begin += 5000) {
    const numbers = Array.from({ length: Math.min(5000, LARGE - begin) }, (_, n) => begin + n);
    await redis('MSET', ...numbers.flatMap((n) => [`log:${String(n).padStart(7, '0')}`, 'v']));
    await redis('RPUSH', 'large:list', ...numbers.map((n) => `e${n}`));
    await redis('HSET', 'large:hash', ...numbers.flatMap((n) => [`f${n}`, 'v']));
  }
  await redis('SET', 'greeting', 'hello', 'EX', 10800);
  await redis('MSET', 'files/a/1', 'x', 'files/a/2', 'y', 'files/b', 'z', 'user:2:name', 'Bo', 'user:2:mail', 'b', 'star*', 's');
  await redis('HSET', 'user:1:cart', 'apples', '3', 'pears', '5');
  await redis('SADD', 'user:1:tags', 'new', 'paid');
  await redis('RPUSH', 'jobs', 'a', 'b', 'a', 'c');
  await redis('ZADD', 'scores', 0.1, 'low', 7, 'mid', 'inf', 'top');
  for (let n = 1; n <= 150; n += 1) await redis('XADD', 'events', `${n}-0`, 'kind', 'login', 'user', `u${n}`);
  await redis('XGROUP', 'CREATE', 'events', 'mailer', 0);
  await redis('XREADGROUP', 'GROUP', 'mailer', 'worker-1', 'COUNT', 103, 'STREAMS', 'events', '>');
  await redis('HSET', `odd:${MARKUP}`, MARKUP, MARKUP, BINARY, BINARY, HEBREW, `${HEBREW} 1\u202eevil`, 'w'.repeat(5000), 'a\r\nb\\');
  await redis('MSET', `odd:${'long'.repeat(2000)}`, 'v', `odd:${HEBREW}\u202egnp.exe`, 'v', BINARY, 'binary value');
}

await run(async () => {
  const leader = await serve('leader', '--peer-addr', `127.0.0.1:${await port()}`, '--init-cluster');
  await isReady(leader);
  const follower = await serve('follower', '--peer-addr', `127.0.0.1:${await port()}`, '--join', `127.0.0.1:${leader.http}`);
  await isReady(follower);
  url = leader.url;
  await until('the format version for users', async () => (await fetch(`${url}/v1/cluster/upgrade`, { method: 'POST', body: '{}' })).ok);
  await request('PUT', '/v1/users/ada', { password: PASSWORD, grants: ['read', 'write', 'admin'] });
  await fill();

  const page = await newPage({ viewport: { width: 1200, height: 800 } });
  page.setDefaultTimeout(20000);
  await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
  const [errors, requests, refusals] = [[], [], []];
  page.on('pageerror', (error) => errors.push(error.message));
  page.on('request', (sent) => requests.push(sent.url()));
  page.on('response', (reply) => reply.status() === 403 && refusals.push(reply.url()));

  const [pane, dialog] = [page.locator('section.card'), page.locator('dialog[open]')];
  const press = (name, within = page) => within.getByRole('button', { name, exact: true }).click();
  const type = (label, text, within = page) => within.getByLabel(label, { exact: true }).fill(text);
  const names = () => page.locator('.list button.row .name').allTextContents();
  const keyRow = (text) => page.locator('.list button.row').filter({ has: page.getByText(text, { exact: true }) });
  const element = (text) => pane.locator('tbody tr').filter({ has: page.getByText(text, { exact: true }) });
  const column = (at) => pane.locator(`tbody td:nth-child(${at}):visible`).allTextContents();
  const cells = (row) => row.locator('span').allTextContents();
  const focused = () => page.evaluate(() => document.activeElement.firstChild?.textContent);
  const focusedLabel = () => page.evaluate(() => document.activeElement.ariaLabel);
  const saved = async () => {
    await press('Save');
    await page.locator('.editor').waitFor({ state: 'detached' });
  };
  const remove = async (row) => {
    await press('Remove', row);
    await press('Remove', dialog);
    await dialog.waitFor({ state: 'detached' });
  };
  const visit = async (hash, server = follower) => {
    await page.goto('about:blank');
    await page.goto(`${server.url}/ui${hash}`);
  };
  const open = (key) => visit(`#/data/default/?key=${encodeURIComponent(key)}`);
  const find = async (text) => {
    await type('Search keys', text);
    await press('Find');
  };
  const signIn = async (name, hash) => {
    await page.goto(`${follower.url}/ui`);
    await page.evaluate(() => sessionStorage.clear());
    await visit(hash);
    await type('Name', name);
    await type('Password', PASSWORD);
    await page.keyboard.press('Enter');
  };
  const shoot = async (name) => {
    for (const [device, width] of [['phone', 360], ['desktop', 1200]]) {
      await page.setViewportSize({ width, height: 800 });
      await page.screenshot({ path: `view-${name}-${device}.png` });
      const excess = await page.evaluate(() => Math.max(
        ...[document.documentElement, ...document.querySelectorAll('.scroll, dialog')].map((box) => box.scrollWidth - box.clientWidth)));
      assert.ok(excess <= 0, `${name} is ${excess} pixels too wide for a ${device}`);
    }
  };
  // Lets three commands through, and holds the next until `stop` has run.
  const stopAfterThree = async (command, start, stop) => {
    let [seen, release] = [0];
    const held = new Promise((resolve) => (release = resolve));
    await page.route('**/command', async (route) => {
      if (route.request().postData().startsWith(`["${command}"`) && ++seen > 3) await held;
      await route.continue();
    });
    try {
      await start();
      await until('the fourth command', () => seen === 4);
      await stop().finally(release);
      await page.getByText(/^Stopped/).waitFor();
      assert.equal(seen, 4);
    } finally {
      release();
      await page.unroute('**/command');
    }
  };

  await step(page, 'the tree seeks past a large folder', async () => {
    await signIn('ada', '#/data');
    await eventually(names, ['b\\xff\\x00%&/\\xfe', 'events', 'files/', 'greeting', 'jobs', 'large:', 'log:', 'odd:', 'scores', 'star*', 'user:']);
    assert.equal(requests.filter((sent) => sent.includes('/range?')).length, 3);
    await eventually(() => cells(keyRow('greeting')), ['greeting', 'string', '3h', '5 B']);
    await eventually(() => cells(keyRow('jobs')), ['jobs', 'list', '\u2013', '4 items']);
    assert.deepEqual(await cells(keyRow('log:')), ['log:', '100+ keys']);
    assert.deepEqual(await cells(keyRow('user:')), ['user:', '4 keys']);
    await keyRow('log:').click();
    await press('More');
    await eventually(async () => (await names()).filter((name) => /^\d{7}$/.test(name)), Array.from({ length: 200 }, (_, n) => String(n).padStart(7, '0')));
    await keyRow('log:').click();
    await keyRow('files/').click();
    await keyRow('a/').click();
    await keyRow('2').waitFor();
  });
  await step(page, 'the tree by keyboard', async () => {
    await keyRow('events').focus();
    for (const [key, next] of [['End', 'user:'], ['ArrowRight', '1:'], ['ArrowDown', '1:'], ['ArrowRight', 'cart'], ['ArrowDown', 'cart'], ['Enter', 'cart']]) {
      await page.keyboard.press(key);
      await keyRow(next).waitFor();
    }
    await element('apples').waitFor();
    await shoot('hash');
    await keyRow('cart').focus();
    await page.keyboard.press('ArrowLeft');
    assert.equal(await focused(), '1:');
    await page.keyboard.press('Tab');
    assert.equal(await focused(), 'Change TTL');
    await page.goBack();
    await page.getByText('Select a key.').waitFor();
    assert.ok((await names()).includes('cart'), 'going back closed the folders');
    await shoot('tree');
  });
  await step(page, 'search by glob and type', async () => {
    await find('user:?:[cn]a*');
    await eventually(names, ['user:1:cart', 'user:2:name']);
    await page.getByLabel('Type').selectOption('hash');
    await eventually(names, ['user:1:cart']);
    await page.getByLabel('Type').selectOption('');
    for (const [text, found] of [['star\\*', 'star*'], ['b\\xff*\\xfe', 'b\\xff\\x00%&/\\xfe']]) {
      await eventually(() => page.getByLabel('Type').inputValue(), '');
      await find(text);
      await eventually(names, [found]);
    }
    await visit('#/data/default/files?view=list');
    await eventually(names, ['files/a/1', 'files/a/2', 'files/b']);
  });
  await step(page, 'a sparse search can be stopped', async () => {
    await stopAfterThree('SCAN', () => find('*s'), async () => {
      await page.getByText('Searching: about 2,100 keys examined').waitFor();
      await shoot('search');
      await press('Stop');
    });
    await press('Continue');
    await eventually(names, ['events', 'jobs', 'scores', 'user:1:tags']);
  });
  await step(page, 'browse and count a range', async () => {
    const keys = page.locator('.range tbody a');
    const shown = async () => [await keys.first().textContent(), await keys.count()];
    await visit('#/range');
    await type('Start', 'log:0000010');
    await type('End', 'log:0000130');
    await press('Show');
    await eventually(shown, ['log:0000010', 100]);
    await press('Next');
    await eventually(shown, ['log:0000110', 20]);
    await press('Previous');
    await eventually(shown, ['log:0000010', 100]);
    for (const label of ['Include the end', 'Descending', 'Values']) await page.getByLabel(label).check();
    await press('Show');
    await eventually(shown, ['log:0000130', 100]);
    await press('Count');
    await page.getByText('121 keys').waitFor();
    await shoot('range');
    await keys.first().click();
    await pane.getByRole('heading', { name: 'log:0000130' }).waitFor();
  });

  await step(page, 'edit a hash', async () => {
    await open('user:1:cart');
    await press('Edit', element('apples'));
    await eventually(focusedLabel, 'Value');
    await type('Value', '4', pane);
    await redis('HSET', 'user:1:cart', 'apples', 'theirs');
    await press('Save');
    await page.getByText('changed this element to "theirs"').waitFor();
    await shoot('conflict');
    assert.equal(await redis('HGET', 'user:1:cart', 'apples'), 'theirs');
    await redis('HEXPIRE', 'user:1:cart', 9000, 'FIELDS', 1, 'apples');
    await redis('HSET', 'user:1:cart', 'unrelated', '1');
    await type('Field', 'pears');
    await press('Overwrite');
    await page.getByText('already exists').waitFor();
    await type('Field', 'plums');
    await page.keyboard.press('Enter');
    await element('plums').waitFor();
    assert.ok((await redis('HTTL', 'user:1:cart', 'FIELDS', 1, 'plums'))[0] > 0, 'the field lost its TTL');
    await press('Add');
    await type('Field', 'pears');
    await press('Save');
    await page.getByText('already exists').waitFor();
    await type('Field', 'figs');
    await saved();
    await element('figs').waitFor();
    await remove(element('unrelated'));
    assert.deepEqual(await redis('HGETALL', 'user:1:cart'), { figs: '', pears: '5', plums: '4' });
    await page.getByText('3 elements').waitFor();
  });
  await step(page, 'edit a list', async () => {
    await open('jobs');
    await remove(element('2'));
    await eventually(() => column(2), ['a', 'b', 'c']);
    await press('Remove', element('b'));
    await redis('LPOP', 'jobs');
    await press('Remove', dialog);
    await dialog.getByText('changed this element to "c"').waitFor();
    await press('Cancel');
    await eventually(() => column(2), ['b', 'c']);
    await press('Edit', element('c'));
    await type('Element', 'd');
    await saved();
    await press('Add');
    await pane.locator('select').selectOption('head');
    await type('Element', 'first');
    await shoot('list');
    await saved();
    assert.deepEqual(await redis('LRANGE', 'jobs', 0, -1), ['first', 'b', 'd']);
  });
  await step(page, 'edit a set', async () => {
    await open('user:1:tags');
    await press('Edit', element('new'));
    await eventually(focusedLabel, 'Member');
    await type('Member', 'old');
    await saved();
    await press('Add');
    await type('Member', 'vip');
    await saved();
    await element('vip').waitFor();
    await remove(element('paid'));
    assert.deepEqual((await redis('SMEMBERS', 'user:1:tags')).sort(), ['old', 'vip']);
  });
  await step(page, 'edit a sorted set', async () => {
    await open('scores');
    await press('Edit', element('low'));
    await type('Score', 'abc');
    await press('Save');
    await page.getByText('not a valid float').waitFor();
    await type('Score', '8.5');
    await redis('ZINCRBY', 'scores', 0.2, 'low');
    await press('Save');
    await press('Overwrite');
    await eventually(() => column(2), ['mid', 'low', 'top']);
    await shoot('zset');
    await remove(element('top'));
    await press('Add');
    await type('Member', 'zero');
    await saved();
    assert.deepEqual(await redis('ZRANGE', 'scores', 0, -1, 'WITHSCORES'), [['zero', 0], ['mid', 7], ['low', 8.5]]);
  });
  await step(page, 'edit a stream', async () => {
    await open('events');
    await remove(element('149-0'));
    await eventually(async () => (await column(1)).slice(0, 2), ['150-0', '148-0']);
    await press('Edit', element('150-0'));
    await eventually(focusedLabel, 'Value');
    await pane.getByLabel('Value', { exact: true }).first().fill('logout');
    await type('ID', '200-0');
    await shoot('stream');
    await saved();
    await press('Add');
    await type('Field', 'kind');
    await type('ID', '201-0');
    await saved();
    assert.deepEqual(await redis('XRANGE', 'events', '149', '+'), [['200-0', ['kind', 'logout', 'user', 'u150']], ['201-0', ['kind', '']]]);
  });
  await step(page, 'consumer groups', async () => {
    await press('Consumer groups');
    await eventually(async () => (await element('mailer').locator('td').allTextContents()).slice(0, 3), ['mailer', '1', '103']);
    await eventually(() => element('worker-1').count(), 101);
    await shoot('groups');
    await press('Next');
    await eventually(() => column(1), ['mailer', 'worker-1', '101-0', '102-0', '103-0']);
  });
  await step(page, 'large collections', async () => {
    await open('large:list');
    await press('Next');
    await eventually(async () => (await column(2)).slice(-1), ['e199']);
    await press('Previous');
    await element('e0').waitFor();
    await type('Start at index', '-2');
    await press('Show');
    await remove(element(`e${LARGE - 2}`));
    assert.deepEqual(await redis('LRANGE', 'large:list', -2, -1), [`e${LARGE - 3}`, `e${LARGE - 1}`]);
    await open('large:hash');
    await eventually(async () => (await column(1)).length, 100);
    await type('Find fields', `*f${LARGE - 1}x`);
    await stopAfterThree('HSCAN', () => press('Show'), () => press('Stop', pane));
    await type('Find fields', `*f${LARGE - 1}`);
    await press('Show');
    await eventually(() => column(1), [`f${LARGE - 1}`]);
  });
  await step(page, 'change a TTL', async () => {
    await open('jobs');
    await press('Change TTL');
    await type('Expires in', '0');
    await press('Save');
    await dialog.getByText('is not a TTL').waitFor();
    await type('Expires in', '3d');
    await shoot('ttl');
    await saved();
    await eventually(async () => (await cells(keyRow('jobs')))[2], '3d');
    await keyRow('greeting').click();
    await pane.getByText('hello').waitFor();
    await press('Change TTL');
    await type('Expires in', 'never');
    await saved();
    assert.equal(await redis('TTL', 'greeting'), -1);
  });
  await step(page, 'create a key', async () => {
    await press('New key');
    await dialog.getByLabel('Type').selectOption('zset');
    await type('Key', 'scores');
    await type('Member', 'one');
    await type('Expires in', '1h');
    await press('Create');
    await dialog.getByText('already exists').waitFor();
    await shoot('create');
    await type('Key', 'fresh');
    await press('Create');
    await element('one').waitFor();
    assert.ok(await redis('TTL', 'fresh') > 0);
    await remove(element('one'));
    await page.getByText('The key no longer exists.').waitFor();
    assert.ok(!(await names()).includes('fresh'));
  });
  await step(page, 'links', async () => {
    await request('PUT', '/v1/ns/a%2Fb%3F');
    await request('POST', '/v1/ns/a%2Fb%3F/command', ['SET', word(BINARY), 'in another namespace']);
    await visit('#/data');
    await page.getByLabel('Namespace').selectOption('a/b?');
    await eventually(async () => (await names()).length, 1);
    await page.locator('[data-key]').click();
    await page.getByRole('link', { name: 'Copy link' }).click();
    await page.getByText('Copied').waitFor();
    const link = await page.evaluate(() => navigator.clipboard.readText());
    assert.equal(link, page.url());
    await signIn('ada', new URL(link).hash);
    await pane.getByText('in another namespace').waitFor();
  });
  await step(page, 'odd text stays text', async () => {
    const key = `odd:${MARKUP}`;
    await visit(`#/data/default/odd:?view=list&key=${encodeURIComponent(key)}`);
    await element(MARKUP).waitFor();
    await keyRow(`odd:${HEBREW}\\xe2\\x80\\xaegnp.exe`).waitFor();
    await shoot('odd');
    const before = await redis('HGETALL', key);
    for (let at = 0; at < 4; at += 1) {
      await press('Edit', pane.locator('tbody tr').nth(at));
      await saved();
      await eventually(focused, 'Edit');
    }
    assert.deepEqual(await redis('HGETALL', key), before);
    await press('Edit', element('b\\xff\\x00%&/\\xfe'));
    await type('Value', '\\x80\\\\', pane);
    await saved();
    assert.deepEqual(await redis('HGET', key, BINARY), word(Buffer.from([0x80, 0x5c])));
    assert.equal(await page.locator('main img, main b').count(), 0);
    assert.equal(await page.title(), 'FirnDB');
    await page.locator('[data-key]', { hasText: 'longlong' }).click();
    await pane.getByText('1 B').waitFor();
    await shoot('long');
  });
  await step(page, 'users, roles and tokens', async () => {
    await page.getByRole('link', { name: 'Users' }).click();
    await press('New role');
    await type('Name', 'support');
    await type('Permissions', 'reed');
    await press('Save');
    await dialog.getByText('not a valid permission').waitFor();
    await type('Permissions', 'read:default/user:\nread:default/files/a/');
    await saved();
    await page.getByLabel('Edit role support').waitFor();
    await press('New user');
    await type('Name', 'ada');
    await type('Password', PASSWORD);
    await dialog.getByLabel('support').check();
    await type('Permissions', 'write:default/user:2:');
    await press('Save');
    await dialog.getByText('already exists').waitFor();
    await shoot('user');
    await type('Name', 'help');
    await saved();
    await press('New token for help');
    await type('Token name', 'ci');
    await press('Create');
    const token = await dialog.locator('textarea').inputValue();
    await shoot('token');
    await press('Done');
    const status = async () => (await fetch(`${url}/v1/keys/user:2:name`, { headers: { Authorization: `Bearer ${token}` } })).status;
    await eventually(status, 200);
    await page.getByLabel('Revoke token ci of help').waitFor();
    await shoot('users');
    await press('Revoke token ci of help');
    await press('Revoke', dialog);
    await eventually(status, 401);
  });
  await step(page, 'a user with prefixes', async () => {
    await signIn('help', '#/data');
    await eventually(names, ['files/', 'user:']);
    assert.deepEqual(await page.locator('nav a:visible').allTextContents(), ['Data', 'Range', 'Indexes', 'Health']);
    await find('*[a1]');
    await eventually(names, ['files/a/1']);
    await find('*:*a??');
    await eventually(names, ['user:1:cart', 'user:1:tags', 'user:2:mail', 'user:2:name']);
    await keyRow('user:1:cart').click();
    await element('pears').waitFor();
    assert.deepEqual(await pane.locator('button:visible').allTextContents(), ['Show']);
    await shoot('restricted');
    await keyRow('user:2:name').click();
    await press('Edit');
    await press('Cancel');
    await press('New key');
    assert.equal(await dialog.getByLabel('Key', { exact: true }).inputValue(), 'user:2:');
    await dialog.getByLabel('Type').selectOption('hash');
    await type('Field', 'plan');
    await press('Create');
    await press('Edit', element('plan'));
    await type('Value', 'pro', pane);
    await saved();
    assert.equal(await redis('HGET', 'user:2:', 'plan'), 'pro');
    assert.deepEqual(refusals, []);
    assert.equal((await fetch(`${follower.url}/ui/permissions`)).status, 401);
  });
  await step(page, 'a JSON document', async () => {
    await signIn('ada', '#/data/default/');
    await press('New key');
    await type('Key', 'order:1', dialog);
    await dialog.getByLabel('Type').selectOption('json');
    await type('Value', '{"id": 9007199254740993, "items": ["tea"]}', dialog);
    await press('Create', dialog);
    await pane.getByText('JSON document').waitFor();
    await eventually(() => keyRow('order:1').locator('.type').allTextContents(), ['JSON']);
    await shoot('json');
    await press('Edit', pane);
    await type('Value', '{"id": }', pane);
    await press('Save');
    await pane.getByText('line 1 column 8').waitFor();
    await type('Value', '{"id": 9007199254740995}', pane);
    await press('Save');
    await eventually(() => redis('JSON.GET', 'order:1'), '{"id":9007199254740995}');
  });
  await step(page, 'an index', async () => {
    await signIn('ada', '#/indexes');
    await page.getByText('This namespace has no index').waitFor();
    await redis('JSON.SET', 'order:2', '$', '{"id": 2, "city": "Bern"}');
    await redis('FT.CREATE', 'orders', 'ON', 'JSON', 'PREFIX', '1', 'order:', 'SCHEMA', '$.city', 'AS', 'city', 'TAG');
    await page.reload();
    await page.getByText('JSON order:*').waitFor();
    await page.getByLabel('Query').fill('@town:{bern}');
    await press('Search');
    await page.getByText('Unknown field').waitFor();
    await page.getByLabel('Query').fill('@city:{bern}');
    await press('Search');
    await page.getByText('1 match.').waitFor();
    await shoot('indexes');
    await page.getByRole('link', { name: 'order:2' }).click();
    await pane.getByText('JSON document').waitFor();
  });
  await step(page, 'a read-only user', async () => {
    await signIn('ada', '#/users');
    await press('Edit user help');
    await type('Permissions', '');
    await saved();
    await signIn('help', '#/data/default/?key=user:2:name');
    await pane.getByText('Bo', { exact: true }).waitFor();
    assert.deepEqual(await page.locator('main button:visible:not(.row)').allTextContents(), ['Find', 'Download']);
    await signIn('ada', '#/users');
    for (const name of ['Delete user help', 'Delete role support']) {
      await press(name);
      await press('Delete', dialog);
      await page.getByRole('button', { name }).waitFor({ state: 'detached' });
    }
    assert.deepEqual((await request('GET', '/v1/users')).users.map(({ name }) => name), ['ada']);
    assert.deepEqual(await request('GET', '/v1/roles'), { roles: {} });
  });
  await step(page, 'a server without scripts', async () => {
    const server = await serve('no-scripts', '--no-scripts');
    await isReady(server);
    await fetch(`${server.url}/v1/command`, { method: 'POST', body: JSON.stringify(['SADD', 'tags', 'a', 'b']) });
    await visit('#/data/default/?key=tags', server);
    await page.getByText('needs scripts').waitFor();
    await remove(element('a'));
    await eventually(() => pane.locator('tbody tr').allTextContents(), ['bRemove']);
  });
  await step(page, 'a users file with command rules', async () => {
    const file = join(data, 'users.toml');
    writeFileSync(file, '[user.default]\nnopass = true\ngrants = ["read", "write", "admin"]\ncommands = ["+@all", "-srem", "-pexpire"]\n');
    const server = await serve('users-file', '--users-file', file);
    await isReady(server);
    await fetch(`${server.url}/v1/command`, { method: 'POST', body: JSON.stringify(['SADD', 'tags', 'a']) });
    await visit('#/data/default/?key=tags', server);
    await element('a').waitFor();
    assert.deepEqual(await pane.locator('button:visible').allTextContents(), ['Delete', 'Show', 'Add', 'Run']);
    await page.getByRole('link', { name: 'Users' }).click();
    await page.getByText('come from the users file').waitFor();
    assert.equal(await page.locator('main button').count(), 0);
  });
  await step(page, 'a sharded store', async () => {
    const shards = [];
    for (const name of ['shard-0', 'shard-1']) shards.push(await serve(name, '--peer-addr', `127.0.0.1:${await port()}`, '--init-cluster'));
    await Promise.all(shards.map(isReady));
    const post = async (path, body) => assert.ok((await fetch(`${shards[0].url}/v1/${path}`, { method: 'POST', body: JSON.stringify(body) })).ok, path);
    await post('command', [['SADD', 'a', 'x'], ['SET', 'b', 'x'], ['RPUSH', 'z', 'x']]);
    await post('shards/enable');
    await post('shards/add', { address: `127.0.0.1:${shards[1].http}` });
    await post('shards/moves?start=m&to=1');
    await eventually(async () => (await fetch(`${shards[0].url}/v1/shards/owner?key=z`)).json(), { shard: 1 });
    await visit('#/data/default/', shards[1]);
    await eventually(() => page.locator('button.row .type').allTextContents(), ['set', 'string', 'list']);
  });
  assert.deepEqual(errors, []);
});
