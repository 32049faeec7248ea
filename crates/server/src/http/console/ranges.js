// The key ranges of one namespace of a sharded store: a strip in key order, and a table. A range shows its owner as a
// number, and as a colour.

import { compare, EMPTY, percentDecode } from './bytes.js';
import { count, make, size, table } from './page.js';
import { previewKey } from './tuples.js';

/**
 * @typedef {{ namespace: string, start: string, end: string | null }} Bounds Keys are percent-encoded.
 * @typedef {{ start: Uint8Array, end: Uint8Array | null }} Span
 * @typedef {Span & { shard: number | null, bytes: number }} Range A shard of null: no shard has reported the range.
 * @typedef {Span & { to: number, from: number | null }} Move
 */

const SHOWN_KEY_BYTES = 60;

/** @type {(bounds: Bounds) => Span} */
export const spanOf = ({ start, end }) => ({ start: percentDecode(start), end: end === null ? null : percentDecode(end) });

/** @type {(key: Uint8Array) => string} */
const keyText = (key) => previewKey(key, SHOWN_KEY_BYTES);

/** @type {(key: Uint8Array | null, otherwise: string) => HTMLElement} */
export const bound = (key, otherwise) => (key?.length ? make('span', { class: 'key' }, keyText(key)) : make('span', { class: 'faint' }, otherwise));

/** @type {(shard: number | null) => HTMLElement} */
export function owner(shard) {
  /** @type {HTMLElement} */
  const node = make('span', { class: shard === null ? 'owner unknown' : 'owner' }, String(shard ?? '?'));
  // The golden angle keeps the hues of consecutive numbers far apart.
  node.style.setProperty('--hue', String((210 + (shard ?? 0) * 137.5) % 360));
  return node;
}

/** @type {(span: Span, key: Uint8Array) => boolean} */
const endsAfter = ({ end }, key) => end === null || compare(end, key) > 0;

/**
 * Sorts ranges, and adds one for each gap. The shards answer at different times, so a move can leave a gap or an overlap.
 * @param {Range[]} ranges
 */
function withGaps(ranges) {
  /** @type {Range[]} */
  const all = [];
  /** @type {Uint8Array | null} */
  let covered = EMPTY;
  for (const range of ranges.toSorted((a, b) => compare(a.start, b.start))) {
    if (covered && compare(covered, range.start) < 0) all.push({ start: covered, end: range.start, shard: null, bytes: 0 });
    all.push(range);
    if (covered && endsAfter(range, covered)) covered = range.end;
  }
  if (covered) all.push({ start: covered, end: null, shard: null, bytes: 0 });
  return all;
}

export class NamespaceView {
  /** @param {string} name */
  constructor(name) {
    /** @type {(Range & { to?: number })[]} */
    this.ranges = [];
    this.drawn = '';
    /** @type {HTMLElement} */
    this.strip = make('div', { class: 'strip', role: 'img' });
    /** @type {HTMLElement} */
    this.summary = make('summary');
    /** @type {HTMLElement} */
    this.list = make('div');
    /** @type {HTMLDetailsElement} */
    this.details = make('details', { ontoggle: () => this.drawTable() }, this.summary, this.list);
    /** @type {HTMLElement} */
    this.node = make('section', { class: 'namespace' }, make('h3', { class: 'key' }, name), this.strip, this.details);
  }

  /**
   * @param {Range[]} ranges
   * @param {Move[]} moves The running jobs of the namespace.
   */
  update(ranges, moves) {
    /** @type {(range: Range) => number | undefined} */
    const target = (range) => moves.find((move) => move.to !== range.shard && (move.from ?? range.shard) === range.shard
      && endsAfter(move, range.start) && endsAfter(range, move.start))?.to;
    this.ranges = withGaps(ranges).map((range) => ({ ...range, to: target(range) }));
    // Drawing again would close a tooltip and end a selection.
    const state = this.ranges.map(({ start, end, shard, bytes, to }) => [start, end, shard, size(bytes), to].join(';')).join('\n');
    if (state === this.drawn) return;
    this.drawn = state;
    const total = ranges.reduce((sum, { bytes }) => sum + bytes, 0);
    const shards = new Set(ranges.map(({ shard }) => shard)).size;
    const text = `${count(ranges.length)} ${ranges.length === 1 ? 'range' : 'ranges'} on ${shards} ${shards === 1 ? 'shard' : 'shards'}, ${size(total)}`;
    this.summary.textContent = text;
    this.strip.setAttribute('aria-label', `${text}. The table below lists them.`);
    this.strip.replaceChildren(...this.ranges.map(({ start, end, shard, bytes, to }) => {
      const node = owner(shard);
      const keys = `From ${start.length ? keyText(start) : 'the first key'} ${end ? `to before ${keyText(end)}` : 'to the last key'}`;
      node.title = `${keys}: ${shard === null ? 'owner not known' : `shard ${shard}, ${size(bytes)}`}`;
      node.style.flexGrow = String(total ? 0.01 + (1000 * bytes) / total : 1);
      if (to !== undefined) {
        node.classList.add('moving');
        node.append(`\u2192${to}`);
      }
      return node;
    }));
    this.drawTable();
  }

  drawTable() {
    const rows = (this.details.open ? this.ranges : []).map(({ start, end, shard, bytes, to }) => [
      bound(start, 'first key'),
      bound(end, 'no end'),
      make('span', {}, owner(shard), shard === null && ' not known', to !== undefined && `\u00a0\u2192\u00a0${to}`),
      shard === null ? '\u2013' : size(bytes),
    ]);
    this.list.replaceChildren(table(['From', 'To (exclusive)', 'Shard', '#Size'], rows, ''));
  }
}
