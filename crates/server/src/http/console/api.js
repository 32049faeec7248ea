// @ts-nocheck
// Requests to this server, with what the user has typed in.

const KEPT = 'firn.authorization';

// For this tab, and gone with it.
let authorization = sessionStorage.getItem(KEPT);
export let user = sessionStorage.getItem('firn.user') || '';

// The server's messages are written for a terminal, with commands in backticks.
export const prose = (text) => text.replace(/`([^`]+)`/g, '\u201c$1\u201d');

// The replies that have messages, and the members that hold them. Stored data is never changed.
const REPORTS = /^\/v1\/(status|cluster|shards|admin\/history)\b/;
const MESSAGES = new Set(['summary', 'detail', 'reason', 'trouble', 'error', 'last_error', 'text']);
const reviveMessage = (name, value) => (MESSAGES.has(name) && typeof value === 'string' ? prose(value) : value);

export class Refused extends Error {
  constructor(status, problem) {
    super(prose(problem.detail || problem.title || `status ${status}`));
    this.status = status;
    this.code = problem.code;
  }
}

function bytesOf(text) {
  return new TextEncoder().encode(text);
}

export function base64(bytes) {
  let text = '';
  for (const byte of bytes) text += String.fromCharCode(byte);
  return btoa(text);
}

export function fromBase64(text) {
  return Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
}

// `false`: no server has given out such a token.
export function signIn(name, secret) {
  if (!name && /[^\x21-\x7e]/.test(secret)) return false;
  user = name;
  // Without a name it is a token.
  authorization = name ? `Basic ${base64(bytesOf(`${name}:${secret}`))}` : `Bearer ${secret}`;
  sessionStorage.setItem(KEPT, authorization);
  sessionStorage.setItem('firn.user', name);
  return true;
}

export function signOut() {
  authorization = null;
  user = '';
  sessionStorage.removeItem(KEPT);
  sessionStorage.removeItem('firn.user');
}

export const isSignedIn = () => authorization !== null;

// The answer, or an error that says why there is none.
export async function ask(path, options = {}) {
  const headers = { ...options.headers };
  const sentWith = authorization;
  if (sentWith) headers.Authorization = sentWith;
  let reply;
  try {
    // The browser must not ask for a password by itself.
    reply = await fetch(path, { ...options, headers, credentials: 'omit', cache: 'no-store' });
  } catch (error) {
    if (error.name === 'AbortError') throw error;
    throw new Refused(0, { detail: 'Cannot reach the server.' });
  }
  if (!reply.ok) {
    const problem = await reply.json().catch(() => ({}));
    const error = new Refused(reply.status, problem);
    // A late reply says nothing about credentials that were typed in since.
    if (reply.status === 401 && sentWith === authorization) {
      dispatchEvent(new CustomEvent('unauthenticated', { detail: error }));
    }
    throw error;
  }
  return reply;
}

export async function json(path, options) {
  const text = await (await ask(path, options)).text();
  return JSON.parse(text, REPORTS.test(path) ? reviveMessage : undefined);
}

// Whoever asks for the status, all parts of the page get it, so that they agree.
export async function loadStatus(options) {
  const status = await json('/v1/status', options);
  dispatchEvent(new CustomEvent('status', { detail: status }));
  return status;
}

export const post = (path, body, send = ask) =>
  send(path, { method: 'POST', body: JSON.stringify(body), headers: { 'Content-Type': 'application/json' } });

const word = (given) => (given instanceof Uint8Array ? { b64: base64(given) } : String(given));

// One command of Redis on a namespace. Arguments are texts or bytes.
export const command = (ns, ...words) => sendCommand(ask, ns, ...words);

// The same, through a function like `ask`.
export async function sendCommand(send, ns, ...words) {
  const reply = await post(`${place(ns)}/command`, words.map(word), send);
  return (await reply.json()).reply;
}

// Several commands as one transaction. The reply of a command that fails is { error }.
export async function commands(ns, list) {
  const reply = await post(`${place(ns)}/command`, list.map((words) => words.map(word)));
  return (await reply.json()).replies;
}

export function place(ns) {
  // Browsers take these for steps in the path.
  if (ns === '.' || ns === '..') throw new Refused(0, { detail: `A browser cannot open the namespace "${ns}". Use the firn command instead.` });
  return ns === 'default' ? '/v1' : `/v1/ns/${encodeURIComponent(ns)}`;
}

export const base64url = (bytes) => base64(bytes).replaceAll('+', '-').replaceAll('/', '_').replace(/=+$/, '');

// A key of any bytes in a path.
export const keyPath = (ns, key) => `${place(ns)}/keys/${base64url(key)}?key_enc=base64url`;

// What a range says of one key: its version and its type. Null: it does not exist.
export async function lookUp(ns, key) {
  // Who may only use keys with a beginning may not ask beyond.
  const end = base64url(Uint8Array.of(...key, 0));
  const page = await json(`${place(ns)}/range?start=${base64url(key)}&end=${end}&key_enc=base64url&enc=base64&limit=1&keys_only`);
  return page.entries[0] || null;
}

// The lines of a stream as they come, until `signal` ends it.
export async function* lines(path, signal) {
  const reply = await ask(path, { headers: { Accept: 'application/x-ndjson' }, signal });
  const reader = reply.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    const parts = (rest + value).split('\n');
    rest = parts.pop();
    for (const part of parts) if (part) yield JSON.parse(part);
  }
}
