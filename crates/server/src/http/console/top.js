// The keys with the most conflicts, and the load by user and namespace. The server shows each user its part of them.

import { fromBase64, json } from './api.js';
import { formatLink } from './link.js';
import { count, duration, make, note, table } from './page.js';
import { previewKey } from './tuples.js';

/**
 * @typedef {{ namespace: string, key_b64: string, conflicts: number }} Conflict
 * @typedef {{ user: string, namespace: string, requests: number, time_us: number }} Load
 * @typedef {{ conflicts: Conflict[], load: Load[], missing_nodes: number }} Top
 */

const MAX_ROWS = 10;
/** The server cuts longer keys to this length. */
const MAX_KEY_BYTES = 256;

/** @type {(signal: AbortSignal) => Promise<Top>} */
export const loadTop = (signal) => json(`/v1/admin/top?limit=${MAX_ROWS}`, { signal });

/** @param {Conflict} conflict */
function conflictRow({ namespace, key_b64: encodedKey, conflicts }) {
  const key = fromBase64(encodedKey);
  const keyCell = key.length < MAX_KEY_BYTES
    ? make('a', { class: 'key', href: formatLink({ ns: namespace, key }) }, previewKey(key))
    : make('span', { class: 'key' }, previewKey(key, MAX_KEY_BYTES - 1));
  return [namespace, keyCell, count(conflicts)];
}

/** @param {Load} load */
function loadRow({ user, namespace, requests, time_us: micros }) {
  const isRest = user === '' && namespace === '';
  const userCell = isRest ? make('span', { class: 'faint' }, 'all others') : user || '–';
  return [userCell, namespace || '–', count(requests), duration(micros)];
}

/** @param {number} nodes */
function missingNote(nodes) {
  const subject = nodes === 1 ? '1 node has' : `${nodes} nodes have`;
  return note(`${subject} not answered, so the counts of conflicts and load are incomplete.`);
}

/** @type {(top: Top) => HTMLElement} */
export function topTables({ conflicts, load, missing_nodes: missingNodes }) {
  return make('div', { id: 'top' },
    missingNodes > 0 && missingNote(missingNodes),
    make('h2', {}, 'Keys with the most conflicts'),
    table(['Namespace', 'Key', '#Conflicts'], conflicts.map(conflictRow), 'None.', true),
    make('h2', {}, 'Load by user and namespace'),
    table(['User', 'Namespace', '#Requests', '#Time'], load.map(loadRow), 'None.', true),
    make('p', { class: 'faint' }, 'Conflicts and load are counted on all nodes, over the last one to two minutes.'));
}
