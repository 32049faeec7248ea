// The inputs for one element of each collection type.

import { encode, readable } from './bytes.js';
import { bytesInput, focusFirst, labelled } from './forms.js';
import { button, make } from './page.js';

/**
 * @typedef {import('./types.js').Item} Item
 * @typedef {import('./forms.js').Input<Uint8Array>} BytesInput
 */

/** @type {(label: string, control: HTMLInputElement | HTMLSelectElement, hint?: string) => BytesInput} */
const textInput = (label, control, hint) => ({ node: labelled(label, control, hint), read: () => encode(control.value.trim()) });

/** @type {(...inputs: BytesInput[]) => import('./forms.js').Input<Item>} */
const together = (...inputs) => ({
  node: make('div', {}, inputs.map(({ node }) => node)),
  read: () => inputs.map(({ read }) => read()),
});

/** @type {(old?: Item) => import('./forms.js').Input<Item>} */
function streamInputs(old) {
  const id = textInput('ID', make('input', { value: '*', required: true }), old
    ? 'Entries are immutable. Saving deletes this entry and adds one with a new ID, which consumers receive again.'
    : '* generates an ID.');
  /** @type {Set<import('./forms.js').Input<Item>>} */
  const fields = new Set();
  const holder = make('div');
  const add = (/** @type {Item} */ [name, value]) => {
    const field = together(bytesInput('Field', name), bytesInput('Value', value));
    field.node.className = 'pair';
    field.node.append(button('\u00d7', () => {
      fields.delete(field);
      field.node.remove();
      more.focus();
    }, { 'aria-label': 'Remove field' }));
    fields.add(field);
    holder.append(field.node);
    return field.node;
  };
  const more = button('Add field', () => focusFirst(add([])));
  for (let at = 1; at < (old?.length ?? 2); at += 2) add(old?.slice(at, at + 2) ?? []);
  const read = () => {
    if (!fields.size) throw new Error('An entry needs at least one field.');
    return [id.read(), ...[...fields].flatMap((field) => field.read())];
  };
  return { node: make('div', {}, holder, make('p', {}, more), id.node), read };
}

/**
 * @param {string} type A reply of TYPE.
 * @param {Item} [old] The element to edit.
 * @returns {import('./forms.js').Input<Item>}
 */
export function elementInputs(type, old) {
  switch (type) {
    case 'hash':
      return together(bytesInput('Field', old?.[0]), bytesInput('Value', old?.[1], 3));
    case 'list': {
      const ends = make('select', {}, make('option', { value: '-1' }, 'tail'), make('option', { value: '0' }, 'head'));
      const index = old ? { node: make('div'), read: () => old[0] } : textInput('Add at', ends);
      return together(index, bytesInput('Element', old?.[1], 3));
    }
    case 'set':
      return together(bytesInput('Member', old?.[0]));
    case 'zset': {
      const score = make('input', { value: old ? readable(old[0]) : '0', required: true });
      return together(textInput('Score', score), bytesInput('Member', old?.[1]));
    }
    default:
      return streamInputs(old);
  }
}
