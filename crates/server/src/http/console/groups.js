// The consumer groups of a stream, with their consumers and pending entries.

import { command } from './api.js';
import { bytesOf, preview } from './bytes.js';
import { shortDuration } from './expiry.js';
import { button, count, make, table } from './page.js';
import { PAGE_ITEMS, Pager } from './pager.js';

/**
 * @typedef {import('./bytes.js').Scalar} Scalar
 * @typedef {{ name: Scalar, consumers: number, pending: number, 'last-delivered-id': string, lag: number | null }} Group
 * @typedef {{ name: Scalar, pending: number, idle: number }} Consumer
 * @typedef {[id: string, consumer: Scalar, idleMs: number, deliveries: number]} Pending
 */

/** @type {(name: Scalar) => HTMLElement} */
const text = (name) => make('span', { class: 'key' }, preview(bytesOf(name)));

/**
 * Pages through a reply that the server sends whole.
 * @template T
 * @param {() => Promise<T[]>} read
 * @returns {(position: string) => Promise<import('./pager.js').Page<T>>}
 */
const sliced = (read) => async (position) => {
  const [all, end] = [await read(), Number(position) + PAGE_ITEMS];
  return { items: all.slice(Number(position), end), next: end < all.length ? String(end) : null };
};

/**
 * @param {string} ns
 * @param {Uint8Array} key
 * @param {Scalar} name
 * @returns {HTMLElement[]}
 */
function groupDetails(ns, key, name) {
  const group = bytesOf(name);
  /** @type {Pager<Consumer>} */
  const consumers = new Pager(sliced(() => command(ns, 'XINFO', 'CONSUMERS', key, group)), (items) => table(
    ['Consumer', '#Pending', '#Idle'],
    items.map((consumer) => [text(consumer.name), count(consumer.pending), shortDuration(consumer.idle)]), 'No consumers.'));
  /** @type {Pager<Pending>} */
  const pending = new Pager(async (position) => {
    /** @type {Pending[]} */
    const found = await command(ns, 'XPENDING', key, group, position || '-', '+', PAGE_ITEMS + 1);
    return { items: found.slice(0, PAGE_ITEMS), next: found[PAGE_ITEMS]?.[0] ?? null };
  }, (items) => table(
    ['ID', 'Consumer', '#Idle', '#Deliveries'],
    items.map(([id, consumer, idleMs, deliveries]) => [text(id), text(consumer), shortDuration(idleMs), count(deliveries)]),
    'No pending entries.', true));
  consumers.reload();
  pending.reload();
  return [make('h2', {}, 'Consumers of ', text(name)), consumers.node, make('h2', {}, 'Pending entries of ', text(name)), pending.node];
}

/**
 * @param {string} ns
 * @param {Uint8Array} key
 * @returns {HTMLElement}
 */
export function groupsView(ns, key) {
  /** @type {HTMLElement} */
  const details = make('div');
  const open = (/** @type {Group} */ { name }) => details.replaceChildren(...groupDetails(ns, key, name));
  /** @type {Pager<Group>} */
  const groups = new Pager(sliced(() => command(ns, 'XINFO', 'GROUPS', key)), (items) => {
    if (items.length) open(items[0]);
    return table(['Group', '#Consumers', '#Pending', '#Lag', 'Last delivered'], items.map((group) => [
      button(text(group.name), () => open(group), { class: 'link' }),
      count(group.consumers),
      count(group.pending),
      group.lag === null ? 'unknown' : count(group.lag),
      text(group['last-delivered-id']),
    ]), 'No consumer groups.', true);
  });
  groups.reload();
  return make('div', { class: 'groups' }, groups.node, details);
}
