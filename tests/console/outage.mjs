// The pages that refresh themselves do not stay green when their server hangs or is gone.

import assert from 'node:assert/strict';
import { port, run, step } from './harness.mjs';
import { eventually, Visitor } from './visitor.mjs';

await run(async () => {
  for (const name of ['cluster', 'health', 'shards']) {
    const flags = ['--peer-addr', `127.0.0.1:${await port()}`, '--init-cluster'];
    const { server, page, request, visit, shoot, errors } = await Visitor.start(name, ...flags);
    const warning = page.getByText('The page shows the last known state.');
    const hasGreen = () => page.locator('main .good').evaluateAll((nodes) => {
      const faint = getComputedStyle(document.getElementById('user')).color;
      return nodes.some((node) => getComputedStyle(node).color !== faint);
    });
    if (name === 'shards') await request('POST', 'shards/enable', {});

    await step(page, `${name} while the server hangs`, async () => {
      await visit(`#/${name}`);
      await eventually(hasGreen, true);
      server.child.kill('SIGSTOP');
      await eventually(hasGreen, false).finally(() => server.child.kill('SIGCONT'));
      await eventually(hasGreen, true);
      await warning.waitFor({ state: 'detached' });
    });
    await step(page, `${name} when the server is gone`, async () => {
      server.child.kill('SIGKILL');
      await eventually(hasGreen, false);
      await warning.waitFor();
      await shoot(`gone-${name}`);
    });
    assert.deepEqual(errors, []);
    await page.close();
  }
});
