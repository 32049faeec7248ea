// What the console or `firn scan` prints for a key is input for every field that takes a key, a prefix or a bound.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const ACME = '0261636d6500';
const ORDER = '("acme", 9)';
const LARGEST = '(18446744073709551615,)';
const LARGEST_SPELLINGS = ['1cffffffffffffffff', '1d08ffffffffffffffff'];
const PASSWORD = 'a long password';
/** Keys in hexadecimal, by what the console prints. The last is text. */
const STORED = {
  [ORDER]: `${ACME}1509`,
  '("acme", 42)': `${ACME}152a`,
  '("acme\\x00b",)': `${ACME}ff6200`,
  '("acme", 9) as text': Buffer.from('("acme", 9) as text').toString('hex'),
};
/** The console prints these texts, and reads them. */
const PRINTED = {
  '("\\"\\\\\\x0a\u00e9", b"\\xff\\x00")': '02225c0ac3a90001ff00ff00',
  '(0, -300, true, false, null, (null, ()))': '1412fed32726000500ff050000',
  '(-170141183460469231731687303715884105728,)': `0bef7f${'ff'.repeat(15)}`,
  '(1.5, -0.0, 1e+21)': '21bff8000000000000217fffffffffffffff21c44b1ae4d6e2ef50',
  '(-Infinity, NaN)': '21000fffffffffffff21fff8000000000000',
  '(uuid"abababab-abab-abab-abab-abababababab",)': `30${'ab'.repeat(16)}`,
  '\\xff\\\\x41': 'ff5c783431',
  '\\x28\\xff': '28ff',
  '\\xff\\x20': 'ff20',
  // No tuple spells a float of 32 bits, or an integer of more than 128.
  '\\x00 \\xbf\\xc0\\x00\\x00': '0020bfc00000',
  [`\\x1d\\x11${'\\xff'.repeat(17)}`]: `1d11${'ff'.repeat(17)}`,
};
/** Other spellings that the command line prints or reads. */
const READ = {
  '( "a\\n\\r\\t\\0" ,1 , )': '02610a0d0900ff001501',
  '(-inf, 1e21)': '21000fffffffffffff21c44b1ae4d6e2ef50',
  '\\x02acme\\x00\\x15\\t': `${ACME}1509`,
};
const MALFORMED = ['(', '(a)', '(,)', '(1 2)', '(1,) ', '("a)', '("\\xff",)', '(uuid"ab",)', '(0x10,)', '\\q',
  `(${2n ** 127n},)`, '('.repeat(101) + ')'.repeat(101)];

await run(async () => {
  const visitor = await Visitor.start('keys');
  const { page, request, visit, press, field, shoot, dialog, errors } = visitor;
  const put = (key) => ({ op: 'put', key_b64: Buffer.from(key, 'hex').toString('base64'), value: 'x' });
  await request('POST', 'batch', { ops: [...Object.values(STORED), ...LARGEST_SPELLINGS].map(put) });
  const listed = () => page.locator('.list button.row .name, tbody a.key').allTextContents();
  const enter = async (label, text, encoding) => {
    await field(label).fill(text);
    await field(`Encoding of ${label}`).selectOption(encoding);
  };
  const print = (key) => page.evaluate(async (digits) => {
    const { previewKey } = await import('/ui/tuples.js');
    return previewKey(Uint8Array.fromHex(digits));
  }, key);
  const read = (text) => page.evaluate(async (typed) => {
    const { parseKey } = await import('/ui/keytext.js');
    return parseKey(typed, 'tuple').bytes.toHex();
  }, text);

  await step(page, 'printed keys are exact', async () => {
    await visit('#/data');
    for (const [text, key] of Object.entries(PRINTED)) assert.equal(await print(key), text);
  });
  await step(page, 'the grammar is that of the command line', async () => {
    for (const [text, key] of Object.entries({ ...PRINTED, ...READ })) assert.equal(await read(text), key, text);
    for (const text of MALFORMED) await assert.rejects(read(text), /tuple|escape/, text);
  });
  await step(page, 'a shortened key is not read as another', async () => {
    for (const key of [`02${'61'.repeat(400)}00`, `ff${'61'.repeat(400)}`, `ff${'5c'.repeat(400)}`]) {
      await assert.rejects(read(await print(key)), /shortened/);
    }
  });
  await step(page, 'both spellings of the largest integer of 64 bits', async () => {
    const texts = [];
    for (const key of LARGEST_SPELLINGS) {
      await visit(`#/data/default/?key=${key.replace(/../g, '%$&')}`);
      await eventually(() => page.locator('h1.key').textContent(), LARGEST);
      texts.push((await visitor.pane.locator('.key').allTextContents()).at(-1));
      await shoot(`spelling-${texts.length}`);
    }
    assert.deepEqual(await Promise.all(texts.map(read)), LARGEST_SPELLINGS);
  });
  await step(page, 'search for a printed key', async () => {
    await visit('#/data');
    await field('Search keys').fill(ORDER);
    await press('Find');
    await eventually(listed, ['("acme", 9) as text']);
    await page.getByText('choose "tuple"').waitFor();
    await shoot('search-as-text');
    await enter('Search keys', '("acme",)', 'tuple');
    await eventually(listed, [ORDER, '("acme", 42)']);
    await visit('#/data/default/(%22acme%22,)?type=string&encoding=tuple');
    await eventually(listed, [ORDER, '("acme", 42)']);
    await enter('Search keys', '\\x02acme\\x00\\x15*', 'escaped');
    await eventually(listed, ['("acme", 42)']);
    await enter('Search keys', '("acme', 'tuple');
    assert.match(await field('Search keys').evaluate((input) => input.validationMessage), /not a tuple/);
  });
  await step(page, 'a range of printed keys', async () => {
    await visit('#/range');
    await enter('Prefix', '("acme",)', 'tuple');
    await press('Show');
    await eventually(listed, [ORDER, '("acme", 42)']);
    await page.reload();
    await eventually(listed, [ORDER, '("acme", 42)']);
    assert.equal(await field('Prefix').inputValue(), '("acme",)');
    await enter('Prefix', '\\x02acme\\x00', 'escaped');
    await press('Show');
    await eventually(listed, [ORDER, '("acme", 42)', '("acme\\x00b",)']);
    await enter('Prefix', '', 'text');
    await enter('Start', '\\x02acme\\x00\\x15\\t', 'escaped');
    await enter('End', '("acme", 42)', 'tuple');
    await press('Show');
    await eventually(listed, [ORDER]);
    await shoot('printed-range');
  });
  await step(page, 'a new key is a tuple or text', async () => {
    for (const [encoding, key] of [['tuple', '%02%3Cb%3E%00'], ['text', '%28%22%3Cb%3E%22%2C%29']]) {
      await visit('#/data');
      await press('New key');
      await enter('Key', '("<b>",)', encoding);
      await shoot(`new-${encoding}`);
      await press('Create');
      await eventually(() => page.url().split('key=')[1], key);
      await eventually(() => page.locator('h1.key').textContent(), '("<b>",)');
    }
  });
  await step(page, 'permissions of a role', async () => {
    const saved = async () => (await request('GET', 'roles')).roles.app?.toSorted();
    const text = 'read:default/("old",)';
    await request('PUT', 'roles/app', { grants: [text] });
    await visit('#/users');
    await press('Edit role app');
    await enter('Permissions', 'read:default/\\x02acme\\x00\\x15 ', 'escaped');
    await press('Save');
    await dialog.getByText('ends with a space').waitFor();
    await field('Encoding of Permissions').selectOption('text');
    for (const prefix of ['("acme",)', '\\x02acme\\x00', '("acme", \u2026)', "('acme',)", 'long\u2026']) {
      await field('Permissions').fill(`read:default/${prefix}`);
      await press('Save');
      await dialog.locator('.note.bad').getByText(prefix).waitFor();
    }
    const lines = [text, 'read:default/("a/%",)', 'write:default/\\x02b\\x00', 'write:default/%02c%00'];
    await field('Permissions').fill(lines.join('\n'));
    await press('Save');
    await shoot('printed-permission');
    assert.deepEqual(await saved(), [text]);
    await field('Encoding of Permissions').selectOption('tuple');
    await press('Save');
    await eventually(saved, ['read:default/%02a/%25%00', text, 'write:default/%02b%00', 'write:default/%02c%00']);
  });
  await step(page, 'permissions of a user', async () => {
    await visit('#/users');
    await press('New user');
    await field('Name').fill('ada');
    await field('Password').fill(PASSWORD);
    await enter('Permissions', `admin\nread:default/${ORDER}`, 'tuple');
    await press('Save');
    visitor.headers = { Authorization: `Basic ${btoa(`ada:${PASSWORD}`)}` };
    const saved = async () => (await request('GET', 'users')).users[0].grants.toSorted();
    await eventually(saved, ['admin', 'read:default/%02acme%00%15%09']);
    assert.deepEqual(errors, []);
  });
});
