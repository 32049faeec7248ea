// A server, and a page that uses its console as a person does.

import assert from 'node:assert/strict';
import { isDeepStrictEqual } from 'node:util';
import { isReady, newPage, serve, until } from './harness.mjs';

const TIMEOUT_S = 20;
const HEIGHT = 800;
const WIDTHS = { phone: 360, desktop: 1200 };

/** @type {(read: () => unknown, expected: unknown) => Promise<void>} */
export async function eventually(read, expected) {
  let last;
  const matches = async () => {
    last = await read();
    return isDeepStrictEqual(last, expected);
  };
  await until('a value', matches, TIMEOUT_S).catch(() => assert.deepEqual(last, expected));
}

export class Visitor {
  /** @type {Record<string, string>} The credentials of the test's own requests. */
  headers = {};
  /** @type {string[]} The exceptions that the page has not caught. */
  errors = [];

  /** @type {(name: string, ...flags: string[]) => Promise<Visitor>} */
  static async start(name, ...flags) {
    const server = await serve(name, ...flags);
    await isReady(server);
    return new Visitor(server, await newPage({ viewport: { width: WIDTHS.desktop, height: HEIGHT } }));
  }

  /**
   * @param {{ url: string, http: number, child: import('node:child_process').ChildProcess }} server
   * @param {import('playwright-core').Page} page
   */
  constructor(server, page) {
    this.server = server;
    this.page = page;
    this.pane = page.locator('section.card');
    this.dialog = page.locator('dialog[open]');
    page.setDefaultTimeout(TIMEOUT_S * 1000);
    page.on('pageerror', (error) => this.errors.push(error.message));
  }

  /** @type {(method: string, path: string, body?: unknown) => Promise<any>} A Buffer is sent as it is. */
  request = async (method, path, body) => {
    const sent = Buffer.isBuffer(body) ? body : JSON.stringify(body);
    const reply = await fetch(`${this.server.url}/v1/${path}`, { method, body: sent, headers: this.headers });
    const text = await reply.text();
    assert.ok(reply.ok, `${path}: ${text}`);
    return JSON.parse(text || 'null');
  };

  /** @type {(...words: unknown[]) => Promise<any>} */
  redis = async (...words) => (await this.request('POST', 'command', words)).reply;

  /** @type {(hash: string) => Promise<void>} */
  visit = async (hash) => {
    await this.page.goto('about:blank');
    await this.page.goto(`${this.server.url}/ui${hash}`);
  };

  /** @type {(key: string) => Promise<void>} */
  open = (key) => this.visit(`#/data/default/?key=${encodeURIComponent(key)}`);

  /** @type {(name: string, within?: import('playwright-core').Locator) => Promise<void>} */
  press = (name, within = this.page) => within.getByRole('button', { name, exact: true }).click();

  /** @type {(label: string) => import('playwright-core').Locator} The control with this label, in a form. */
  field = (label) => this.page.locator('form').getByLabel(label, { exact: true });

  /** @type {(text: string) => import('playwright-core').Locator} The row of a table that has this cell. */
  row = (text) => this.page.locator('tbody tr').filter({ has: this.page.getByText(text, { exact: true }) });

  /** @type {(name: string) => Promise<void>} Leaves a screenshot for each device, on which the page must fit. */
  shoot = async (name) => {
    for (const [device, width] of Object.entries(WIDTHS)) {
      await this.page.setViewportSize({ width, height: HEIGHT });
      await this.page.screenshot({ path: `view-${name}-${device}.png` });
      const excess = await this.page.locator('html, dialog').evaluateAll(
        (boxes) => Math.max(...boxes.map((box) => box.scrollWidth - box.clientWidth)));
      assert.ok(excess <= 0, `${name} is ${excess} pixels too wide for a ${device}`);
    }
  };
}
