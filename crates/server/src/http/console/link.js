// The URLs of pages. That of the data page is
// #/data/NAMESPACE/SEARCH?encoding=ENCODING&type=TYPE&view=list&key=KEY. Every part is optional.

import { encode, percentDecode, percentEncode } from './bytes.js';

/**
 * @typedef {object} Link
 * @property {string} ns
 * @property {string} [search]
 * @property {string} [encoding] That of the search.
 * @property {string} [type]
 * @property {boolean} [isFlat] Whether keys are shown as a list instead of a tree.
 * @property {Uint8Array | null} [key]
 */

/** @type {(text: string) => string} */
const decode = (text) => new TextDecoder().decode(percentDecode(text));

/**
 * The parameters after the `?` of a link. URLSearchParams would replace bytes that are not UTF-8.
 * @param {string} hash
 */
export function parametersOf(hash) {
  const query = hash.replace(/^[^?]*/, '');
  const bytes = (/** @type {string} */ name) => {
    const value = new RegExp(`(?:^\\?|&)${name}=([^&]*)`).exec(query)?.[1];
    return value === undefined ? undefined : percentDecode(value);
  };
  const text = (/** @type {string} */ name) => new TextDecoder().decode(bytes(name));
  return { bytes, text };
}

/** @type {(path: string, parameters: Record<string, Uint8Array | string | false | null | undefined>) => string} */
export function withParameters(path, parameters) {
  const pairs = [];
  for (const [name, value] of Object.entries(parameters)) {
    if (value) pairs.push(`${name}=${percentEncode(typeof value === 'string' ? encode(value) : value)}`);
  }
  return pairs.length ? `${path}?${pairs.join('&')}` : path;
}

/**
 * Gives what the page now shows an entry in the browser's history.
 * @param {string} hash
 */
export function remember(hash) {
  if (location.hash !== hash) history.pushState(null, '', hash);
}

/** @type {(hash: string) => Required<Link>} */
export function parseLink(hash) {
  const [, , ns = '', search = ''] = hash.split('?')[0].split('/');
  const parameters = parametersOf(hash);
  return {
    ns: decode(ns),
    search: decode(search),
    encoding: parameters.text('encoding'),
    type: parameters.text('type'),
    isFlat: parameters.text('view') === 'list',
    key: parameters.bytes('key') ?? null,
  };
}

/** @type {(link: Link) => string} */
export function formatLink({ ns, search = '', encoding, type, isFlat, key }) {
  const path = `#/data/${percentEncode(encode(ns))}/${percentEncode(encode(search))}`;
  return withParameters(path, { encoding: encoding !== 'text' && encoding, type, view: isFlat && 'list', key });
}
