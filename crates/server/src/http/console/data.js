// Namespaces, keys in order, one value: as it is, to change, to delete.

import { ask, base64, command, fromBase64, json, keyPath, lines, lookUp, place, Refused } from './api.js';
import { button, count, make, note, question, size, table, until } from './page.js';

const PAGE = 500;
const SHOWN_BYTES = 1 << 20;
const ELEMENTS = 200;
// JSON is indented so often at most.
const DEEPEST = 40;

const encode = (text) => new TextEncoder().encode(text);

// `isPart`: the last letter may be cut.
function textOf(bytes, isPart = false) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isPart });
  } catch {
    return null;
  }
}

// Bytes of a key for people: what is no text is \xNN.
export function readable(bytes) {
  const text = textOf(bytes);
  if (text !== null && !text.trim()) return JSON.stringify(text);
  if (text !== null) return text.replace(/[\x00-\x1f\x7f]/g, (c) => `\\x${c.charCodeAt(0).toString(16).padStart(2, '0')}`);
  return [...bytes].map((b) => (b > 31 && b < 127 ? String.fromCharCode(b) : `\\x${b.toString(16).padStart(2, '0')}`)).join('');
}

const keyOf = (entry) => (entry.key_b64 === undefined ? encode(entry.key) : fromBase64(entry.key_b64));

// ---- how values are shown ----

const PICTURES = [['image/png', [0x89, 0x50, 0x4e, 0x47]], ['image/jpeg', [0xff, 0xd8, 0xff]], ['image/gif', [0x47, 0x49, 0x46, 0x38]], ['image/webp', [0x52, 0x49, 0x46, 0x46]]];
const pictureOf = (bytes) => (PICTURES.find(([, magic]) => magic.every((byte, at) => bytes[at] === byte)) || [])[0];

// JSON with a line for each member, and otherwise as it is: numbers keep their digits, members their order.
function jsonOf(text) {
  if (!/^\s*[[{]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  const out = [];
  let [depth, last] = [0, ''];
  const line = () => `\n${'  '.repeat(Math.min(depth, DEEPEST))}`;
  for (const [part] of text.matchAll(/"(?:[^"\\]|\\.)*"|[[\]{}:,]|[^\s"[\]{}:,]+/g)) {
    const [isFirst, closes] = ['[{'.includes(last) && last !== '', ']}'.includes(part)];
    if (closes) depth -= 1;
    // An empty one stays on its line.
    if (isFirst !== closes) out.push(line());
    out.push(part);
    if ('[{'.includes(part)) depth += 1;
    else if (part === ',') out.push(line());
    else if (part === ':') out.push(' ');
    last = part;
  }
  return out.join('');
}

function hexOf(bytes) {
  const rows = [];
  for (let at = 0; at < Math.min(bytes.length, 1 << 16); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const hex = row.map((b) => b.toString(16).padStart(2, '0')).join(' ').padEnd(47);
    const text = row.map((b) => (b > 31 && b < 127 ? String.fromCharCode(b) : '.')).join('');
    rows.push(`${at.toString(16).padStart(8, '0')}  ${hex}  ${text}`);
  }
  return rows.join('\n') + (bytes.length > 1 << 16 ? '\n…' : '');
}

function viewOf(form, bytes) {
  if (form === 'picture') {
    const url = URL.createObjectURL(new Blob([bytes], { type: pictureOf(bytes) }));
    return make('img', { src: url, alt: 'Image preview of the value', onload: () => URL.revokeObjectURL(url) });
  }
  const text = { text: (b) => textOf(b, true), json: (b) => jsonOf(textOf(b)), hex: hexOf }[form](bytes);
  return make('pre', { class: form, tabindex: '0' }, text);
}

// ---- one key ----

async function read(ns, key) {
  const reply = await ask(keyPath(ns, key));
  const length = Number(reply.headers.get('content-length'));
  const parts = [];
  let got = 0;
  const reader = reply.body.getReader();
  while (got < SHOWN_BYTES) {
    const { done, value } = await reader.read();
    if (done) break;
    parts.push(value);
    got += value.length;
  }
  if (got >= SHOWN_BYTES) reader.cancel();
  const whole = new Uint8Array(got);
  const bytes = whole.subarray(0, SHOWN_BYTES);
  let at = 0;
  for (const part of parts) {
    whole.set(part, at);
    at += part.length;
  }
  return {
    bytes,
    length: length || got,
    isWhole: length ? got === length && got <= SHOWN_BYTES : got < SHOWN_BYTES,
    version: reply.headers.get('etag'),
    expires: reply.headers.get('kv-expires-at'),
  };
}

// What the field for the expiry means as a parameter; `kept` is the moment that the key has.
function expiryOf(text, kept) {
  const given = text.trim();
  if (given === 'unchanged') return kept ? `&expires_at=${encodeURIComponent(kept)}` : '';
  return given && given !== 'never' ? `&ttl=${encodeURIComponent(given)}` : '';
}

class Pane {
  constructor(root, ns, changed, failed) {
    Object.assign(this, { root, ns, changed, failed });
  }

  fill(...children) {
    this.root.replaceChildren(make('div', { class: 'back' }, button('← Keys', () => this.close())), ...children);
  }

  close() {
    this.key = null;
    this.root.parentElement.classList.remove('open');
    this.root.replaceChildren(make('p', { class: 'faint' }, 'Select a key.'));
  }

  async open(key) {
    this.key = key;
    this.root.parentElement.classList.add('open');
    this.fill(make('p', { class: 'faint' }, 'Loading…'));
    // Another key may have been chosen before the answer is there.
    const is = () => this.key === key;
    try {
      const found = await read(this.ns, key);
      if (is()) this.value(found);
    } catch (error) {
      if (!is()) return;
      if (error.code === 'wrong_type') await this.collection().catch((other) => is() && this.wrong(other));
      else this.wrong(error);
    }
  }

  wrong(error) {
    if (error.status === 401) this.failed(error);
    else if (error.status === 404) {
      this.changed(this.key);
      this.fill(make('h1', { class: 'key' }, readable(this.key)), note('The key no longer exists.'));
    }
    else this.fill(note(error.message, 'bad'));
  }

  head(facts) {
    return [make('h1', { class: 'key' }, readable(this.key)), make('p', { class: 'faint' }, facts.filter(Boolean).join(' · '))];
  }

  value(found) {
    const { bytes, version, expires } = found;
    const text = textOf(bytes, !found.isWhole);
    const forms = [text !== null && jsonOf(text) !== null && 'json', text !== null && 'text', pictureOf(bytes) && 'picture', 'hex'].filter(Boolean);
    const form = pictureOf(bytes) ? 'picture' : forms[0];
    const view = make('div', {}, viewOf(form, bytes));
    const choose = make('select', { onchange: () => view.replaceChildren(viewOf(choose.value, bytes)) },
      forms.map((name) => make('option', { value: name, selected: name === form }, name === 'json' ? 'JSON' : name)));
    // A text field has one kind of line end.
    const ends = text !== null && text.includes('\r') ? (/[^\r]\n|^\n|\r(?!\n)/.test(text) ? null : '\r\n') : '\n';
    const edit = button('Edit', () => this.edit(found, text, ends), { disabled: text === null || ends === null || !found.isWhole });
    const facts = [size(found.length), `version ${version.replaceAll('"', '')}`, expires ? `expires ${until(expires * 1000)}` : 'does not expire',
      !found.isWhole && `showing the first ${size(bytes.length)}`];
    this.fill(...this.head(facts),
      make('div', { class: 'bar' }, make('label', {}, 'View as', choose), edit, button('Delete', () => this.remove(version), { class: 'danger' })),
      view);
  }

  edit(found, text, ends) {
    const { key } = this;
    const area = make('textarea', { 'aria-label': 'Value', spellcheck: 'false', value: text });
    const expiry = make('input', { value: found.expires ? 'unchanged' : 'never', size: '10', list: 'expiries' });
    this.fill(...this.head(['Saving fails if another client has changed the key since you opened it.']), area,
      make('div', { class: 'bar' }, make('label', {}, 'Expires in', expiry), make('span', { class: 'faint' }, '30s, 5m, 2h, 7d, never'),
        button('Save', () => this.save(key, found, encode(area.value.replaceAll('\n', ends)), expiry.value), { class: 'main' }),
        button('Cancel', () => this.value(found))));
    area.focus();
  }

  // Another key may be chosen before this one is written.
  async save(key, found, bytes, expiry) {
    const path = keyPath(this.ns, key) + expiryOf(expiry, found.expires);
    const condition = found.version ? { 'If-Match': found.version } : { 'If-None-Match': '*' };
    try {
      await ask(path, { method: 'PUT', body: bytes, headers: condition });
      this.changed();
      if (this.key === key) await this.open(key);
    } catch (error) {
      if (error.status === 412) await this.conflict(key, found, bytes, expiry).catch((other) => this.say(key, other.message));
      else this.say(key, error.message);
    }
  }

  say(key, text) {
    this.root.querySelector('.note.bad')?.remove();
    this.root.prepend(note(this.key === key ? text : `${readable(key)}: ${text}`, 'bad'));
  }

  async conflict(key, found, bytes, expiry) {
    const now = await lookUp(this.ns, key);
    const what = now ? 'The key has been modified since you opened it.' : 'The key has been deleted since you opened it.';
    const answers = [{ text: 'Overwrite', value: 'mine', kind: 'danger' }, now && { text: 'Show current value', value: 'theirs', kind: 'main' }].filter(Boolean);
    const answer = await question('Write conflict', [make('p', { class: 'key' }, readable(key)), make('p', {}, `${what} Your change was not saved.`)], answers);
    if (answer === 'theirs') await this.open(key);
    if (answer === 'mine') await this.save(key, { ...found, version: now && `"${now.version}"` }, bytes, expiry);
  }

  async remove(version) {
    const { key } = this;
    const answer = await question('Delete this key?', make('p', { class: 'key' }, readable(key)), [{ text: 'Delete', value: true, kind: 'danger' }]);
    if (!answer) return;
    try {
      await ask(keyPath(this.ns, key), { method: 'DELETE', headers: { 'If-Match': version } });
    } catch (error) {
      const isThere = error.status !== 412 || (await lookUp(this.ns, key).catch(() => true));
      if (isThere) {
        this.say(key, error.status === 412 ? 'The key was not deleted, because it has been modified since you opened it.' : error.message);
        return;
      }
    }
    this.changed(key);
    if (this.key === key) this.close();
  }

  // ---- hashes, lists and the rest ----

  async collection() {
    const { ns, key } = this;
    const [kind, entry] = [await command(ns, 'TYPE', key), await lookUp(ns, key)];
    if (!entry || !LENGTHS[kind]) throw new Refused(404, {});
    const [length, ttl] = [await command(ns, LENGTHS[kind], key), await command(ns, 'PTTL', key)];
    const holder = make('div');
    let next = 0;
    const rows = [];
    const more = button('More', () => load().catch((error) => holder.append(note(error.message, 'bad'))));
    const load = async () => {
      const [found, after] = await ELEMENTS_OF[kind](ns, key, next);
      rows.push(...found);
      next = after;
      more.hidden = next === null;
      holder.replaceChildren(table(HEADS[kind], rows, 'No elements.'));
    };
    await load();
    if (this.key !== key) return;
    const facts = [kind === 'zset' ? 'sorted set' : kind, `${count(length)} elements`, ttl >= 0 ? `expires ${until(Date.now() + ttl)}` : 'does not expire'];
    this.fill(...this.head(facts), make('div', { class: 'bar' }, button('Delete', () => this.remove(`"${entry.version}"`), { class: 'danger' })), holder, more, this.prompt(kind));
  }

  // Elements are changed by the commands that programs use, too.
  prompt(kind) {
    const line = make('input', { value: `${EXAMPLES[kind]}`, spellcheck: 'false', 'aria-label': 'Command' });
    const out = make('pre', { hidden: true });
    return make('form', { onsubmit: async (event) => {
      event.preventDefault();
      try {
        const reply = await command(this.ns, ...wordsOf(line.value).map((word) => (word === 'KEY' ? this.key : word)));
        this.changed();
        await this.collection().catch((error) => this.wrong(error));
        this.root.append(make('pre', {}, JSON.stringify(reply, null, 1)));
      } catch (error) {
        out.hidden = false;
        out.textContent = error.message;
      }
    } }, make('h2', {}, 'Run a command'), make('div', { class: 'bar' }, make('span', { class: 'wide' }, line), make('button', {}, 'Run')),
    make('p', { class: 'faint' }, 'KEY is replaced with the selected key.'), out);
  }
}

// The words of a line, with the quotes and escapes of redis-cli.
function wordsOf(line) {
  const escapes = { n: 10, r: 13, t: 9, a: 7, b: 8 };
  const words = line.match(/"(?:[^"\\]|\\.)*"(?!\S)|'(?:[^'\\]|\\.)*'(?!\S)|[^\s"']+(?!\S)/g) || [];
  if (words.join('').replace(/\s/g, '') !== line.replace(/\s/g, '')) throw new Refused(0, { detail: 'Quotes must enclose a whole argument, as in \'{"a": 1}\'.' });
  return words.map((word) => {
    if (word[0] === "'") return word.slice(1, -1).replaceAll("\\'", "'");
    if (word[0] !== '"') return word;
    const parts = [...word.slice(1, -1).matchAll(/\\x([0-9a-f]{2})|\\(.)|[^\\]+/gi)];
    return Uint8Array.from(parts.flatMap(([whole, hex, letter]) => {
      if (hex) return [parseInt(hex, 16)];
      if (letter) return escapes[letter] ? [escapes[letter]] : [...encode(letter)];
      return [...encode(whole)];
    }));
  });
}

const LENGTHS = { hash: 'HLEN', list: 'LLEN', set: 'SCARD', zset: 'ZCARD', stream: 'XLEN' };
const HEADS = { hash: ['Field', 'Value'], list: ['#Index', 'Element'], set: ['Member'], zset: ['#Score', 'Member'], stream: ['ID', 'Fields'] };
const EXAMPLES = { hash: 'HSET KEY field value', list: 'RPUSH KEY element', set: 'SADD KEY member', zset: 'ZADD KEY 1 member', stream: 'XADD KEY * field value' };

const shown = (word) => {
  if (word && word.b64 !== undefined) return readable(fromBase64(word.b64));
  return typeof word === 'object' ? JSON.stringify(word) : String(word);
};
const pairs = (list) => (Array.isArray(list) ? list.flatMap((item, at) => (at % 2 ? [] : [[shown(item), shown(list[at + 1])]])) : Object.entries(list).map(([name, value]) => [name, shown(value)]));

async function scan(ns, key, name, cursor) {
  const [next, found] = await command(ns, name, key, cursor, 'COUNT', ELEMENTS);
  return [found, Number(next) === 0 ? null : next];
}

async function span(ns, key, words, at, row) {
  const found = await command(ns, words[0], key, at, at + ELEMENTS - 1, ...words.slice(1));
  return [found.map((item, nth) => row(item, at + nth)), found.length < ELEMENTS ? null : at + ELEMENTS];
}

// Rows from a place on, and where to go on.
const ELEMENTS_OF = {
  hash: async (ns, key, cursor) => {
    const [found, next] = await scan(ns, key, 'HSCAN', cursor);
    return [pairs(found), next];
  },
  set: async (ns, key, cursor) => {
    const [found, next] = await scan(ns, key, 'SSCAN', cursor);
    return [found.map((member) => [shown(member)]), next];
  },
  list: (ns, key, at) => span(ns, key, ['LRANGE'], at, (item, position) => [String(position), shown(item)]),
  zset: (ns, key, at) => span(ns, key, ['ZRANGE', 'WITHSCORES'], at, ([member, score]) => [shown(score), shown(member)]),
  stream: async (ns, key, from) => {
    const found = await command(ns, 'XRANGE', key, from ? `(${from}` : '-', '+', 'COUNT', ELEMENTS);
    const last = found.length ? found[found.length - 1][0] : null;
    return [found.map(([id, fields]) => [id, pairs(fields).map((pair) => pair.join(': ')).join(', ')]), found.length < ELEMENTS ? null : last];
  },
};

// ---- all keys ----

export async function show(main, [ns = 'default', prefix = ''], failed) {
  const { namespaces } = await json('/v1/ns');
  const names = namespaces.map(({ name }) => name);
  if (!names.includes(ns)) names.unshift(ns);
  const go = (where, begin) => {
    const hash = `#/data/${encodeURIComponent(where)}/${encodeURIComponent(begin)}`;
    // The same again looks again.
    if (location.hash === hash) dispatchEvent(new Event('hashchange'));
    else location.hash = hash;
  };
  const choose = make('select', { 'aria-label': 'Namespace', onchange: () => go(choose.value, '') },
    names.map((name) => make('option', { value: name, selected: name === ns }, name)));
  const search = make('input', { type: 'search', 'data-search': true, value: prefix, placeholder: 'key prefix  ( / )', 'aria-label': 'Key prefix' });
  const list = make('div', { class: 'list', role: 'group', 'aria-label': 'Keys', onkeydown: step });
  const more = button('More', () => load());
  const root = make('section', { class: 'card', 'aria-label': 'Value', 'aria-live': 'polite' }, make('p', { class: 'faint' }, 'Select a key.'));
  const stop = new AbortController();
  let [cursor, isLoading] = [null, false];

  const load = async () => {
    if (isLoading) return;
    isLoading = true;
    try {
      const query = `prefix=${encodeURIComponent(prefix)}&limit=${PAGE}&keys_only` + (cursor ? `&cursor=${encodeURIComponent(cursor)}` : '');
      const page = await json(`${place(ns)}/range?${query}`, { signal: stop.signal });
      more.remove();
      list.append(...page.entries.map(row));
      cursor = page.next_cursor;
      if (cursor) list.append(more);
      else if (!list.children.length) list.append(make('p', { class: 'faint', style: null }, prefix ? 'No keys have this prefix.' : 'No keys.'));
    } catch (error) {
      failed(error);
    } finally {
      isLoading = false;
    }
  };
  const row = (entry) => {
    const key = keyOf(entry);
    const open = (event) => {
      list.querySelector('[aria-current]')?.removeAttribute('aria-current');
      event.currentTarget.setAttribute('aria-current', 'true');
      pane.open(key);
    };
    const item = button('', open, { 'data-key': base64(key) });
    item.append(make('span', { class: 'key' }, readable(key)), make('span', { class: 'faint' }, entry.type || '', entry.expires_at_ms ? ' ⏱' : ''));
    return item;
  };
  const pane = new Pane(root, ns, (gone) => {
    if (gone) list.querySelector(`[data-key="${CSS.escape(base64(gone))}"]`)?.remove();
  }, failed);

  const add = async () => {
    const key = make('input', { 'aria-label': 'Key', value: prefix, placeholder: 'key' });
    const value = make('textarea', { 'aria-label': 'Value', spellcheck: 'false' });
    const expiry = make('input', { value: 'never', size: '8' });
    const said = make('div');
    const content = [said, make('div', { class: 'bar' }, make('span', { class: 'wide' }, key)), value, make('div', { class: 'bar' }, make('label', {}, 'Expires in', expiry))];
    // What was typed stays until it is written.
    while (await question('New key', content, [{ text: 'Create', value: true, kind: 'main' }])) {
      const bytes = encode(key.value);
      try {
        await ask(keyPath(ns, bytes) + expiryOf(expiry.value), { method: 'PUT', body: encode(value.value), headers: { 'If-None-Match': '*' } });
        go(ns, prefix);
        return;
      } catch (error) {
        said.replaceChildren(note(error.status === 412 ? 'The key already exists.' : error.message, 'bad'));
      }
    }
  };

  const changes = make('div', { hidden: true });
  const live = button('Live', async () => {
    live.disabled = true;
    const out = make('div', { class: 'list', style: null });
    changes.hidden = false;
    changes.replaceChildren(make('h2', {}, 'Live changes'), out);
    try {
      for await (const line of lines(`${place(ns)}/watch?prefix=${encodeURIComponent(prefix)}&keys_only`, stop.signal)) {
        if (!line.op) continue;
        const what = line.key === undefined && line.key_b64 === undefined ? '' : readable(keyOf(line));
        out.prepend(make('div', { class: 'bar' }, make('span', { class: 'faint' }, new Date().toLocaleTimeString()), make('span', {}, line.op), make('span', { class: 'key' }, what)));
        while (out.children.length > 200) out.lastChild.remove();
      }
      changes.append(note('The server ended the watch. Press Live to restart it.'));
    } catch (error) {
      if (error.name !== 'AbortError') changes.append(note(error instanceof Refused ? error.message : 'Connection lost. Press Live to reconnect.', 'bad'));
    }
    live.disabled = false;
  }, { title: 'Watch these keys for changes' });

  const form = make('form', { class: 'bar', role: 'search', onsubmit: (event) => {
    event.preventDefault();
    go(ns, search.value);
  } }, choose, make('span', { class: 'wide' }, search), make('button', {}, 'Find'), button('New key', add), live);
  main.replaceChildren(form, make('div', { class: 'two' }, make('div', { class: 'keys' }, list, changes), root));

  // The next page comes before the end is reached.
  const eye = new IntersectionObserver((seen) => seen.some((one) => one.isIntersecting) && load(), { rootMargin: '600px' });
  eye.observe(more);
  await load();
  return () => {
    stop.abort();
    eye.disconnect();
  };
}

// Arrow keys go from key to key.
function step(event) {
  const to = { ArrowDown: 'nextElementSibling', ArrowUp: 'previousElementSibling' }[event.key];
  const next = to && event.target.closest('button')?.[to];
  if (next) {
    event.preventDefault();
    next.focus();
  }
}
