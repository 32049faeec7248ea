// Back and a reload return to the range or the search that was shown.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const KEYS = 250;
const END = 'k:240\\xff&';

await run(async () => {
  const { page, pane, request, redis, visit, press, field, shoot, errors } = await Visitor.start('alone');
  const firstKey = page.locator('tbody a').first();
  const followAndReturn = async () => {
    await firstKey.click();
    await pane.getByRole('button', { name: 'Delete' }).waitFor();
    await page.goBack();
  };

  await step(page, 'back to a range', async () => {
    const pairs = Array.from({ length: KEYS }, (_, index) => [`k:${String(index).padStart(3, '0')}`, 'v']);
    await request('PUT', 'ns/a%26b');
    await request('POST', 'ns/a%26b/command', ['MSET', ...pairs.flat()]);
    await visit('#/range');
    await field('Namespace').selectOption('a&b');
    await field('Start').fill('k:010');
    await field('End').fill(END);
    await field('Encoding of End').selectOption('escaped');
    await field('Descending').check();
    await press('Show');
    await press('Next');
    await eventually(() => firstKey.textContent(), 'k:140');
    for (const leaveAndReturn of [followAndReturn, () => page.reload()]) {
      await leaveAndReturn();
      assert.equal(await field('Start').inputValue(), 'k:010');
      assert.equal(await field('End').inputValue(), END);
      assert.ok(await field('Descending').isChecked());
      await eventually(() => firstKey.textContent(), 'k:140');
    }
    await shoot('range-again');
    await press('Previous');
    await eventually(() => firstKey.textContent(), 'k:240');
    await field('Descending').uncheck();
    await press('Show');
    await eventually(() => firstKey.textContent(), 'k:010');
    await page.goBack();
    await eventually(() => firstKey.textContent(), 'k:240');
  });
  await step(page, 'back to a search', async () => {
    for (const name of ['a', 'b']) await redis('FT.CREATE', name, 'PREFIX', 1, `${name}:`, 'SCHEMA', 'city', 'TAG');
    await redis('HSET', 'b:1', 'city', 'Bern');
    await visit('#/indexes');
    await page.locator('form select').selectOption('b');
    await field('Query').fill('@city:{bern}');
    await press('Search');
    await followAndReturn();
    assert.equal(await field('Query').inputValue(), '@city:{bern}');
    assert.equal(await firstKey.textContent(), 'b:1');
    await shoot('search-again');
  });
  assert.deepEqual(errors, []);
});
