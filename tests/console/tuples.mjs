// Keys that are tuples, in the tree, in the pane of a key and on the page Range.

import assert from 'node:assert/strict';
import { isDeepStrictEqual } from 'node:util';
import { isReady, newPage, run, serve, step, until } from './harness.mjs';

const ORDER = '026f7264657200';
/** More than the console reads in one step. 47 and 58 are the bytes at which it groups other keys. */
const ORDERS = Array.from({ length: 150 }, (_, index) => index + 1);
const UUID = '00112233-4455-6677-8899-aabbccddeeff';
const ALL_TYPES = `("all", -300, b"a\\xff\\x00", 1.5, -2.0, true, null, uuid"${UUID}", ("\\"<b>", null))`;
/** In hexadecimal. The first is text although it decodes, and the last is cut short. */
const OTHER_KEYS = [
  '26',
  `02616c6c00 12fed3 0161ff00ff00 21bff8000000000000 213fffffffffffffff 27 00 30${UUID} 0502223c623e0000ff00`,
  ORDER,
  '02757365',
];

await run(async () => {
  const server = await serve('tuples');
  await isReady(server);
  const keys = [...OTHER_KEYS, ...ORDERS.map((id) => `${ORDER}15${id.toString(16).padStart(2, '0')}`)];
  const base64Of = (key) => Buffer.from(key.replace(/[ -]/g, ''), 'hex').toString('base64');
  const body = JSON.stringify({ ops: keys.map((key) => ({ op: 'put', key_b64: base64Of(key), value: 'x' })) });
  assert.ok((await fetch(`${server.url}/v1/batch`, { method: 'POST', body })).ok);

  const page = await newPage({ viewport: { width: 1200, height: 800 } });
  const rows = page.locator('.list button.row .name');
  const shows = async (locator, expected) => {
    const read = () => locator.allTextContents();
    const isShown = async () => isDeepStrictEqual(await read(), expected);
    await until('the keys', isShown).catch(async () => assert.deepEqual(await read(), expected));
  };
  const orders = ['("order",)', ...ORDERS.map((id) => `("order", ${id})`)];

  await step(page, 'the tree groups tuples by their elements', async () => {
    await page.goto(`${server.url}/ui#/data`);
    await shows(rows, [ALL_TYPES, '("order",)', '\\x02use', '&']);
    await rows.nth(1).click();
    await shows(rows, [ALL_TYPES, '("order",)', ...orders, '\\x02use', '&']);
  });
  await step(page, 'the pane names a tuple', async () => {
    await rows.first().click();
    await shows(page.locator('h1.key'), [ALL_TYPES]);
  });
  await step(page, 'a range lists tuples', async () => {
    await page.getByRole('link', { name: 'Range', exact: true }).click();
    await page.getByRole('button', { name: 'Show', exact: true }).click();
    await shows(page.locator('tbody a.key'), [ALL_TYPES, ...orders.slice(0, 99)]);
  });
});
