// The pages that refresh themselves go on while something has the focus or is selected.

import assert from 'node:assert/strict';
import { isReady, port, run, serve, step, until } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

await run(async () => {
  const peer = async () => ['--peer-addr', `127.0.0.1:${await port()}`];
  const first = await serve('first', ...await peer(), '--init-cluster');
  await isReady(first);
  const join = ['--join', `127.0.0.1:${first.http}`];
  await isReady(await serve('second', ...await peer(), ...join));
  const { page, request, visit, shoot, errors } = await Visitor.start('third', ...await peer(), ...join);
  await until('three voters', async () => (await request('GET', 'status')).cluster.failures_tolerated === 1);

  await step(page, 'health while text is selected', async () => {
    await visit('#/health');
    await page.getByText('All checks pass').waitFor();
    await page.getByRole('heading', { name: 'Background tasks' }).selectText();
    const json = await request('GET', 'status');
    json.tasks[0].state = 'failing';
    await page.route('**/v1/status', (route) => route.fulfill({ json }));
    await page.getByText('needs attention').waitFor().finally(() => page.unroute('**/v1/status'));
    assert.equal(await page.evaluate(() => String(getSelection()).trim()), 'Background tasks');
  });
  await step(page, 'a leader dies while a button has the focus', async () => {
    await visit('#/cluster');
    await page.getByText('Node 1 is the leader').waitFor();
    const demote = page.locator('tr', { hasText: '(this node)' }).getByRole('button', { name: 'Demote' });
    await demote.focus();
    first.child.kill('SIGKILL');
    await page.getByText(/Node (?!1 )\d+ is the leader/).waitFor();
    await eventually(() => demote.evaluate((button) => button === document.activeElement), true);
    await shoot('new-leader');
  });
  assert.deepEqual(errors, []);
});
