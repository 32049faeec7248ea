// Namespaces, keys in order, one value: as it is, to change, to delete.

import { ask, fromBase64, json, keyPath, lines, lookUp, place, Refused, sendCommand } from './api.js';
import { compare, concat, EMPTY, encode, percentEncode, textOf } from './bytes.js';
import { createKey } from './create.js';
import { hasDrafts, markSaved, mayDiscard } from './drafts.js';
import { Elements } from './elements.js';
import { changeTtl } from './expiry.js';
import { form as editor, messageOf } from './forms.js';
import { Glob } from './glob.js';
import { groupsView } from './groups.js';
import { encodingHint, encodingInput, encodingNamed } from './keyinput.js';
import { KeyList } from './keylist.js';
import { keyOrNull, parseKey } from './keytext.js';
import { formatLink, parseLink, remember } from './link.js';
import { button, count, make, note, question, size, until } from './page.js';
import { Retries } from './retry.js';
import { describe } from './scan.js';
import { escapedKey, isInexactTuple, previewKey, readableKey } from './tuples.js';
import { DOCUMENT, TYPES } from './types.js';
import { TEXT_PART_BYTES, Viewer } from './viewer.js';
import { jsonOf } from './views.js';


const keyOf = (entry) => (entry.key_b64 === undefined ? encode(entry.key) : fromBase64(entry.key_b64));

// ---- one key ----

async function readAll(ns, key, version) {
  const reply = await ask(keyPath(ns, key), { headers: { 'If-Match': version } }).catch((error) => {
    throw error.status === 412 ? new Error('The key has been modified since you opened it. Open it again.') : error;
  });
  return new Uint8Array(await reply.arrayBuffer());
}

// Of a large value, this reads only what the viewer shows first.
async function read(ns, key) {
  const reply = await ask(keyPath(ns, key));
  // A proxy may drop or change the length, which only reading to the end then reveals.
  const declared = reply.headers.has('content-encoding') ? 0 : Number(reply.headers.get('content-length'));
  const parts = [];
  let got = 0;
  const reader = reply.body.getReader();
  while (!declared || got <= TEXT_PART_BYTES) {
    const { done, value } = await reader.read();
    if (done) break;
    parts.push(value);
    got += value.length;
  }
  reader.cancel();
  const length = declared || got;
  return {
    bytes: concat(parts),
    length,
    readAll: () => readAll(ns, key, reply.headers.get('etag')),
    isDocument: reply.headers.get('content-type') === 'application/json',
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
  // `list` is told about changes. `leave` goes back to it.
  constructor(root, ns, may, list, leave) {
    Object.assign(this, { root, ns, may, list, leave });
  }

  fill(...children) {
    const hadFocus = this.root.contains(document.activeElement);
    this.root.replaceChildren(make('div', { class: 'back' }, button('← Keys', this.leave)), ...children.filter(Boolean));
    if (hadFocus) this.root.focus();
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
    if (hasDrafts(this.root)) this.say(this.key, error.status === 404 ? 'The key no longer exists.' : error.message);
    else if (error.status === 404) {
      // The command that has emptied a collection may have replied with its last element.
      const reply = this.root.querySelector('.reply');
      this.list.remove(this.key);
      this.fill(this.title(), note('The key no longer exists.'), reply);
    }
    else this.fill(note(error.message, 'bad'));
  }

  title() {
    const title = make('h1', { class: 'key' }, readableKey(this.key));
    if (!isInexactTuple(this.key)) return title;
    const bytes = make('span', { class: 'key' }, escapedKey(this.key));
    return make('div', {}, title, make('p', {}, 'This tuple has two spellings. To name this key, write ', bytes));
  }

  head(facts) {
    return [this.title(), make('p', { class: 'faint' }, facts.filter(Boolean).join(' · '))];
  }

  // What can be done with a key of any type. `update` shows a new TTL.
  actions(remove, update) {
    const { ns, key, may } = this;
    const link = make('a', { class: 'button', href: formatLink({ ns, key }), onclick: (event) => {
      // Without HTTPS there is no clipboard, and the link leads to the address to copy.
      if (!navigator.clipboard || event.ctrlKey || event.metaKey) return;
      event.preventDefault();
      navigator.clipboard.writeText(link.href).then(() => (link.textContent = 'Copied'), () => location.assign(link.href));
    } }, 'Copy link');
    const ttl = async () => {
      if (!(await changeTtl(ns, key))) return;
      this.list.refresh([key]);
      if (this.key === key) await update();
    };
    const canWrite = may.canWrite(ns, key);
    return [canWrite && may.canRun('PEXPIRE', 'PERSIST') && button('Change TTL', ttl), link, canWrite && button('Delete', remove, { class: 'danger' })];
  }

  value(found) {
    const { bytes, version, expires } = found;
    const text = found.length <= TEXT_PART_BYTES ? textOf(bytes) : null;
    const viewer = new Viewer(found, readableKey(this.key));
    // A text field has one kind of line end.
    const ends = text !== null && text.includes('\r') ? (/[^\r]\n|^\n|\r(?!\n)/.test(text) ? null : '\r\n') : '\n';
    const edit = this.may.canWrite(this.ns, this.key) && button('Edit', () => this.edit(found, text, ends), { disabled: text === null || ends === null });
    const facts = [found.isDocument && 'JSON document', size(found.length), `version ${version.replaceAll('"', '')}`, expires ? `expires ${until(expires * 1000)}` : 'does not expire'];
    this.fill(...this.head(facts),
      make('div', { class: 'bar' }, viewer.controls, edit,
        this.actions(() => this.remove(version), () => this.open(this.key))),
      viewer.node);
  }

  edit(found, text, ends) {
    const { key } = this;
    const area = make('textarea', { 'aria-label': 'Value', spellcheck: 'false', value: (found.isDocument && jsonOf(text)) || text });
    const expiry = make('input', { value: 'unchanged', size: '10', list: 'expiries' });
    const expiryBar = make('div', { class: 'bar' }, make('label', {}, 'Expires in', expiry), make('span', { class: 'faint' }, '30s, 5m, 2h, 7d, never'));
    const save = (send) => this.save(send, key, found, encode(area.value.replaceAll('\n', ends)), expiry.value);
    // `save` shows its own result.
    const close = (isDone) => isDone || this.value(found);
    this.fill(...this.head(['Saving fails if another client has changed the key since you opened it.']), editor([area, expiryBar], 'Save', save, close));
    area.focus();
  }

  // Another key may be chosen before this one is written.
  async save(send, key, found, bytes, expiry) {
    const path = keyPath(this.ns, key) + expiryOf(expiry, found.expires) + (found.isDocument ? '&type=json' : '');
    const condition = found.version ? { 'If-Match': found.version } : { 'If-None-Match': '*' };
    try {
      await send(path, { method: 'PUT', body: bytes, headers: condition });
      this.list.refresh([key]);
      if (this.key === key) await this.open(key);
    } catch (error) {
      if (error.status === 412) await this.conflict(send, key, found, bytes, expiry).catch((other) => this.say(key, other.message));
      else this.say(key, error.message);
    }
  }

  say(key, text) {
    this.root.querySelector('.note.bad')?.remove();
    this.root.prepend(note(this.key === key ? text : `${readableKey(key)}: ${text}`, 'bad'));
  }

  async conflict(send, key, found, bytes, expiry) {
    const now = await lookUp(this.ns, key);
    const what = now ? 'The key has been modified since you opened it.' : 'The key has been deleted since you opened it.';
    const answers = [{ text: 'Overwrite', value: 'mine', kind: 'danger' }, now && { text: 'Discard mine and show current value', value: 'theirs', kind: 'main' }].filter(Boolean);
    const losesExpiry = !now && found.expires && expiry.trim() === 'unchanged';
    const effect = losesExpiry
      ? ' Overwriting creates it without an expiry. To set one, cancel and fill in "Expires in".'
      : '';
    const text = make('p', {}, `${what} Your change was not saved.${effect}`);
    const answer = await question('Write conflict', [make('p', { class: 'key' }, readableKey(key)), text], answers);
    if (answer === 'theirs') await this.open(key);
    if (answer !== 'mine') return;
    // The expiry belongs to the version. The old one may have passed, and would then delete the key.
    const expires = now?.expires_at_ms ? (now.expires_at_ms / 1000).toFixed(3) : null;
    await this.save(send, key, { ...found, version: now && `"${now.version}"`, expires }, bytes, expiry);
  }

  async remove(version) {
    const { key } = this;
    const answer = await question('Delete this key?', make('p', { class: 'key' }, readableKey(key)), [{ text: 'Delete', value: true, kind: 'danger' }]);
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
    this.list.remove(key);
    if (this.key !== key) return;
    // The user has agreed to lose the key, and with it the drafts of its elements.
    this.close();
    this.leave();
  }

  // ---- hashes, lists and the rest ----

  async collection() {
    const { ns, key, may } = this;
    const summary = make('p', { class: 'faint' });
    let version;
    // Delete is conditional on the version that the summary describes.
    const summarize = async () => {
      const entry = await lookUp(ns, key);
      const [{ type, ttlMs, length }] = await describe(ns, [key], may);
      if (!entry || !TYPES.has(type)) throw new Refused(404, {});
      version = `"${entry.version}"`;
      summary.textContent = [TYPES.get(type).title, length !== null && `${count(length)} element${length === 1 ? '' : 's'}`,
        ttlMs >= 0 ? `expires ${until(Date.now() + ttlMs)}` : 'does not expire'].filter(Boolean).join(' · ');
      return type;
    };
    const kind = await summarize();
    const isWritable = may.canWrite(ns, key);
    const hasScripts = isWritable && await may.canRunScripts(ns);
    if (this.key !== key) return;
    const canWrite = (...names) => isWritable && may.canRun(...names) && (hasScripts || !names.includes('EVAL'));
    // Updates the summary, and leaves the forms below it as they are unless the key has become something else.
    const update = async () => {
      try {
        const isSameKind = await summarize() === kind;
        if (!isSameKind && this.key === key && mayDiscard(this.root)) await this.open(key);
      } catch (error) {
        if (this.key === key) this.wrong(error);
      }
    };
    const elements = new Elements(ns, key, kind, canWrite, () => {
      this.list.refresh([key]);
      update();
    });
    const groups = make('div');
    const showTab = (at) => {
      tabs.forEach((tab, other) => tab.setAttribute('aria-pressed', other === at));
      elements.node.hidden = at > 0;
      groups.replaceChildren(at > 0 ? groupsView(ns, key) : '');
    };
    const tabs = ['Entries', 'Consumer groups']
      .map((text, at) => button(text, () => showTab(at), { 'aria-pressed': String(at === 0) }));
    const afterCommand = () => {
      if (elements.node.hidden) showTab(1);
      return elements.reload(0);
    };
    this.fill(this.title(), summary, make('div', { class: 'bar' }, this.actions(() => this.remove(version), update)),
      isWritable && !hasScripts && note('Editing in place needs scripts, which are turned off for you or for this server. Use a command below instead.'),
      kind === 'stream' && make('div', { class: 'tabs' }, tabs), elements.node, groups,
      isWritable && this.prompt(kind, afterCommand));
    await elements.pager.reload();
  }

  // For what the table cannot do, such as trimming or acknowledging.
  prompt(kind, afterCommand) {
    const { key } = this;
    const line = make('input', { value: `${EXAMPLES[kind]}`, spellcheck: 'false', 'aria-label': 'Command' });
    const out = make('pre', { class: 'reply', hidden: true });
    const retries = new Retries();
    const form = make('form', { onsubmit: async (event) => {
      event.preventDefault();
      try {
        const words = wordsOf(line.value).map((word) => (word === 'KEY' ? key : word));
        const reply = await sendCommand(retries.send, this.ns, ...words);
        markSaved(form);
        out.textContent = JSON.stringify(reply, null, 1);
        afterCommand();
      } catch (error) {
        out.textContent = error.message;
      }
      out.hidden = false;
    } }, make('h2', {}, 'Run a command'), make('div', { class: 'bar' }, make('span', { class: 'wide' }, line), make('button', {}, 'Run')),
    make('p', { class: 'faint' }, 'KEY is replaced with the selected key.'), out);
    markSaved(form);
    return form;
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

const EXAMPLES = { hash: 'HSET KEY field value', list: 'RPUSH KEY element', set: 'SADD KEY member', zset: 'ZADD KEY 1 member', stream: 'XADD KEY * field value' };

// ---- all keys ----

// Set while the page is shown.
let follow = null;
// The control of the search form that had the focus before the page was redrawn.
let refocus = -1;

// Opens the key in the URL without reloading the list. Returns false if more than the key has changed.
export const followLink = () => Boolean(follow?.());

// A glob reads \xNN too, so it needs no hint if it selects the printed key.
function searchHint(text, encoding, glob) {
  const printed = keyOrNull(text, 'tuple');
  if (printed && glob.isPrefix && compare(printed, glob.prefix) === 0) return '';
  const hint = encodingHint(text, encoding);
  return hint && note(hint);
}

export async function show(main, _, failed, permissions) {
  const may = await permissions;
  const { namespaces } = await json('/v1/ns');
  const names = [...new Set([...namespaces.map(({ name }) => name), ...may.grants.flatMap(({ namespace }) => namespace ?? [])])];
  const current = () => {
    const found = parseLink(location.hash);
    return { ...found, ns: found.ns || (names.includes('default') ? 'default' : names[0] ?? 'default') };
  };
  const link = current();
  const { ns } = link;
  if (!names.includes(ns)) names.unshift(ns);
  if (!main.isConnected) return () => {};
  const encoding = encodingInput('Search keys', encodingNamed(link.encoding));
  const glob = new Glob(link.search, encoding.read());
  const readablePrefixes = may.prefixes('read', ns, glob.prefix);
  const reload = (changes) => {
    if (!mayDiscard()) {
      // The selects go back to what the list shows.
      for (const option of form.querySelectorAll('option')) option.selected = option.defaultSelected;
      return;
    }
    // The same again looks again.
    remember(formatLink({ ...current(), ...changes }));
    refocus = form.contains(document.activeElement) ? [...form.elements].indexOf(document.activeElement) : -1;
    dispatchEvent(new Event('hashchange'));
  };
  const find = () => {
    try {
      parseKey(search.value, encoding.read());
    } catch (error) {
      search.setCustomValidity(messageOf(error));
      search.reportValidity();
      return;
    }
    const isFlat = view.value === 'list';
    reload({ search: search.value, encoding: encoding.read(), type: type.value, isFlat, key: null });
  };
  encoding.node.onchange = find;
  const select = (label, options, chosen, onchange, given = {}) => make('select', { 'aria-label': label, onchange, ...given },
    options.map(([value, text]) => make('option', { value, selected: value === chosen }, text)));
  const choose = select('Namespace', names.map((name) => [name, name]), ns, () => reload({ ns: choose.value, search: '', key: null }));
  const search = make('input', { type: 'search', 'data-search': true, value: link.search, placeholder: 'prefix or glob, such as user:*:cart', 'aria-label': 'Search keys', autocapitalize: 'off' });
  const type = select('Type', [['', 'all types'], ['string', 'string'], [DOCUMENT, 'JSON'], ...[...TYPES].map(([name, { title }]) => [name, title])], link.type, find, { hidden: !may.canRun('SCAN') });
  // Search results are always a list.
  const isSearch = !glob.isPrefix || link.type !== '';
  const view = select('View', [['tree', isSearch ? 'list' : 'tree'], ['list', 'list']], link.isFlat ? 'list' : 'tree', find, { disabled: isSearch });
  const root = make('section', { class: 'card', 'aria-label': 'Value', tabindex: '-1' });
  const stop = new AbortController();

  const openKey = (key) => {
    if (!mayDiscard()) return;
    remember(formatLink({ ...link, key }));
    showKey(key);
  };
  const list = new KeyList(link, glob, may, openKey);
  const pane = new Pane(root, ns, may, list, () => openKey(null));
  const showKey = (key) => {
    list.select(key);
    if (key) pane.open(key);
    else pane.close();
    // A narrow screen shows either the list or the key.
    if (!list.node.offsetParent) root.focus();
    else if (!key && [document.body, root].includes(document.activeElement)) list.tabStop?.focus();
  };

  const writable = [...may.prefixes('write', ns, glob.prefix), ...may.prefixes('write', ns, EMPTY)];
  const add = () => createKey(ns, writable[0], may).then((key) => key && reload({ key }), failed);

  const changes = make('div', { hidden: true });
  const live = button('Live', async () => {
    live.disabled = true;
    const out = make('div', { class: 'list', style: null });
    changes.hidden = false;
    const watched = make('span', { class: 'key' }, previewKey(readablePrefixes[0]));
    const scope = readablePrefixes[0].length > 0 && [' of ', watched, '*'];
    changes.replaceChildren(make('h2', {}, 'Live changes', scope), out);
    try {
      for await (const line of lines(`${place(ns)}/watch?prefix=${percentEncode(readablePrefixes[0])}&keys_only`, stop.signal)) {
        if (!line.op || !glob.isBeforeEnd(keyOf(line))) continue;
        const what = line.key === undefined && line.key_b64 === undefined ? '' : previewKey(keyOf(line));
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
    find();
  } }, choose, make('span', { class: 'wide' }, search), encoding.node, type, view, make('button', {}, 'Find'),
  writable.length > 0 && button('New key', add), readablePrefixes.length === 1 && live);
  form.oninput = () => search.setCustomValidity('');
  const keys = make('div', { class: 'keys' }, searchHint(link.search, encoding.read(), glob), list.node, changes);
  main.replaceChildren(form, make('div', { class: 'two' }, keys, root));
  form.elements[refocus]?.focus();
  refocus = -1;
  list.root.load();
  showKey(link.key);

  const followHere = () => {
    const now = current();
    const isSameList = /^(#\/data\b|$)/.test(location.hash) && formatLink({ ...now, key: null }) === formatLink({ ...link, key: null });
    if (!main.isConnected || !isSameList) return false;
    showKey(now.key);
    return true;
  };
  follow = followHere;
  return () => {
    if (follow === followHere) follow = null;
    stop.abort();
    list.observer.disconnect();
  };
}
