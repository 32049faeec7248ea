// When the server stops accepting the credentials, every page asks for new ones, and keeps what was typed.

import assert from 'node:assert/strict';
import { run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

const GRANTS = ['read', 'write', 'admin'];
const OLD_PASSWORD = 'the old password';
const NEW_PASSWORD = 'the new password';

await run(async () => {
  const visitor = await Visitor.start('alone');
  const { page, request, redis, visit, press, field, shoot, errors } = visitor;
  await request('PUT', 'users/root', { password: OLD_PASSWORD, grants: GRANTS });
  visitor.headers = { Authorization: `Basic ${btoa(`root:${OLD_PASSWORD}`)}` };
  await redis('SET', 'greeting', 'hello');
  const setPassword = (password) => request('PUT', 'users/ada', { password, grants: GRANTS });
  const signIn = async (password) => {
    await field('Name').fill('ada');
    await field('Password').fill(password);
    await press('Sign in');
  };
  const start = async (hash) => {
    await setPassword(OLD_PASSWORD);
    await visit(hash);
    await page.evaluate(() => sessionStorage.clear());
    await visit(hash);
    await signIn(OLD_PASSWORD);
  };

  for (const name of ['Range', 'Indexes', 'Users']) {
    await step(page, `the login ends on the page ${name}`, async () => {
      const heading = page.getByRole('heading', { name });
      await start(`#/${name.toLowerCase()}`);
      await heading.waitFor();
      await setPassword(NEW_PASSWORD);
      await page.getByRole('heading', { name: 'Sign in' }).waitFor();
      await signIn(NEW_PASSWORD);
      await heading.waitFor();
    });
  }
  await step(page, 'the login ends during an edit', async () => {
    await start('#/data/default/?key=greeting');
    await press('Edit');
    await field('Value').fill('typed');
    await setPassword(NEW_PASSWORD);
    await page.getByRole('heading', { name: 'Sign in' }).waitFor();
    await shoot('sign-in-again');
    await signIn('a wrong password');
    await eventually(() => field('Password').inputValue(), '');
    await signIn(NEW_PASSWORD);
    await press('Save');
    await eventually(() => redis('GET', 'greeting'), 'typed');
  });
  await step(page, 'signing out asks about typed text', async () => {
    await start('#/data/default/?key=greeting');
    await press('Edit');
    await field('Value').fill('typed again');
    page.once('dialog', (question) => question.dismiss());
    await press('Sign out');
    assert.equal(await field('Value').inputValue(), 'typed again');
    page.once('dialog', (question) => question.accept());
    await press('Sign out');
    await page.getByRole('heading', { name: 'Sign in' }).waitFor();
    assert.equal(await field('Value').count(), 0);
    await shoot('sign-in');
  });
  assert.deepEqual(errors, []);
});
