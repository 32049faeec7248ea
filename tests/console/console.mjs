// The console in a browser: sign in, find, edit, delete, a conflict, plots, a cluster that loses its nodes; by
// keyboard, in the dark, on a phone. Ends with status 1 if something is not as it should be. Leaves a screenshot of each
// step.

import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { data, expect, firn, isReady, newPage, port, run, serve, step, until } from './harness.mjs';

async function fill(url, headers) {
  const put = (key, value) => fetch(`${url}/v1/keys/${key}`, { method: 'PUT', body: value, headers });
  for (let begin = 0; begin < 10000; begin += 1000) {
    const ops = Array.from({ length: 1000 }, (_, n) => ({ op: 'put', key: `order:${String(begin + n).padStart(5, '0')}`, value: `{"id":${begin + n}}` }));
    await fetch(`${url}/v1/batch`, { method: 'POST', body: JSON.stringify({ ops }), headers });
  }
  await put('evil', '<img src=x onerror="document.title=\'taken over\'"><script>document.title="taken over"</script>');
  await put('<b>name', 'x');
  await fetch(`${url}/v1/command`, { method: 'POST', body: JSON.stringify(['HSET', 'cart', 'apples', '3', '<i>', '1']), headers });
}

await run(async () => {
  const alone = await serve('alone');
  await isReady(alone);
  await fetch(`${alone.url}/v1/users/ada`, { method: 'PUT', body: JSON.stringify({ password: 'pass word', grants: ['read', 'write', 'admin'] }) });
  const headers = { Authorization: `Basic ${Buffer.from('ada:pass word').toString('base64')}` };
  await fill(alone.url, headers);
  const page = await newPage({ viewport: { width: 1200, height: 800 } });
  page.setDefaultTimeout(5000);
  const broken = [];
  page.on('pageerror', (error) => broken.push(error.message));
  const text = () => page.locator('main').innerText();
  const find = async (prefix) => {
    await page.keyboard.press('Escape');
    await page.locator('.list button.row').first().focus();
    await page.keyboard.press('/');
    await page.keyboard.type(prefix);
    await page.keyboard.press('Enter');
    await page.locator('.list button.row').first().waitFor();
    await until(`keys with ${prefix}`, async () => (await page.locator('.list button.row').first().innerText()).startsWith(prefix));
  };

  await step(page, 'sign in', async () => {
    await page.goto(`${alone.url}/ui`);
    await page.getByLabel('Name').fill('ada');
    await page.getByLabel('Password').fill('wrong');
    await page.keyboard.press('Enter');
    await page.getByRole('alert').waitFor();
    await page.getByLabel('Name').fill('ada');
    await page.getByLabel('Password').fill('pass word');
    await page.keyboard.press('Enter');
    await page.locator('.list button.row').first().waitFor();
  });
  await step(page, 'find by keyboard', async () => {
    await find('order:0777');
    await page.locator('.list button.row').first().focus();
    await page.keyboard.press('ArrowDown');
    await page.keyboard.press('Enter');
    await until('the value', async () => (await text()).includes('"id": 7771'));
  });
  await step(page, 'edit', async () => {
    await page.getByRole('button', { name: 'Edit' }).click();
    await page.getByLabel('Value', { exact: true }).last().fill('{"id":"changed"}');
    await page.getByLabel('Expires in').fill('2h');
    await page.getByRole('button', { name: 'Save' }).click();
    await until('the new value', async () => /"id": "changed"/.test(await text()) && /expires in/.test(await text()));
  });
  await step(page, 'save a string by keyboard', async () => {
    for (const keys of ['Control+Enter', 'Meta+Enter']) {
      await page.getByRole('button', { name: 'Edit' }).click();
      await page.getByLabel('Value', { exact: true }).last().fill('saved by');
      await page.keyboard.press('Enter');
      await page.keyboard.type(keys);
      await page.screenshot({ path: 'the-editor-of-a-string.png' });
      await page.keyboard.press(keys);
      await page.getByRole('button', { name: 'Edit' }).waitFor();
      const now = await (await fetch(`${alone.url}/v1/keys/order:07771`, { headers })).text();
      expect(now === `saved by\n${keys}`, `the value is ${now}`);
    }
  });
  await step(page, 'a conflict', async () => {
    await page.getByRole('button', { name: 'Edit' }).click();
    await fetch(`${alone.url}/v1/keys/order:07771`, { method: 'PUT', body: 'theirs', headers });
    await page.getByLabel('Value', { exact: true }).last().fill('mine');
    await page.getByRole('button', { name: 'Save' }).click();
    await page.getByText('Write conflict').waitFor();
    await page.screenshot({ path: 'a-question.png' });
    await page.getByRole('button', { name: 'Discard mine and show current value' }).click();
    await until('the other value', async () => (await text()).includes('theirs'));
    const now = await (await fetch(`${alone.url}/v1/keys/order:07771`, { headers })).text();
    expect(now === 'theirs', `the value is ${now}`);
  });
  await step(page, 'delete', async () => {
    await page.getByRole('button', { name: 'Delete' }).click();
    await page.locator('dialog').getByRole('button', { name: 'Delete' }).click();
    await until('it is gone', async () => (await fetch(`${alone.url}/v1/keys/order:07771`, { headers })).status === 404);
    await until('the list knows', async () => !(await text()).includes('order:07771'));
  });
  await step(page, 'text stays text', async () => {
    await find('evil');
    await page.locator('.list button.row').first().click();
    await until('the value', async () => (await text()).includes('<script>'));
    await find('cart');
    await page.locator('.list button.row').first().click();
    await until('the fields', async () => (await text()).includes('apples'));
    expect((await page.title()) === 'FirnDB' && (await page.locator('main img, main i, main b').count()) === 0, 'a value became a part of the page');
  });
  await step(page, 'ten thousand keys', async () => {
    await find('order:');
    // A locator would walk through all rows in a script each time.
    await until('all of them', () => page.evaluate(() => {
      const list = document.querySelector('.list');
      list.scrollTo(0, list.scrollHeight);
      return list.querySelectorAll('button[data-key]').length === 9999;
    }), 180);
  });
  await step(page, 'plots under load', async () => {
    await page.getByRole('link', { name: 'Health' }).click();
    const end = Date.now() + 16000;
    const work = Array.from({ length: 8 }, async (_, n) => {
      while (Date.now() < end) await fetch(`${alone.url}/v1/keys/load:${n}`, { method: 'PUT', body: String(Date.now()), headers });
    });
    await Promise.all(work);
    await until('a line', async () => (await page.locator('svg path').first().getAttribute('d')).split('L').length >= 3);
    await page.screenshot({ path: 'health-whole.png', fullPage: true });
  });
  await step(page, 'values on hover and by keyboard', async () => {
    const figure = page.locator('figure').first();
    const readout = () => figure.locator('.readout').innerText();
    expect(/now$/.test(await readout()), 'the latest values are shown first');
    await figure.locator('svg').hover({ position: { x: 1, y: 40 } });
    const oldest = await until('the values under the pointer', async () => /at .*/.exec(await readout())?.[0]);
    await page.mouse.move(0, 0);
    await figure.locator('svg').focus();
    await until('the newest sample', async () => /at /.test(await readout()) && !(await readout()).includes(oldest));
    await page.keyboard.press('Home');
    // The page is redrawn every five seconds.
    await figure.evaluate((old) => new Promise((resolve) => setInterval(() => old.isConnected || resolve(), 100)));
    expect((await readout()).includes(oldest), 'the selection is lost in a redraw');
    await page.keyboard.press('ArrowRight');
    expect(!(await readout()).includes(oldest), 'the focus is lost in a redraw');
  });
  await step(page, 'dark and narrow', async () => {
    await page.emulateMedia({ colorScheme: 'dark' });
    await page.setViewportSize({ width: 390, height: 800 });
    await page.screenshot({ path: 'phone-health.png' });
    await page.getByRole('link', { name: 'Data' }).click();
    await page.locator('.list button.row').first().click();
    await page.getByRole('button', { name: 'Keys' }).waitFor();
    const wide = await page.evaluate(() => document.documentElement.scrollWidth - innerWidth);
    expect(wide <= 0, `the page is ${wide} pixels too wide`);
  });
  await step(page, 'a failing task', async () => {
    // The server cannot clean up a checkpoint directory that is a file.
    writeFileSync(join(data, 'file'), '');
    const server = await serve('failing', '--checkpoint-dir', join(data, 'file'));
    await isReady(server);
    await page.goto(`${server.url}/ui#/health`);
    await page.locator('#banner').getByText('checkpoint_cleanup is failing').waitFor();
    await until('the task and its error', async () => /● failing for[^]*\/file/.test(await text()));
    expect(!(await text()).includes('All checks pass'), 'the page says that all is well');
    await page.screenshot({ path: 'a-failing-task-whole.png', fullPage: true });
  });
  await step(page, 'a clone', async () => {
    const badge = page.locator('header').getByText('clone', { exact: true });
    expect(!(await badge.isVisible()), 'an original is called a clone');
    firn('put', 'k', 'v', '--data-dir', join(data, 'original'));
    firn('cluster', 'clone', '--data-dir', join(data, 'original'), join(data, 'clone'));
    const server = await serve('clone');
    await isReady(server);
    await page.goto(`${server.url}/ui`);
    await until('the badge', () => badge.isVisible());
    expect((await page.title()) === 'FirnDB (clone)', 'the tab does not say so');
    await page.screenshot({ path: 'a-clone-phone.png' });
    await page.emulateMedia({ colorScheme: 'light' });
    await page.setViewportSize({ width: 1200, height: 800 });
  });
  expect(broken.length === 0, `the script failed: ${broken}`);
  await page.close();

  const nodes = [];
  for (let n = 0; n < 3; n += 1) {
    const peer = await port();
    const how = n === 0 ? ['--init-cluster'] : ['--join', `127.0.0.1:${nodes[0].http}`];
    nodes.push(await serve(`node${n}`, '--peer-addr', `127.0.0.1:${peer}`, ...how));
    await isReady(nodes[n]);
  }
  const cluster = () => fetch(`${nodes[2].url}/v1/cluster`).then((reply) => reply.json());
  await until('three votes', async () => (await cluster()).members.filter((member) => member.role !== 'learner').length === 3);
  const watcher = await newPage({ viewport: { width: 1200, height: 700 }, hasTouch: true });
  watcher.setDefaultTimeout(5000);
  watcher.on('pageerror', (error) => broken.push(error.message));
  const shown = (selector) => watcher.locator(selector).innerText();
  // Visits every page at both widths. Each must show the badge and the banner, and fit the screen.
  const tour = async (name, badge, banner, check) => {
    for (const [path, loaded] of [['data', 'main .list, main [role=alert]'], ['health', 'figure'], ['cluster', '.stacks']]) {
      await watcher.goto(`${nodes[2].url}/ui#/${path}`);
      await watcher.locator(loaded).first().waitFor({ timeout: 20000 });
      await until(`${badge} on ${path}`, async () => badge.test(await shown('#verdict')) && banner.test(await shown('#banner')), 40);
      if (check[path]) await until(`the contents of ${path}`, async () => check[path](await shown('main')));
      for (const [device, width] of [['phone', 360], ['desktop', 1200]]) {
        await watcher.setViewportSize({ width, height: 700 });
        await watcher.screenshot({ path: `${name}-${path}-${device}.png`, fullPage: true });
        const wide = await watcher.evaluate(() => Math.max(...[document.documentElement, ...document.querySelectorAll('.scroll:has(.stacks)')].map((box) => box.scrollWidth - box.clientWidth)));
        expect(wide <= 0, `${path} is ${wide} pixels too wide for a ${device}`);
      }
    }
  };
  await step(watcher, 'a healthy cluster', async () => {
    const writes = setInterval(() => fetch(`${nodes[2].url}/v1/keys/k`, { method: 'PUT', body: 'v' }).catch(() => {}), 200);
    await until('a line in the charts', async () => (await (await fetch(`${nodes[2].url}/v1/admin/history`)).json()).samples.length >= 2);
    await tour('healthy', /healthy: tolerates 1 failure/, /^$/, {
      health: (text) => /All checks pass/.test(text) && /mean [1-9]/.test(text) && /Raft log\s+[1-9]/.test(text) && /resident [1-9]/.test(text) && /free [1-9]/.test(text),
      cluster: (text) => text.match(/● live/g)?.length === 3 && text.match(/\t\d+\.\d+\.\d+\t/g)?.length === 3,
    }).finally(() => clearInterval(writes));
  });
  await step(watcher, 'a removal names the address', async () => {
    await watcher.goto(`${nodes[2].url}/ui#/cluster`);
    const { node, http } = (await cluster()).members.at(-1);
    await watcher.getByRole('button', { name: 'Remove' }).last().click();
    const asked = await shown('#dialog');
    await watcher.screenshot({ path: 'the-question-before-a-removal.png' });
    await watcher.keyboard.press('Escape');
    expect(asked.includes(`node ${node} (${http})`), asked);
  });
  await step(watcher, 'values on touch', async () => {
    await watcher.goto(`${nodes[2].url}/ui#/health`);
    await watcher.locator('svg').first().tap();
    await until('the values', async () => /at /.test(await watcher.locator('.readout').first().innerText()));
  });
  await step(watcher, 'a deadline that a migration holds', async () => {
    const words = ['SET', 'held', 'a `b`', 'PXAT', String(2 ** 45 + Date.now() + 3600e3)];
    await fetch(`${nodes[2].url}/v1/command`, { method: 'POST', body: JSON.stringify(words) });
    await watcher.goto(`${nodes[2].url}/ui#/data`);
    await watcher.getByText('held', { exact: true }).first().click();
    await watcher.getByText(/expires in \d+ min on the source/).waitFor();
    await watcher.getByText('a `b`').waitFor();
  });
  await step(watcher, 'one status for the banner and the table', async () => {
    await watcher.goto(`${nodes[2].url}/ui#/cluster`);
    await watcher.getByRole('button', { name: 'Demote' }).first().focus();
    const json = await (await fetch(`${nodes[2].url}/v1/status`)).json();
    Object.assign(json.cluster, { state: 'degraded', summary: 'Node 1 is dead: run `firn doctor`.' });
    json.cluster.members[0].state = 'dead';
    await watcher.route('**/v1/status', (route) => route.fulfill({ json }));
    await until('the banner', async () => /is dead/.test(await shown('#banner')));
    const text = await shown('body');
    await watcher.unroute('**/v1/status');
    await watcher.reload();
    expect(/● dead/.test(text) && !text.includes('`'), text);
  });
  await step(watcher, 'a killed leader', async () => {
    await watcher.goto(`${nodes[2].url}/ui#/cluster`);
    const { leader, members } = await cluster();
    expect(members.find((member) => member.node === leader).http.endsWith(String(nodes[0].http)), 'the first node leads');
    await watcher.getByText(`Node ${leader} is the leader`).waitFor();
    nodes[0].child.kill('SIGKILL');
    await until('another one leads', async () => /Node (\d+) is the leader/.exec(await watcher.locator('main').innerText())?.[1] !== String(leader));
    await until('it is in the history', async () => /, term \d/.test(await watcher.locator('main').innerText()));
  });
  await step(watcher, 'a degraded cluster', () => tour('degraded', /degraded/, /Node 1 is dead.*no further failure/, {
    health: (text) => /needs attention/.test(text) && !/All checks pass/.test(text),
    cluster: (text) => /● dead/.test(text),
  }));
  await step(watcher, 'a cluster without a quorum', async () => {
    nodes[1].child.kill('SIGKILL');
    await tour('no-quorum', /no quorum/, /reaches no quorum/, {
      health: (text) => !/All checks pass/.test(text),
      cluster: (text) => /no leader/.test(text) && text.match(/● live/g)?.length === 1,
    });
  });
  expect(broken.length === 0, `the script failed: ${broken}`);
});
