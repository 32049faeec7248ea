// The elements of a collection: a paged table in which they are added, edited and removed.

import { bytesOf, preview, PREVIEW_BYTES } from './bytes.js';
import { hasDrafts } from './drafts.js';
import { focusFirst, focusValue, form, formDialog } from './forms.js';
import { elementInputs } from './inputs.js';
import { button, make, size, table } from './page.js';
import { Pager } from './pager.js';
import { callOn, TYPES } from './types.js';
import { Viewer } from './viewer.js';

/**
 * @typedef {import('./types.js').Item} Item
 * @typedef {import('./retry.js').Send} Send
 */

const EXISTS = 'An element with this name already exists. Nothing was changed.';

/** @type {(bytes: Uint8Array) => HTMLElement} */
const text = (bytes) => make('span', { class: 'key' }, preview(bytes));

/** @param {Uint8Array} bytes */
function viewAll(bytes) {
  const viewer = new Viewer({ bytes, length: bytes.length, readAll: async () => bytes }, 'element');
  const content = [make('div', { class: 'bar' }, viewer.controls), make('div', { class: 'field' }, viewer.node)];
  formDialog(`Element of ${size(bytes.length)}`, content, 'Close', async () => {}, 'main only');
  viewer.node.focus();
}

/** @type {(bytes: Uint8Array) => HTMLElement} The start of the bytes, and a way to the rest. */
function cell(bytes) {
  if (bytes.length <= PREVIEW_BYTES) return text(bytes);
  const more = button(`View all ${size(bytes.length)}`, () => viewAll(bytes), { class: 'link' });
  return make('span', {}, text(bytes), ' ', more);
}

class Conflict extends Error {
  /** @param {Uint8Array | null} current The element's value now. */
  constructor(current) {
    super(current
      ? `Another client has changed this element to "${preview(current)}". Your change was not saved.`
      : 'Another client has removed this element. Your change was not saved.');
    this.current = current;
  }
}

export class Elements {
  /**
   * @param {string} ns
   * @param {Uint8Array} key
   * @param {string} kind A key of TYPES.
   * @param {(...commands: string[]) => boolean} canWrite Whether the user may change the key with these commands.
   * @param {() => void} changed
   */
  constructor(ns, key, kind, canWrite, changed) {
    this.kind = kind;
    this.type = /** @type {import('./types.js').Type} */ (TYPES.get(kind));
    this.ns = ns;
    this.key = key;
    this.changed = changed;
    this.canEdit = canWrite(...this.type.edit.needs);
    this.canRemove = canWrite(...this.type.remove.needs);
    this.filter = '';
    /** Whether the page must be read again once its editor is closed. */
    this.isOutdated = false;
    this.pager = new Pager(
      (position, effort) => this.type.read(callOn(ns, key), this.filter, position, effort),
      (items) => this.render(items));
    const [label, placeholder] = this.type.filter;
    /** @type {HTMLInputElement} */
    const input = make('input', { type: 'search', 'aria-label': label, placeholder, autocapitalize: 'off' });
    const onsubmit = (/** @type {Event} */ event) => {
      event.preventDefault();
      this.filter = input.value;
      this.pager.restart();
    };
    /** @type {HTMLElement} */
    this.adding = make('div');
    /** @type {HTMLButtonElement} */
    this.addButton = button('Add', () => this.add());
    /** @type {HTMLElement} */
    this.node = make('div', { class: 'elements', 'data-type': kind },
      make('form', { class: 'bar', onsubmit }, make('span', { class: 'wide' }, input), make('button', {}, 'Show'),
        canWrite(this.type.addCommand) && this.addButton),
      this.adding, this.pager.node);
  }

  /** @param {Item[]} items */
  render(items) {
    const hasActions = this.canEdit || this.canRemove;
    const rows = items.map((item, at) => {
      const cells = this.kind === 'stream' ? [text(item[0]), fieldsOf(item, cell)] : item.map(cell);
      /** @type {HTMLElement} */
      const actions = make('span', { class: 'actions' },
        this.canEdit && button('Edit', () => this.edit(item, at, actions)),
        this.canRemove && button('Remove', () => this.remove(item, at), { class: 'danger' }));
      return hasActions ? [...cells, actions] : cells;
    });
    return table(hasActions ? [...this.type.heads, '#Actions'] : this.type.heads, rows, this.filter ? 'No elements match.' : 'No elements.');
  }

  /**
   * @param {Send} send
   * @param {import('./types.js').Words} words
   */
  async change(send, words) {
    const reply = await callOn(this.ns, this.key, send)(...words);
    if (reply === 'exists') throw new Error(EXISTS);
    if (Array.isArray(reply)) throw new Conflict(reply.length ? bytesOf(reply[0]) : null);
  }

  /**
   * Reads the page again, and gives the focus back to a row. An editor with changes postpones that.
   * @param {number} at
   */
  async reload(at) {
    this.changed();
    this.isOutdated = hasDrafts(this.pager.body);
    if (this.isOutdated) return;
    await this.pager.reload();
    const rows = this.pager.body.querySelectorAll('tbody tr');
    const actions = rows[Math.min(at, rows.length - 1)]?.querySelector('.actions');
    const target = actions?.querySelector('button') ?? this.pager.node;
    if (document.activeElement === document.body) target.focus();
  }

  add() {
    if (this.adding.firstChild) return focusFirst(this.adding);
    const inputs = elementInputs(this.kind);
    const editor = form([inputs.node], 'Save', async (send) => {
      const call = callOn(this.ns, this.key, send);
      if (await call(...this.type.add(inputs.read())) === 0) throw new Error(EXISTS);
    }, (isDone) => {
      editor.remove();
      this.addButton.focus();
      if (isDone) this.reload(0);
    });
    this.adding.replaceChildren(editor);
    focusFirst(editor);
  }

  /**
   * @param {Item} item
   * @param {number} at
   * @param {HTMLElement} actions
   */
  edit(item, at, actions) {
    const row = /** @type {HTMLTableRowElement} */ (actions.closest('tr'));
    const inputs = elementInputs(this.kind, item);
    const { valueColumn } = this.type;
    let [expected, isStale] = [item, false];
    const save = (/** @type {Send} */ send) => this.change(send, this.type.edit.words(expected, inputs.read()));
    const editor = form([inputs.node], 'Save', (send) => save(send).catch((error) => {
      isStale ||= error instanceof Conflict;
      // In a list, the index may belong to another element by now, so overwriting is not offered.
      if (error instanceof Conflict && error.current && valueColumn !== undefined) {
        expected = item.with(valueColumn, error.current);
        editor.querySelector('[type=submit]')?.replaceChildren('Overwrite');
      }
      throw error;
    }), (isDone) => {
      editing.replaceWith(row);
      if (isDone || isStale || this.isOutdated) this.reload(at);
      else actions.querySelector('button')?.focus();
    });
    /** @type {HTMLElement} */
    const editing = make('tr', {}, make('td', { colspan: row.cells.length, class: 'editing' }, editor));
    // Saving reads the page again, which would discard a second editor.
    const other = this.pager.body.querySelector('.editor');
    if (!other) row.replaceWith(editing);
    focusValue(other instanceof HTMLElement ? other : editor);
  }

  /**
   * @param {Item} item
   * @param {number} at
   */
  async remove(item, at) {
    const shown = this.type.heads.map((head, column) => make('p', {}, make('span', { class: 'faint' }, `${head.replace('#', '')} `),
      this.kind === 'stream' && column ? fieldsOf(item, text) : text(item[column])));
    // A repeat must be the same request, and the words for a list have a random part.
    const words = this.type.remove.words(item, item);
    let wasSent = false;
    await formDialog('Remove this element?', shown, 'Remove', (send) => {
      wasSent = true;
      return this.change(send, words);
    }, 'danger');
    if (wasSent) this.reload(at);
  }
}

/** @type {(entry: Item, show: typeof text) => HTMLElement} */
const fieldsOf = ([, ...fields], show) => make('span', { class: 'fields' },
  fields.flatMap((name, at) => (at % 2 ? [] : [make('span', {}, make('span', { class: 'faint' }, show(name), ' '), show(fields[at + 1]))])));
