// The key list: a tree or a flat list that loads as it is scrolled, with each key's type, TTL and size.

import { base64 } from './api.js';
import { shortTtl } from './expiry.js';
import { messageOf } from './forms.js';
import { button, count, make, size } from './page.js';
import { describe, listing, searching, STEP_KEYS } from './scan.js';
import { bytesPreview, tuplePreview } from './tuples.js';
import { DOCUMENT } from './types.js';

/** @typedef {import('./scan.js').Row} Row */

const COMPACT = new Intl.NumberFormat('en', { notation: 'compact' });

/** @type {(kind: string, text?: string) => HTMLElement} */
const cell = (kind, text = '') => make('span', { class: kind }, text);

/** The rows of the whole list or of one folder, followed by a line that shows progress. */
class Branch {
  /**
   * @param {KeyList} list
   * @param {import('./scan.js').Source} source
   * @param {number} hiddenBytes The length of the prefix that the enclosing folder shows.
   * @param {string} empty The text for a branch without rows.
   */
  constructor(list, source, hiddenBytes, empty) {
    this.list = list;
    this.source = source;
    this.hiddenBytes = hiddenBytes;
    this.empty = empty;
    /** @type {'more' | 'loading' | 'stopping' | 'stopped' | 'done'} */
    this.state = 'more';
    this.status = cell('faint');
    /** @type {HTMLButtonElement} */
    this.action = button('More', () => (this.state === 'loading' ? this.stop() : this.load()));
    /** @type {HTMLElement} */
    this.footer = make('div', { class: 'footer' }, this.status, this.action);
    /** @type {HTMLElement} */
    this.node = make('div', { class: 'branch', role: 'group' }, this.footer);
  }

  stop() {
    this.state = 'stopping';
  }

  /** @type {(state: Branch['state'], status: string, action: string) => void} */
  report = (state, status, action) => {
    this.state = state;
    this.footer.dataset.state = state;
    this.status.textContent = status;
    this.action.textContent = action;
  };

  async load() {
    if (this.state !== 'more' && this.state !== 'stopped') return;
    this.status.className = 'faint';
    this.report('loading', 'Loading\u2026', 'Stop');
    try {
      await this.readPage();
    } catch (error) {
      this.status.className = 'bad';
      this.report('stopped', messageOf(error), 'Retry');
    }
  }

  async readPage() {
    for (let added = 0; added < STEP_KEYS;) {
      const { rows, isDone, examined } = await this.source();
      if (!this.node.isConnected) return;
      const nodes = this.list.render(rows, this.hiddenBytes);
      this.footer.before(...nodes);
      added += rows.length;
      if (document.activeElement === this.action && (isDone || added >= STEP_KEYS)) {
        (nodes[0] ?? this.list.buttons().findLast((other) => other !== this.action))?.focus();
      }
      const progress = examined ? `about ${count(examined)} keys examined` : '';
      if (isDone) {
        this.report('done', this.empty, '');
        (this.node.children.length > 1 ? this.footer : this.action).remove();
        return;
      }
      if (this.state === 'stopping') return this.report('stopped', progress ? `Stopped: ${progress}` : 'Stopped', 'Continue');
      if (progress) this.status.textContent = `Searching: ${progress}`;
    }
    this.report('more', '', 'More');
    this.list.watchEnd();
  }
}

export class KeyList {
  /**
   * @param {Required<import('./link.js').Link>} link
   * @param {import('./glob.js').Glob} glob
   * @param {import('./permissions.js').Permissions} may
   * @param {(key: Uint8Array) => void} open
   */
  constructor({ ns, search, type, isFlat }, glob, may, open) {
    this.ns = ns;
    this.may = may;
    this.open = open;
    /** @type {Map<string, HTMLElement>} The rows of keys, by the key in base64. */
    this.rows = new Map();
    /** @type {string | null} */
    this.selected = null;
    /** @type {HTMLElement | null} The only row that the Tab key visits. */
    this.tabStop = null;
    const prefixes = may.prefixes('read', ns, glob.prefix);
    const source = glob.isPrefix && !type
      ? listing(ns, prefixes, isFlat ? null : glob.prefix.length, glob.end)
      : searching(ns, prefixes, glob, type);
    const empty = search || type ? 'No keys match.' : 'No keys.';
    this.root = new Branch(this, source, 0, prefixes.length ? empty : 'You have no permission to read these keys.');
    /** @type {HTMLElement} */
    this.node = make('div', { class: 'list', role: 'group', 'aria-label': 'Keys' },
      make('div', { class: 'row heads', 'aria-hidden': 'true' },
        cell('name', 'Key'), cell('type', 'Type'), cell('ttl', 'TTL'), cell('size', 'Size')),
      this.root.node);
    this.node.addEventListener('keydown', (event) => this.move(event));
    this.node.addEventListener('focusin', ({ target }) => {
      if (target instanceof HTMLElement && target.matches('.row')) this.setTabStop(target);
    });
    // Only the outermost branch loads by itself. Otherwise nobody could scroll past a large open folder.
    this.observer = new IntersectionObserver((entries) => {
      if (entries.some((entry) => entry.isIntersecting) && this.root.state === 'more') this.root.load();
    }, { rootMargin: '600px' });
  }

  /** Observing again reports an end that is still in view. */
  watchEnd() {
    this.observer.disconnect();
    if (this.node.isConnected) this.observer.observe(this.root.footer);
  }

  /** @param {HTMLElement} row */
  setTabStop(row) {
    if (this.tabStop) this.tabStop.tabIndex = -1;
    this.tabStop = row;
    row.tabIndex = 0;
  }

  buttons() {
    return [...this.node.querySelectorAll('button')];
  }

  /**
   * @param {Row[]} rows
   * @param {number} hiddenBytes
   */
  render(rows, hiddenBytes) {
    const nodes = rows.map(({ name, folder }) => {
      const tuple = tuplePreview(name);
      const rest = name.length > hiddenBytes ? name.subarray(hiddenBytes) : name;
      const label = cell(tuple ? 'name key tuple' : 'name key', tuple ?? bytesPreview(rest));
      const title = tuple ?? bytesPreview(name);
      /** @type {HTMLElement} */
      const row = make('button', { type: 'button', class: 'row', tabindex: '-1', title }, label);
      if (folder) {
        row.append(cell('size', `${folder.keys}${folder.isExact ? '' : '+'} keys`));
        row.setAttribute('aria-expanded', 'false');
        row.onclick = () => this.toggle(row, name);
      } else {
        row.append(cell('type'), cell('ttl'), cell('size'));
        row.dataset.key = base64(name);
        if (row.dataset.key === this.selected) row.setAttribute('aria-current', 'true');
        row.onclick = () => this.open(name);
        this.rows.set(row.dataset.key, row);
      }
      return row;
    });
    if (nodes.length && !this.tabStop?.isConnected) this.setTabStop(nodes[0]);
    this.refresh(rows.filter(({ folder }) => !folder).map(({ name }) => name));
    return nodes;
  }

  /**
   * @param {HTMLElement} row
   * @param {Uint8Array} prefix
   */
  toggle(row, prefix) {
    const wasOpen = row.getAttribute('aria-expanded') === 'true';
    row.setAttribute('aria-expanded', String(!wasOpen));
    this.setTabStop(row);
    if (wasOpen) {
      row.nextElementSibling?.remove();
      for (const [key, other] of this.rows) if (!other.isConnected) this.rows.delete(key);
      return;
    }
    const source = listing(this.ns, this.may.prefixes('read', this.ns, prefix), prefix.length);
    const branch = new Branch(this, source, prefix.length, 'No keys.');
    row.after(branch.node);
    branch.load();
  }

  /**
   * Updates the type, TTL and size of keys, and removes those that no longer exist.
   * @param {Uint8Array[]} keys
   */
  async refresh(keys) {
    if (!keys.length || !this.may.canRun('TYPE', 'PTTL')) return;
    const facts = await describe(this.ns, keys, this.may).catch(messageOf);
    keys.forEach((key, at) => {
      const row = this.rows.get(base64(key));
      if (!row) return;
      const [, typeCell, ttlCell, sizeCell] = row.children;
      if (typeof facts === 'string') {
        typeCell.textContent = '?';
        row.title = facts;
        return;
      }
      const { type, ttlMs, length } = facts[at];
      if (type === 'none') return this.remove(key);
      typeCell.textContent = type === DOCUMENT ? 'JSON' : type;
      ttlCell.textContent = ttlMs < 0 ? '\u2013' : shortTtl(ttlMs);
      if (length === null) return;
      sizeCell.textContent = ['string', DOCUMENT].includes(type) ? size(length) : `${COMPACT.format(length)} item${length === 1 ? '' : 's'}`;
    });
  }

  /** @param {Uint8Array} key */
  remove(key) {
    const row = this.rows.get(base64(key));
    if (!row) return;
    const all = [...this.node.querySelectorAll('button.row')];
    const neighbor = all[all.indexOf(row) + 1] ?? all[all.indexOf(row) - 1];
    if (row === this.tabStop && neighbor instanceof HTMLElement) this.setTabStop(neighbor);
    row.remove();
    this.rows.delete(base64(key));
  }

  /** @param {Uint8Array | null} key */
  select(key) {
    this.node.querySelector('[aria-current]')?.removeAttribute('aria-current');
    this.selected = key && base64(key);
    if (this.selected !== null) this.rows.get(this.selected)?.setAttribute('aria-current', 'true');
  }

  /**
   * Up, Down, Home and End move between rows. Right opens a folder. Left closes it, or moves to the enclosing one.
   * @param {KeyboardEvent} event
   */
  move(event) {
    const row = event.target;
    if (!(row instanceof HTMLButtonElement) || event.altKey || event.ctrlKey || event.metaKey) return;
    const [all, expanded] = [this.buttons(), row.getAttribute('aria-expanded')];
    const at = all.indexOf(row);
    /** @type {Record<string, Element | null | undefined>} */
    const targets = {
      ArrowDown: all[at + 1],
      ArrowUp: all[at - 1],
      ArrowRight: expanded && all[at + 1] || null,
      ArrowLeft: row.closest('.branch')?.previousElementSibling,
      Home: all[0],
      End: all.at(-1),
    };
    if (!(event.key in targets)) return;
    event.preventDefault();
    const target = targets[event.key];
    if (event.key === 'ArrowRight' && expanded === 'false' || event.key === 'ArrowLeft' && expanded === 'true') row.click();
    else if (target instanceof HTMLButtonElement) target.focus();
  }
}
