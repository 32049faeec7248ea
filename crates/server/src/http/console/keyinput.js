// The controls in which a user types a key, and chooses its encoding. Nothing is guessed: any text can be a key.

import { EMPTY, plainText } from './bytes.js';
import { textArea } from './forms.js';
import { likelyEncoding, parseKey } from './keytext.js';
import { make } from './page.js';
import { escapedKey, exactTupleText } from './tuples.js';

/** @typedef {import('./keytext.js').Encoding} Encoding */

/** @type {Encoding[]} */
const ENCODINGS = ['text', 'escaped', 'tuple'];
const EXAMPLES = 'text: user:9\nescaped: \\x02order\\x00\ntuple: ("order", 9)';

/** @type {(name: string) => Encoding} An unknown name means text. */
export const encodingNamed = (name) => ENCODINGS.find((encoding) => encoding === name) ?? 'text';

/** @type {(label: string, chosen: Encoding) => import('./forms.js').Input<Encoding>} */
export function encodingInput(label, chosen) {
  const options = ENCODINGS.map((encoding) => make('option', { selected: encoding === chosen }, encoding));
  /** @type {HTMLSelectElement} */
  const node = make('select', { 'aria-label': `Encoding of ${label}`, title: EXAMPLES }, options);
  return { node, read: () => encodingNamed(node.value) };
}

/** @type {(text: string, chosen: Encoding) => string} Empty unless the text seems to be in another encoding. */
export function encodingHint(text, chosen) {
  const likely = likelyEncoding(text);
  if (likely === 'text' || likely === chosen || chosen === 'tuple') return '';
  return `This is read as ${chosen === 'text' ? 'text' : 'escaped text'}. If it is a printed key, choose "${likely}".`;
}

/**
 * An input for a key, a prefix or a bound.
 * @param {string} label
 * @param {Uint8Array} key
 * @param {{ mayBeTuple?: boolean }} options Whether `key` may appear as a tuple, which as a prefix selects fewer keys.
 * @returns {import('./forms.js').Input<import('./keytext.js').Key>}
 */
export function keyInput(label, key = EMPTY, { mayBeTuple = true } = {}) {
  const plain = plainText(key);
  const tuple = mayBeTuple ? exactTupleText(key) : null;
  const binaryEncoding = tuple === null ? 'escaped' : 'tuple';
  const encoding = encodingInput(label, plain === null ? binaryEncoding : 'text');
  const area = textArea(label, plain ?? tuple ?? escapedKey(key), 1);
  const hint = make('small', { class: 'warn', 'aria-live': 'polite' });
  const oninput = () => hint.replaceChildren(encodingHint(area.value, encoding.read()));
  const heading = make('div', { class: 'heading' }, make('span', {}, label), encoding.node);
  const node = make('div', { class: 'field', oninput }, heading, area, hint);
  return { node, read: () => parseKey(area.value, encoding.read()) };
}
