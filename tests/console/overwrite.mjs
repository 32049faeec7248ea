// Overwriting after a conflict keeps the expiry that the key has then, not the one that it had when it was opened.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { Visitor } from './visitor.mjs';

const DAY_S = 86400;

await run(async () => {
  const { page, pane, dialog, redis, open, press, field, shoot, errors } = await Visitor.start('alone');
  /** @type {(expiry: unknown[], change: unknown[]) => Promise<void>} Saves after another client has run `change`. */
  const conflict = async (expiry, change) => {
    await redis('SET', 'session', 'old', ...expiry);
    await open('session');
    await press('Edit');
    await field('Value').fill('mine');
    await redis(...change);
    await press('Save');
    await dialog.waitFor();
  };
  const overwrite = async () => {
    await press('Overwrite');
    await pane.locator('pre', { hasText: 'mine' }).waitFor();
  };

  for (const [name, expiry, change] of [
    ['extended', ['EX', DAY_S], ['EXPIRE', 'session', 2 * DAY_S]],
    ['removed', ['EX', DAY_S], ['PERSIST', 'session']],
    ['added', [], ['SET', 'session', 'theirs', 'EX', DAY_S]],
  ]) {
    await step(page, `an expiry that another client has ${name}`, async () => {
      await conflict(expiry, change);
      const deadline = await redis('PEXPIRETIME', 'session');
      await overwrite();
      assert.equal(await redis('PEXPIRETIME', 'session'), deadline);
    });
  }
  await step(page, 'a key that has expired meanwhile', async () => {
    await conflict(['EX', DAY_S], ['PEXPIREAT', 'session', 1]);
    const question = await dialog.innerText();
    await shoot('overwrite');
    await overwrite();
    assert.equal(await redis('PEXPIRETIME', 'session'), -1);
    assert.match(question, /without an expiry/);
  });
  assert.deepEqual(errors, []);
});
