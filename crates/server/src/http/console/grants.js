// The input for the permissions of a user or a role. The server takes their key prefixes with percent signs.

import { encode, percentEncode } from './bytes.js';
import { textArea, messageOf } from './forms.js';
import { encodingInput } from './keyinput.js';
import { likelyEncoding, parseKey } from './keytext.js';
import { make } from './page.js';

const LABEL = 'Permissions';
const MIN_ROWS = 2;
const HINT = 'One per line: read, write or admin, optionally followed by :NAMESPACE or :NAMESPACE/PREFIX. '
  + 'For a prefix such as ("acme",) or \\x02acme\\x00, choose "tuple" or "escaped".';

/**
 * Writes a permission as the server reads it. Throws if a printed key would be saved as text, and so allow nothing.
 * @type {(line: string, encoding: import('./keytext.js').Encoding) => string}
 */
function encodeGrant(line, encoding) {
  const grant = line.trim();
  const prefixAt = grant.indexOf('/') + 1;
  if (!prefixAt) return grant;
  const scope = grant.slice(0, prefixAt);
  const prefix = grant.slice(prefixAt);
  const likely = likelyEncoding(prefix);
  const asText = `For this very text, write ${scope}${percentEncode(encode(prefix))}`;
  if (prefix.includes('\u2026') && likely === 'text') {
    throw new Error(`The prefix of ${grant} looks shortened. ${asText}`);
  }
  if (likely !== 'text' && likely !== encoding && encoding !== 'tuple') {
    throw new Error(`The prefix of ${grant} looks like a printed key. For that key, choose "${likely}". ${asText}`);
  }
  // One list can mix printed keys with prefixes that have percent signs.
  if (encoding === 'text' || !/^\(|\\/.test(prefix)) return grant;
  // `firn scan` prints the byte 32 as a space. Without it, the permission would allow more.
  if (likely !== 'tuple' && line !== line.trimEnd()) {
    throw new Error(`The prefix of ${grant} ends with a space. Remove the space, or write it as \\x20.`);
  }
  try {
    return scope + percentEncode(parseKey(prefix, encoding).bytes);
  } catch (error) {
    throw new Error(`${grant}: ${messageOf(error)}`, { cause: error });
  }
}

/**
 * @param {string[]} saved These lines keep their meaning in every encoding.
 * @param {string} warning Follows the hint.
 * @returns {import('./forms.js').Input<string[]>}
 */
export function grantsInput(saved, warning = '') {
  const area = textArea(LABEL, saved.join('\n'), Math.max(MIN_ROWS, saved.length + 1));
  const encoding = encodingInput(LABEL, 'text');
  const heading = make('div', { class: 'heading' }, make('span', {}, LABEL), encoding.node);
  const hint = make('small', { class: 'faint' }, `${HINT} ${warning}`);
  const read = () => {
    const lines = area.value.split('\n').filter((line) => line.trim());
    return lines.map((line) => (saved.includes(line.trim()) ? line.trim() : encodeGrant(line, encoding.read())));
  };
  return { node: make('div', { class: 'field' }, heading, area, hint), read };
}
