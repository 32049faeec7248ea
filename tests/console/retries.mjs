// A write that is repeated after its reply was lost is applied once.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const HOUR_MS = 3600e3;
const LARGE_BYTES = 2 ** 21;

await run(async () => {
  const { page, pane, dialog, redis, open, press, field, row, shoot, errors } = await Visitor.start('alone');
  const jobs = () => redis('LRANGE', 'jobs', 0, -1);
  const closed = () => page.locator('.editor').waitFor({ state: 'detached' });
  const openJobs = async (...elements) => {
    await redis('DEL', 'jobs');
    await redis('RPUSH', 'jobs', ...elements);
    await open('jobs');
    await row('0').waitFor();
  };
  /** Presses a button. The server applies the write, but the browser gets no reply. */
  const loseReply = async (name, within) => {
    const lose = async (route) => {
      const isWrite = route.request().method() === 'PUT' || /^\["(RPUSH|XADD|EVAL)"/.test(route.request().postData());
      if (!isWrite) return route.continue();
      await route.fetch();
      return route.abort();
    };
    await page.route('**/v1/**', lose);
    await press(name, within);
    await page.getByText('Cannot reach the server.').waitFor();
    await page.unroute('**/v1/**', lose);
  };
  const loseAdd = async () => {
    await openJobs('a');
    await press('Add');
    await field('Element').fill('b');
    await loseReply('Save');
  };

  await step(page, 'add to a list', async () => {
    await loseAdd();
    await shoot('lost-reply');
    await press('Save');
    await closed();
    assert.deepEqual(await jobs(), ['a', 'b']);
    await press('Add');
    await field('Element').fill('b');
    await press('Save');
    await eventually(jobs, ['a', 'b', 'b']);
  });
  await step(page, 'a refusal between two attempts', async () => {
    await loseAdd();
    await page.route('**/command', (route) => route.fulfill({ status: 429, json: { detail: 'Slow down.' } }));
    await press('Save');
    await page.getByText('Slow down.').waitFor();
    await page.unroute('**/command');
    await press('Save');
    await closed();
    assert.deepEqual(await jobs(), ['a', 'b']);
  });
  await step(page, 'other text in the second attempt', async () => {
    await loseAdd();
    await field('Element').fill('c');
    await press('Save');
    await page.getByText('An earlier attempt reached the server').waitFor();
    assert.deepEqual(await jobs(), ['a', 'b']);
    await press('Save');
    await eventually(jobs, ['a', 'b', 'c']);
  });
  await step(page, 'remove one of two equal elements', async () => {
    await openJobs('a', 'a', 'b');
    await press('Remove', row('0'));
    await loseReply('Remove', dialog);
    await press('Remove', dialog);
    await closed();
    assert.deepEqual(await jobs(), ['a', 'b']);
  });
  await step(page, 'add to a stream', async () => {
    await redis('XADD', 'events', '1-0', 'kind', 'first');
    await open('events');
    await press('Add');
    await field('Field').fill('kind');
    await loseReply('Save');
    await press('Save');
    await closed();
    assert.equal(await redis('XLEN', 'events'), 2);
  });
  await step(page, 'run a command', async () => {
    await openJobs('a');
    await loseReply('Run');
    await press('Run');
    await pane.locator('pre', { hasText: /^\d$/ }).waitFor();
    assert.deepEqual(await jobs(), ['a', 'element']);
    await press('Run');
    await eventually(jobs, ['a', 'element', 'element']);
  });
  await step(page, 'a command whose reply is too large to be stored', async () => {
    await openJobs('x '.repeat(LARGE_BYTES / 2), 'a');
    await field('Command').fill('LPOP KEY');
    await press('Run');
    await eventually(() => redis('LLEN', 'jobs'), 1);
    await pane.locator('pre', { hasText: 'x x' }).waitFor();
  });
  await step(page, 'a server that cannot store the result', async () => {
    await openJobs('a', 'b');
    await page.route('**/command', (route) => (route.request().headers()['idempotency-key']
      ? route.fulfill({ status: 409, json: { code: 'unsupported' } })
      : route.continue()));
    await press('Remove', row('a'));
    await press('Remove', dialog);
    await closed().finally(() => page.unroute('**/command'));
    assert.deepEqual(await jobs(), ['b']);
  });
  await step(page, 'create and edit a string', async () => {
    await press('New key');
    await field('Key').fill('fresh');
    await loseReply('Create');
    await press('Create');
    await closed();
    await pane.getByRole('heading', { name: 'fresh' }).waitFor();
    await press('Edit');
    await field('Value').fill('mine');
    await loseReply('Save');
    await press('Save');
    await pane.locator('pre', { hasText: 'mine' }).waitFor();
  });
  await step(page, 'an attempt that the server may have forgotten', async () => {
    await loseAdd();
    await page.clock.setFixedTime(Date.now() + HOUR_MS);
    await press('Save');
    await page.getByText('the server cannot tell').waitFor();
  });
  assert.deepEqual(errors, []);
});
