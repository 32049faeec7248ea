// The URL of the data page: #/data/NAMESPACE/SEARCH?type=TYPE&view=list&key=KEY. Every part is optional.

import { encode, percentDecode, percentEncode } from './bytes.js';

/**
 * @typedef {object} Link
 * @property {string} ns
 * @property {string} [search]
 * @property {string} [type]
 * @property {boolean} [isFlat] Whether keys are shown as a list instead of a tree.
 * @property {Uint8Array | null} [key]
 */

/** @type {(text: string) => string} */
const decode = (text) => new TextDecoder().decode(percentDecode(text));

/** @type {(hash: string) => Required<Link>} */
export function parseLink(hash) {
  const [, path, query] = /^([^?]*)\??(.*)$/s.exec(hash) ?? [];
  const [, , ns = '', search = ''] = path.split('/');
  // URLSearchParams would replace the bytes of a key that are not UTF-8.
  const parameter = (/** @type {string} */ name) => new RegExp(`(?:^|&)${name}=([^&]*)`).exec(query)?.[1];
  const key = parameter('key');
  return {
    ns: decode(ns),
    search: decode(search),
    type: parameter('type') ?? '',
    isFlat: parameter('view') === 'list',
    key: key === undefined ? null : percentDecode(key),
  };
}

/** @type {(link: Link) => string} */
export function formatLink({ ns, search = '', type, isFlat, key }) {
  const query = [type && `type=${type}`, isFlat && 'view=list', key && `key=${percentEncode(key)}`].filter(Boolean);
  return `#/data/${percentEncode(encode(ns))}/${percentEncode(encode(search))}${query.length ? '?' : ''}${query.join('&')}`;
}
