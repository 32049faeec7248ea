// Typed text is either kept, or dropped after a question.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const TYPED = 'typed';
const MORE_THAN_A_PAGE = 150;

await run(async () => {
  const { page, pane, dialog, redis, visit, open, press, field, row, errors } = await Visitor.start('alone');
  await redis('MSET', 'first', 'one', 'second', 'two');
  await redis('RPUSH', 'jobs', ...Array.from({ length: MORE_THAN_A_PAGE }, (_, index) => `e${index}`));
  await redis('XADD', 'events', '1-0', 'kind', 'first');
  let questions = 0;
  let isAgreed = true;
  page.on('dialog', (question) => {
    questions += 1;
    return isAgreed ? question.accept() : question.dismiss();
  });
  const link = (name) => page.getByRole('link', { name }).click();
  const select = (key) => page.locator('.list button.row', { hasText: key }).click();
  const escape = () => page.keyboard.press('Escape');
  /** Runs an action that must ask once, and declines. The text and the address must stay. */
  const decline = async (label, action) => {
    const address = page.url();
    questions = 0;
    isAgreed = false;
    try {
      await action();
      await eventually(() => questions, 1);
    } finally {
      isAgreed = true;
    }
    await eventually(() => page.url(), address);
    assert.equal(await field(label).inputValue(), TYPED);
  };

  await step(page, 'the editor of a string', async () => {
    await open('second');
    await select('first');
    await pane.getByText('one', { exact: true }).waitFor();
    await press('Edit');
    await field('Value').fill(TYPED);
    await decline('Value', escape);
    await decline('Value', () => press('Cancel'));
    await decline('Value', () => select('second'));
    await decline('Value', () => page.evaluate(() => history.back()));
    await decline('Value', () => link('Range'));
    await decline('Value', () => press('Find'));
    await decline('Value', () => page.getByLabel('Type').selectOption('hash'));
    assert.equal(await page.getByLabel('Type').inputValue(), '');
    await decline('Value', () => page.evaluate(() => void setTimeout(() => location.reload())));
    await select('second');
    await pane.getByText('two', { exact: true }).waitFor();
  });
  await step(page, 'no question without a change, or after saving', async () => {
    await open('first');
    questions = 0;
    await press('Edit');
    await escape();
    await press('Edit');
    await field('Value').fill('saved');
    await press('Save');
    await pane.locator('pre', { hasText: 'saved' }).waitFor();
    await link('Range');
    await page.getByRole('heading', { name: 'Range' }).waitFor();
    assert.equal(questions, 0);
  });
  await step(page, 'the editor of an element', async () => {
    await open('jobs');
    await press('Edit', row('e0'));
    await field('Element').fill(TYPED);
    await decline('Element', () => press('Next'));
    await decline('Element', () => press('Show'));
  });
  await step(page, 'other changes of the key keep the editor', async () => {
    await open('jobs');
    await press('Edit', row('e0'));
    await field('Element').fill(TYPED);
    questions = 0;
    await press('Remove', row('e1'));
    await press('Remove', dialog);
    await pane.getByText(`${MORE_THAN_A_PAGE - 1} elements`).waitFor();
    await press('Change TTL');
    await dialog.getByLabel('Expires in').fill('1d');
    await press('Save', dialog);
    await pane.getByText('expires in 24 h').waitFor();
    await press('Run');
    await pane.getByText(`${MORE_THAN_A_PAGE} elements`).waitFor();
    assert.equal(await field('Element').inputValue(), TYPED);
    assert.equal(questions, 0);
    await press('Cancel');
    await row('e1').waitFor({ state: 'detached' });
  });
  await step(page, 'a new element', async () => {
    await open('events');
    await press('Add');
    await field('Field').fill(TYPED);
    await press('Add');
    assert.equal(await field('Field').inputValue(), TYPED);
    await press('Consumer groups');
    await decline('Field', () => select('first'));
  });
  await step(page, 'a command', async () => {
    await open('jobs');
    await field('Command').fill(TYPED);
    await decline('Command', () => select('first'));
  });
  await step(page, 'dialogs', async () => {
    await visit('#/data');
    await press('New key');
    await dialog.getByLabel('Type').selectOption('hash');
    await field('Field').fill(TYPED);
    await dialog.getByLabel('Type').selectOption('set');
    await dialog.getByLabel('Type').selectOption('hash');
    await decline('Field', escape);
    await dialog.getByRole('heading').click();
    await decline('Field', escape);
    await visit('#/users');
    await press('New role');
    await field('Name').fill(TYPED);
    await decline('Name', escape);
    await escape();
    await dialog.waitFor({ state: 'detached' });
  });
  assert.deepEqual(errors, []);
});
