// Reads a key as the console and `firn scan` print it: `("order", 9, b"\xff", 1.5)`, or `\x02order\x00`.
//
// The encodings and their grammar are those of `firn --key-encoding`, in `src/text.rs` and `src/tuple_text.rs`.

import { concat, encode, fromEscaped, textOf } from './bytes.js';
import {
  ALL_BITS, BYTES, DOUBLE, ESCAPE, FALSE, LONG_NEGATIVE, LONG_POSITIVE, MOST_DEPTH, NESTED, NULL, SIGN_BIT, TEXT, TRUE,
  UUID, UUID_BYTES, ZERO,
} from './tuplecodes.js';

/** @typedef {'text' | 'escaped' | 'tuple'} Encoding */
/** @typedef {{ bytes: Uint8Array, end: Uint8Array | null }} Key As a prefix, a tuple selects only keys before `end`. */

/** An integer of a larger magnitude has the long form. */
export const MAX_SHORT_MAGNITUDE = 2n ** 64n - 1n;
const INTEGER_BITS = 128;
const NAN_BITS = 0x7ff8n << 48n;
const WORDS = new Map([['null', NULL], ['false', FALSE], ['true', TRUE]]);
/** A parenthesis, a comma, a string with its quotes, or a word. */
const TOKEN = /[ \t\n\f\r]*([(),]|(?:b|uuid)?"(?:[^"\\]|\\.)*"|[^(),"\s]+)/gsy;
const FLOAT_WORD = /^[+-]?(inf|infinity|nan|(\d+\.?\d*|\.\d+)(e[+-]?\d+)?)$/i;

const notATuple = () => new Error('This is not a tuple such as ("order", 9).');

/** @type {(digits: string) => number[]} */
const fromHex = (digits) => Array.from(digits.matchAll(/../g), ([pair]) => parseInt(pair, 16));

/** @type {(bytes: number[]) => number[]} */
const invert = (bytes) => bytes.map((byte) => byte ^ ALL_BITS);

/** @param {bigint} value */
function packInteger(value) {
  if (BigInt.asIntN(INTEGER_BITS, value) !== value) throw notATuple();
  if (value === 0n) return [ZERO];
  const magnitude = value < 0 ? -value : value;
  const digits = magnitude.toString(16);
  const bytes = fromHex(digits.length % 2 ? `0${digits}` : digits);
  if (magnitude <= MAX_SHORT_MAGNITUDE) {
    return value < 0 ? [ZERO - bytes.length, ...invert(bytes)] : [ZERO + bytes.length, ...bytes];
  }
  return value < 0 ? [LONG_NEGATIVE, ...invert([bytes.length, ...bytes])] : [LONG_POSITIVE, bytes.length, ...bytes];
}

/** @param {string} word */
function packFloat(word) {
  const magnitude = /inf/i.test(word) ? Infinity : Math.abs(Number(word));
  const view = new DataView(new ArrayBuffer(Float64Array.BYTES_PER_ELEMENT));
  if (Number.isNaN(magnitude)) view.setBigUint64(0, NAN_BITS);
  else view.setFloat64(0, magnitude);
  const bytes = [...new Uint8Array(view.buffer)];
  bytes[0] |= SIGN_BIT;
  return [DOUBLE, ...(word.startsWith('-') ? invert(bytes) : bytes)];
}

/** @type {(kind: string, content: Uint8Array) => number[]} `kind` is what precedes the opening quote. */
function packQuoted(kind, content) {
  const text = textOf(content);
  if (kind === 'uuid') {
    const digits = text?.replaceAll('-', '') ?? '';
    if (digits.length !== 2 * UUID_BYTES || /[^0-9a-f]/i.test(digits)) throw notATuple();
    return [UUID, ...fromHex(digits)];
  }
  if (kind === '' && text === null) throw notATuple();
  const escaped = [...content].flatMap((byte) => (byte === NULL ? [NULL, ESCAPE] : [byte]));
  return [kind === 'b' ? BYTES : TEXT, ...escaped, NULL];
}

/** @type {(tokens: string[], depth: number) => number[]} Takes one element from the start of `tokens`. */
function packElement(tokens, depth) {
  const token = tokens.shift() ?? '';
  if (token === '(') return [NESTED, ...packElements(tokens, depth + 1), NULL];
  const quoteAt = token.indexOf('"');
  if (quoteAt >= 0) return packQuoted(token.slice(0, quoteAt), fromEscaped(token.slice(quoteAt + 1, -1)));
  const code = WORDS.get(token);
  if (code === NULL && depth > 1) return [NULL, ESCAPE];
  if (code !== undefined) return [code];
  if (/^-?\d+$/.test(token)) return packInteger(BigInt(token));
  if (FLOAT_WORD.test(token)) return packFloat(token);
  throw notATuple();
}

/** @type {(tokens: string[], depth: number) => number[]} Takes what follows a `(`, up to and with its `)`. */
function packElements(tokens, depth) {
  if (depth > MOST_DEPTH) throw notATuple();
  const elements = [];
  while (tokens[0] !== ')') {
    elements.push(packElement(tokens, depth));
    if (tokens[0] === ',') tokens.shift();
    else if (tokens[0] !== ')') throw notATuple();
  }
  tokens.shift();
  return elements.flat();
}

/**
 * Throws if the text is malformed. The encoding `tuple` reads text that does not start with `(` as `escaped` does.
 * @type {(text: string, encoding: Encoding) => Key}
 */
export function parseKey(text, encoding) {
  if (encoding === 'text') return { bytes: encode(text), end: null };
  const isTuple = encoding === 'tuple' && text.startsWith('(');
  if (isTuple ? text.endsWith('\u2026') : /(?<!\\)(\\\\)*\\\u2026$/.test(text)) {
    throw new Error('This key is shortened. Open the key, and copy all of it.');
  }
  if (!isTuple) return { bytes: fromEscaped(text), end: null };
  const matches = [...text.matchAll(TOKEN)];
  const tokens = matches.slice(1).map(([, token]) => token);
  const bytes = Uint8Array.from(packElements(tokens, 1));
  const isAllRead = !tokens.length && matches.map(([whole]) => whole).join('') === text;
  if (!isAllRead) throw notATuple();
  // `("a",)` does not select `("a\0b",)`, whose bytes continue with the escape.
  return { bytes, end: concat([bytes, Uint8Array.of(ESCAPE)]) };
}

/** @type {(text: string, encoding: Encoding) => Uint8Array | null} Returns null if the text is malformed. */
export function keyOrNull(text, encoding) {
  try {
    return parseKey(text, encoding).bytes;
  } catch {
    return null;
  }
}

/**
 * The encoding in which the text seems to be a printed key, even a mistyped or a shortened one. Otherwise `text`.
 * @type {(text: string) => Encoding}
 */
export function likelyEncoding(text) {
  const startsWithString = /^\([(\s]*(b|uuid)?["']/.test(text);
  if (startsWithString || (text.startsWith('(') && keyOrNull(text, 'tuple'))) return 'tuple';
  return /\\x[0-9a-f]{2}/i.test(text) ? 'escaped' : 'text';
}
