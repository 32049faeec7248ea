// The page Health names the keys with the most conflicts, and the users who cause load and slow requests.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const PASSWORD = 'a long password';
const MARKUP = 'shop/<b>bold</b>';
const TUPLE = Buffer.from('\x02order\x00\x15\x09', 'latin1');
const BINARY = Buffer.from('\xff\x00', 'latin1');
const PRECONDITION_FAILED = 412;

await run(async () => {
  const visitor = await Visitor.start('alone', '--log-slow-request', '0ms');
  const { server, page, request, visit, press, field, row, shoot, errors } = visitor;
  const headersOf = (name) => ({ Authorization: `Basic ${btoa(`${name}:${PASSWORD}`)}` });
  await request('PUT', 'users/root', { password: PASSWORD, grants: ['read', 'write', 'admin'] });
  visitor.headers = headersOf('root');
  await request('PUT', 'users/ada', { password: PASSWORD, grants: ['read:default/shop/', 'write:default/shop/'] });

  const conflict = async (name, key, times) => {
    const body = JSON.stringify({ ops: [{ op: 'delete', key_b64: key.toString('base64'), if_exists: true }] });
    for (let time = 0; time < times; time++) {
      const reply = await fetch(`${server.url}/v1/batch`, { method: 'POST', body, headers: headersOf(name) });
      assert.equal(reply.status, PRECONDITION_FAILED);
    }
  };
  const signIn = async (name) => {
    await field('Name').fill(name);
    await field('Password').fill(PASSWORD);
    await press('Sign in');
  };
  const column = (table, at) => page.locator('#top table').nth(table).locator(`td:nth-child(${at})`).allInnerTexts();
  await conflict('root', TUPLE, 3);
  await conflict('root', BINARY, 1);

  await step(page, 'an administrator sees all conflicts and all load', async () => {
    await visit('#/health');
    await signIn('root');
    // The requests for the console's own files count as slow too, and must not come later.
    await page.locator('#top').waitFor();
    await conflict('ada', Buffer.from(MARKUP), 2);
    await eventually(() => column(0, 2), ['("order", 9)', MARKUP, '\\xff\\x00']);
    assert.deepEqual(await column(0, 3), ['3', '2', '1']);
    assert.deepEqual((await column(1, 1)).sort(), ['ada', 'root']);
    const slow = await row('ada').filter({ hasText: MARKUP }).first().innerText();
    assert.match(slow, /ada\s+127\.0\.0\.1:\d+\s+http batch/);
    assert.equal(await page.locator('main b').count(), 0);
    await page.screenshot({ path: 'health-top-whole.png', fullPage: true });
    await shoot('top');
  });
  await step(page, 'another user sees its own part', async () => {
    await press('Sign out');
    await signIn('ada');
    await page.getByText('Metrics and events require the admin permission.').waitFor();
    assert.deepEqual([await column(0, 2), await column(1, 1)], [[MARKUP], ['ada']]);
    await shoot('top-of-a-user');
  });
  await step(page, 'missing nodes and the row for all others', async () => {
    const load = [{ user: '', namespace: '', requests: 1, time_us: 1 }];
    await page.route('**/v1/admin/top*', (route) => route.fulfill({ json: { conflicts: [], load, missing_nodes: 2 } }));
    await page.getByText('2 nodes have not answered').waitFor();
    await row('all others').waitFor();
  });
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  assert.deepEqual(errors, []);
});
