// A large value or element can be read to its end, and downloaded.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const MARKUP = '<img src=x><b>the end</b>';
/** Over 2 MiB. Its characters have three bytes, so the end of a part falls inside one. */
const TEXT = `${'\u20ac\u20ac\u20ac\u20ac\u20ac\u20ac\u20ac\u20ac\u20ac\u20ac\u20ac\n'.repeat(70000)}${MARKUP}`;
const BINARY = Buffer.from(Array.from({ length: 200000 }, (_, index) => index % 251));
const ELEMENT = `${'long '.repeat(1000)}${MARKUP}`;

await run(async () => {
  const { page, pane, dialog, request, redis, open, press, shoot, errors } = await Visitor.start('alone');
  await request('PUT', 'keys/text', Buffer.from(TEXT));
  await request('PUT', 'keys/binary', BINARY);
  const download = async () => {
    const [file] = await Promise.all([page.waitForEvent('download'), press('Download')]);
    return readFileSync(await file.path());
  };

  await step(page, 'read a large text', async () => {
    await open('text');
    let text = await pane.locator('pre').textContent();
    for (const part of [2, 3]) {
      await press('Next');
      await pane.getByText(`Part ${part} of 3`).waitFor();
      text += await pane.locator('pre').textContent();
    }
    assert.ok(text === TEXT, 'the parts are not the value');
    assert.equal(await page.locator('main img, main b').count(), 0);
    await shoot('large-text');
  });
  await step(page, 'download a large text', async () => {
    await open('text');
    assert.ok((await download()).equals(Buffer.from(TEXT)));
  });
  await step(page, 'the parts of two versions are not mixed', async () => {
    await open('text');
    await pane.locator('pre').waitFor();
    await redis('APPEND', 'text', '!');
    await press('Next');
    await pane.getByText('modified since you opened it').waitFor();
  });
  await step(page, 'the hex view says which bytes it shows', async () => {
    await open('binary');
    await pane.getByText('Part 1 of 4: bytes 0 to 65,535').waitFor();
    await press('Last');
    await pane.getByText('Part 4 of 4: bytes 196,608 to 199,999').waitFor();
    assert.match(await pane.locator('pre').textContent(), /^00030000 {2}4b 4c /);
    await shoot('hex');
    assert.ok((await download()).equals(BINARY));
  });
  for (const [name, key, ...words] of [
    ['HSET', 'hash', 'field', ELEMENT],
    ['RPUSH', 'list', ELEMENT],
    ['SADD', 'set', ELEMENT],
    ['ZADD', 'zset', 1, ELEMENT],
    ['XADD', 'stream', '*', 'field', ELEMENT],
  ]) {
    await step(page, `a long element of a ${key}`, async () => {
      await redis(name, key, ...words);
      await open(key);
      await pane.locator('tbody tr').waitFor();
      await shoot(`long-${key}`);
      await press('View all 4.9 KiB');
      await eventually(() => dialog.locator('pre').textContent(), ELEMENT);
      assert.equal(String(await download()), ELEMENT);
      await shoot('element');
      await press('Close');
      await dialog.waitFor({ state: 'detached' });
    });
  }
  assert.deepEqual(errors, []);
});
