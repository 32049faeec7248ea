// Shows, parses and changes the TTL of a key.

import { sendCommand } from './api.js';
import { formDialog, labelled } from './forms.js';
import { isHeld, make } from './page.js';
import { previewKey } from './tuples.js';

/** @type {Record<string, number>} */
const UNIT_MS = { ms: 1, s: 1e3, m: 60e3, h: 3600e3, d: 86400e3 };

/** @param {number} ms */
export function shortDuration(ms) {
  const unit = ['d', 'h', 'm'].find((name) => ms >= 2 * UNIT_MS[name]) ?? 's';
  return `${Math.round(ms / UNIT_MS[unit])}${unit}`;
}

/** @param {number} ms */
export const shortTtl = (ms) => (isHeld(Date.now() + ms) ? 'held' : shortDuration(ms));

/**
 * An input that reads as milliseconds, or as null for no expiry.
 * @param {string} value
 * @returns {import('./forms.js').Input<number | null>}
 */
export function ttlInput(value) {
  /** @type {HTMLInputElement} */
  const input = make('input', { value, required: true, autocapitalize: 'off' });
  const read = () => {
    const text = input.value.trim();
    if (text === 'never') return null;
    const [, number, unit] = /^(\d+(?:\.\d+)?) *(ms|s|m|h|d)?$/.exec(text) ?? [];
    const ms = Math.round(Number(number) * UNIT_MS[unit ?? 's']);
    // A TTL of zero would delete the key.
    if (ms > 0 && Number.isSafeInteger(ms)) return ms;
    throw new Error(`"${text}" is not a TTL. Use a positive duration such as 30s, 5m, 2h or 7d, or "never".`);
  };
  return { node: labelled('Expires in', input, '30s, 5m, 2h, 7d or never'), read };
}

/**
 * Asks for a new TTL and sets it. Resolves to whether it did.
 * @param {string} ns
 * @param {Uint8Array} key
 */
export function changeTtl(ns, key) {
  const ttl = ttlInput('');
  return formDialog('Change TTL', [make('p', { class: 'key' }, previewKey(key)), ttl.node], 'Save', async (send) => {
    const ms = ttl.read();
    if (ms === null) await sendCommand(send, ns, 'PERSIST', key);
    else if (!(await sendCommand(send, ns, 'PEXPIRE', key, ms))) throw new Error('The key no longer exists.');
  });
}
