// What the tests of the npm package share: the installed package, and a store whose every reply a test writes.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

/** After this many turns of the event loop, a client has done all that it can do without a reply or a timer. */
const SETTLING_TURNS = 5;
const STATUS_UNAVAILABLE = 503;
const UNTIL_TIMEOUT_MS = 60_000;
const UNTIL_INTERVAL_MS = 10;
/** It runs on when a test stops the clock. */
const realNow = performance.now.bind(performance);

/** The package is installed in the working directory, not beside this file. */
export function importInstalled(file = 'index.js') {
  const index = createRequire(`${process.cwd()}/`).resolve('firn-client');
  return import(index.replace(/index.js$/, file));
}

const { Client } = await importInstalled();

export const times = (length, make) => Array.from({ length }, (_, index) => make(index));

export async function settle() {
  for (let turn = 0; turn < SETTLING_TURNS; turn++) await new Promise(setImmediate);
}

/** Returns an object that gets the `value` or the `error` of a call when that has ended. */
export function track(call) {
  const state = { hasEnded: false };
  call.then(
    (value) => Object.assign(state, { hasEnded: true, value }),
    (error) => Object.assign(state, { hasEnded: true, error }),
  );
  return state;
}

/** Like `AbortSignal.timeout`, whose timer cannot be mocked. */
function abortAfter(ms) {
  const controller = new AbortController();
  setTimeout(() => controller.abort(new DOMException('timed out', 'TimeoutError')), ms);
  return controller.signal;
}

/** A request that waits for the test to reply. */
class Request {
  /** Whether the reply to a group asks for IDs. */
  welcomesIds = false;
  #respond;
  #stream;

  constructor(url, { method, headers, body, signal }) {
    this.url = new URL(url);
    this.method = method;
    this.headers = headers;
    this.body = body;
    this.signal = signal;
    this.isGroup = this.url.pathname === '/v1/group';
    this.groupId = this.url.searchParams.get('group_id');
    this.ops = typeof body === 'string' ? JSON.parse(body).ops : undefined;
    this.response = new Promise((resolve) => (this.#respond = resolve));
  }

  reply(body, status = 200, headers = {}) {
    const text = typeof body === 'string' ? body : JSON.stringify(body);
    this.#respond(new Response(text, { status, headers }));
  }

  refuse(code, members = {}) {
    this.reply({ code, detail: 'scripted', ...members }, STATUS_UNAVAILABLE);
  }

  /** Replies to a lone get. */
  replyValue(value) {
    this.reply(value, 200, { etag: '"1"', 'content-length': String(value.length) });
  }

  /** Replies to a batch. */
  apply() {
    this.reply({ versions: this.ops.map(() => 1) });
  }

  /** Sends a piece of the reply to a group. */
  write(text) {
    if (!this.#stream) {
      const body = new ReadableStream({ start: (stream) => (this.#stream = stream) });
      const headers = { 'content-type': 'application/x-ndjson' };
      if (this.welcomesIds) headers['kv-group-ids'] = 'welcome';
      this.#respond(new Response(body, { headers }));
    }
    this.#stream.enqueue(new TextEncoder().encode(text));
  }

  line(line) {
    this.write(`${JSON.stringify(line)}\n`);
  }

  end() {
    this.write('');
    this.#stream.close();
  }

  /** Gives each operation of a group the same line. */
  answerAll(line = { version: 1 }) {
    this.ops.forEach((_, index) => this.line({ index, ...line }));
    this.end();
  }
}

/** Has a client whose requests go to the test, and whose clock moves only with `pass` and `jump`. */
export class ScriptedStore {
  /** Returns the headers of the reply to a probe. */
  onProbe = () => ({});
  #requests = [];
  #timers;
  #nowMs = 0;

  constructor({ mock }, settings = {}, addresses = 'first:1') {
    mock.method(performance, 'now', () => this.#nowMs);
    mock.method(Date, 'now', () => this.#nowMs);
    mock.timers.enable({ apis: ['setTimeout'] });
    mock.method(AbortSignal, 'timeout', abortAfter);
    this.#timers = mock.timers;
    this.db = new Client(addresses, { ...settings, fetch: (url, init) => this.#receive(url, init) });
  }

  /** Returns the requests that have arrived since the last call. */
  async take() {
    await settle();
    return this.#requests.splice(0);
  }

  async takeOne() {
    const requests = await this.take();
    assert.equal(requests.length, 1);
    return requests[0];
  }

  /** Leaves requests unanswered. With four, the client groups its further calls. */
  occupy(count = 4) {
    times(count, () => track(this.db.createNamespace('busy')));
    // They must not be taken for silent, and be sent again.
    const numbers = this.#requests.splice(0).map(({ headers }) => headers['kv-call'].split('-')[1]);
    this.onProbe = () => ({ 'kv-calls': numbers.join(',') });
  }

  /** Moves the clock without running a timer, as when the machine sleeps. */
  jump(ms) {
    this.#nowMs += ms;
  }

  async pass(ms, stepMs = 50) {
    await settle();
    for (let leftMs = ms; leftMs > 0; leftMs -= stepMs) {
      this.#nowMs += Math.min(stepMs, leftMs);
      this.#timers.tick(Math.min(stepMs, leftMs));
      await settle();
    }
  }

  async #receive(url, init) {
    if (url.endsWith('/livez')) return new Response('', { headers: this.onProbe() });
    const request = new Request(url, init);
    this.#requests.push(request);
    return request.response;
  }
}

/** Polls until the function returns something true, and returns that. */
export async function until(what, poll) {
  const deadline = realNow() + UNTIL_TIMEOUT_MS;
  for (;;) {
    const result = await poll();
    if (result) return result;
    assert.ok(realNow() < deadline, `waited in vain for ${what}`);
    await sleep(UNTIL_INTERVAL_MS);
  }
}

/** Sets what the proxy does next, and returns the requests that it got since the last call. */
export async function scriptProxy(steps = '') {
  const response = await fetch(`http://${process.env.PROXY}/script`, { method: 'POST', body: steps });
  return (await response.text()).split('\n').filter(Boolean);
}

/** Starts a module in the project of the installed package. The test kills it at its end. */
export function startProgram(context, source, options = {}) {
  const stdio = ['pipe', 'pipe', 'inherit'];
  const program = spawn(process.execPath, ['--input-type=module', '--eval', source], { stdio, ...options });
  context.after(() => program.kill('SIGKILL'));
  return program;
}
