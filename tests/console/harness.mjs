// What the console's tests share: servers, the browser, and steps that leave a screenshot.

import { execFileSync, spawn } from 'node:child_process';
import { mkdtempSync, rmSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { chromium } from 'playwright-core';

const [, , binary, browserPath] = process.argv;
export const data = mkdtempSync(join(tmpdir(), 'firn-console-'));
const servers = [];
let failures = 0;

export const port = () => new Promise((resolve) => {
  const server = createServer().listen(0, '127.0.0.1', () => {
    const { port: free } = server.address();
    server.close(() => resolve(free));
  });
});

export const firn = (...words) => execFileSync(binary, words);

export async function serve(name, ...flags) {
  const http = await port();
  const child = spawn(binary, ['serve', '--data-dir', join(data, name), '--http', `127.0.0.1:${http}`, '--resp', 'off', '--log-level', 'error', ...flags], { stdio: 'inherit' });
  const server = { child, url: `http://127.0.0.1:${http}`, http };
  servers.push(server);
  return server;
}

export async function until(what, probe, seconds = 20) {
  const end = Date.now() + seconds * 1000;
  for (;;) {
    const found = await Promise.resolve().then(probe).catch(() => null);
    if (found) return found;
    if (Date.now() > end) throw new Error(`not within ${seconds} s: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

export const isReady = (server) => until(`${server.url} is ready`, async () => (await fetch(`${server.url}/readyz`)).ok);

export async function step(page, name, action) {
  try {
    await action();
    console.log(`ok      ${name}`);
  } catch (error) {
    failures += 1;
    console.log(`FAILED  ${name}: ${error.message}`);
  }
  await page.screenshot({ path: `${name.replace(/\W+/g, '-')}.png` }).catch(() => {});
}

export function expect(is, what) {
  if (!is) throw new Error(what);
}

const browser = await chromium.launch({ executablePath: browserPath, args: ['--disable-quic', '--no-first-run', '--disable-background-networking', '--disable-component-update', '--disable-sync'] });

// With CONSOLE_SOURCE, the console's files come from that directory instead of the binary.
export async function newPage(options) {
  const page = await browser.newPage(options);
  const source = process.env.CONSOLE_SOURCE;
  if (source) {
    await page.route(/\/ui(\/\w+\.\w+)?$/, (route) => route.fulfill({ path: join(source, route.request().url().split('/ui')[1] || 'index.html') }));
  }
  return page;
}

// Runs the steps, stops everything, and exits with status 1 if a step failed.
export async function run(steps) {
  try {
    await steps();
  } catch (error) {
    failures += 1;
    console.log(`FAILED  ${error.message}`);
  } finally {
    await browser.close();
    for (const { child } of servers) child.kill('SIGKILL');
    rmSync(data, { recursive: true, force: true, maxRetries: 5 });
  }
  process.exit(failures ? 1 : 0);
}
