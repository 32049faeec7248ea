// A refusal stays on a page that refreshes itself, until the next action.

import assert from 'node:assert/strict';
import { port, run, step } from './harness.mjs';
import { Visitor } from './visitor.mjs';

await run(async () => {
  const flags = ['--peer-addr', `127.0.0.1:${await port()}`, '--init-cluster'];
  const { page, dialog, request, visit, press, shoot, errors } = await Visitor.start('only', ...flags);

  await step(page, 'the only voter cannot be demoted', async () => {
    await visit('#/cluster');
    await press('Demote');
    await press('Demote', dialog);
    const refusal = await page.getByRole('alert').innerText();
    await page.getByRole('heading', { name: 'Events' }).click();
    for (const term of [1001, 1002]) {
      await page.route('**/v1/cluster', async (route) => {
        const cluster = await (await route.fetch()).json();
        await route.fulfill({ json: { ...cluster, term } });
      });
      await page.getByText(`(term ${term})`).waitFor();
    }
    assert.deepEqual(await page.getByRole('alert').allInnerTexts(), [refusal]);
    await shoot('refusal');
  });
  await step(page, 'an action that succeeds ends the refusal', async () => {
    await page.route('**/v1/cluster/demote', (route) => route.fulfill({ status: 204 }));
    await press('Demote');
    await press('Demote', dialog);
    await page.getByRole('alert').waitFor({ state: 'detached' });
  });
  await step(page, 'a page that is refused while the header is red', async () => {
    const json = await request('GET', 'status');
    await page.route('**/v1/ns', (route) => route.fulfill({ status: 503, json: { detail: 'Shard 0 is down.' } }));
    await visit('#/range');
    await page.getByText('Shard 0 is down.').waitFor();
    for (const state of ['no_leader', 'no_quorum']) {
      json.cluster.state = state;
      await page.route('**/v1/status', (route) => route.fulfill({ json }));
      await page.locator('#verdict', { hasText: state.replace('_', ' ') }).waitFor();
    }
    assert.deepEqual(await page.getByRole('alert').allInnerTexts(), ['Shard 0 is down.']);
  });
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  assert.deepEqual(errors, []);
});
