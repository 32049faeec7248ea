// Shows a value or an element of any size, one part at a time, and saves it as a file.

import { textOf } from './bytes.js';
import { messageOf } from './forms.js';
import { button, count, make, note } from './page.js';
import { hexPart, jsonOf, pictureOf, textPart } from './views.js';

/**
 * @typedef {object} Value
 * @property {Uint8Array} bytes All of the value, or more than its first TEXT_PART_BYTES.
 * @property {number} length
 * @property {() => Promise<Uint8Array>} readAll
 */

export const TEXT_PART_BYTES = 2 ** 20;
const HEX_PART_BYTES = 2 ** 16;
/** @type {Record<string, number>} The other views show a value whole. */
const PART_BYTES = { text: TEXT_PART_BYTES, hex: HEX_PART_BYTES };
const MAX_FILE_NAME_LENGTH = 100;
/** How long the browser has to start a download. */
const DOWNLOAD_MS = 60e3;

/** @type {(bytes: Uint8Array, type?: string) => string} */
const urlOf = (bytes, type) => URL.createObjectURL(new Blob([/** @type {BlobPart} */ (bytes)], { type }));

/** @type {(value: Value) => string[]} The views that suit a value, the best first. */
function viewsOf({ bytes, length }) {
  const text = textOf(bytes, bytes.length < length);
  const views = [];
  if (pictureOf(bytes)) views.push('picture');
  if (text !== null && length <= TEXT_PART_BYTES && jsonOf(text) !== null) views.push('json');
  if (text !== null) views.push('text');
  return [...views, 'hex'];
}

/** @type {(view: string, bytes: Uint8Array, start: number, end: number) => HTMLElement} */
function render(view, bytes, start, end) {
  if (view === 'picture') {
    const url = urlOf(bytes, pictureOf(bytes));
    const release = () => URL.revokeObjectURL(url);
    return make('img', { src: url, alt: 'Image preview of the value', onload: release, onerror: release });
  }
  const text = view === 'hex' ? hexPart(bytes, start, end) : textPart(bytes, start, end);
  return make('pre', { class: view, tabindex: '0' }, view === 'json' ? jsonOf(text) : text);
}

export class Viewer {
  /** The part that is shown, from 0. */
  part = 0;
  latestTurn = 0;
  /** @type {Promise<Uint8Array> | null} */
  whole = null;

  /**
   * @param {Value} value
   * @param {string} name What the downloaded file is named after.
   */
  constructor(value, name) {
    this.value = value;
    this.fileName = name.replace(/[^\p{L}\p{N}.-]+/gu, '_').slice(0, MAX_FILE_NAME_LENGTH);
    /** @type {HTMLSelectElement} */
    this.view = make('select', { onchange: () => this.turn(0) },
      viewsOf(value).map((view) => make('option', { value: view }, view === 'json' ? 'JSON' : view)));
    /** @type {HTMLButtonElement[]} */
    this.backward = [button('First', () => this.turn(0)), button('Previous', () => this.turn(this.part - 1))];
    /** @type {HTMLButtonElement[]} */
    this.forward = [button('Next', () => this.turn(this.part + 1)), button('Last', () => this.turn(this.parts() - 1))];
    /** @type {HTMLElement} */
    this.status = make('span', { class: 'faint', role: 'status' });
    /** @type {HTMLElement} */
    this.bar = make('div', { class: 'bar', hidden: true }, this.backward, this.forward, this.status);
    /** @type {HTMLElement} */
    this.problem = make('div');
    /** @type {HTMLElement} */
    this.body = make('div');
    /** @type {HTMLElement[]} For a bar above the node. */
    this.controls = [make('label', {}, 'View as', this.view), button('Download', () => this.download())];
    /** @type {HTMLElement} */
    this.node = make('div', { class: 'pager', tabindex: '-1' }, this.problem, this.bar, this.body);
    this.turn(0);
  }

  partBytes() {
    return PART_BYTES[this.view.value] ?? this.value.length;
  }

  parts() {
    return Math.max(1, Math.ceil(this.value.length / this.partBytes()));
  }

  /**
   * Resolves to bytes that reach past `end`, or to the end of the value. After an error, shows it and resolves to null.
   * @param {number} end
   */
  async bytesPast(end) {
    const { bytes, length, readAll } = this.value;
    this.problem.replaceChildren();
    if (end < bytes.length || bytes.length === length) return bytes;
    try {
      this.whole ??= readAll();
      this.problem.replaceChildren(make('p', { class: 'faint' }, 'Loading\u2026'));
      const whole = await this.whole;
      this.problem.replaceChildren();
      return whole;
    } catch (error) {
      this.whole = null;
      this.problem.replaceChildren(note(messageOf(error), 'bad'));
      return null;
    }
  }

  /** @param {number} part */
  async turn(part) {
    const thisTurn = ++this.latestTurn;
    const start = part * this.partBytes();
    const end = Math.min(start + this.partBytes(), this.value.length);
    const bytes = await this.bytesPast(end);
    if (!bytes || thisTurn !== this.latestTurn) return;
    const parts = this.parts();
    const focused = document.activeElement;
    this.part = part;
    this.body.replaceChildren(render(this.view.value, bytes, start, end));
    this.bar.hidden = parts === 1;
    this.status.textContent = `Part ${count(part + 1)} of ${count(parts)}: bytes ${count(start)} to ${count(end - 1)}`;
    for (const control of this.backward) control.disabled = part === 0;
    for (const control of this.forward) control.disabled = part === parts - 1;
    if (focused?.matches(':disabled')) this.node.focus();
  }

  async download() {
    const bytes = await this.bytesPast(this.value.length);
    if (!bytes) return;
    // With this type, no browser takes the value for a page.
    const url = urlOf(bytes, 'application/octet-stream');
    make('a', { href: url, download: this.fileName }).click();
    setTimeout(() => URL.revokeObjectURL(url), DOWNLOAD_MS);
  }
}
