// Shows keys that are tuples, in the encoding of FoundationDB's tuple layer, as `("order", 9, b"\xff", 1.5)`.
//
// Nothing marks a key as a tuple, and some text is also a valid tuple: `&` is `(false,)`. So visible text stays text,
// and any other key is shown as a tuple if its elements tell its bytes. `keytext.js` reads what is shown.

import { compare, hex, plainText, PREVIEW_BYTES, readable, textOf, toEscaped } from './bytes.js';
import { keyOrNull, MAX_SHORT_MAGNITUDE } from './keytext.js';
import {
  ALL_BITS, BYTES, DOUBLE, ESCAPE, FALSE, FLOAT, LONG_NEGATIVE, LONG_POSITIVE, MOST_DEPTH, NESTED, NULL, SIGN_BIT, TEXT,
  TRUE, UUID, UUID_BYTES, ZERO,
} from './tuplecodes.js';

const PREVIEW_CHARACTERS = 300;

class NotATuple extends Error {}

/** @type {(elements: string[]) => string} */
const parenthesize = (elements) => (elements.length === 1 ? `(${elements[0]},)` : `(${elements.join(', ')})`);

/** @type {(escaped: string) => string} */
const quote = (escaped) => `"${escaped.replaceAll('"', '\\"')}"`;

/** @type {(bytes: Uint8Array) => string} */
const hexOf = (bytes) => Array.from(bytes, hex).join('');

/** Turns one element after another into text. Throws `NotATuple`. */
class Reader {
  at = 0;

  /** @param {Uint8Array} bytes */
  constructor(bytes) {
    this.bytes = bytes;
  }

  /** @type {(depth: number) => string} */
  element = (depth) => {
    const [code] = this.take(1);
    if (code > LONG_NEGATIVE && code < LONG_POSITIVE) return this.integer(Math.abs(code - ZERO), code < ZERO);
    switch (code) {
      case NULL: return 'null';
      case BYTES: return `b${quote(Array.from(this.string(), (byte) => toEscaped(Uint8Array.of(byte))).join(''))}`;
      case TEXT: return this.text();
      case NESTED: return this.nested(depth + 1);
      case LONG_NEGATIVE: return this.integer(this.take(1)[0] ^ ALL_BITS, true);
      case LONG_POSITIVE: return this.integer(this.take(1)[0], false);
      case FLOAT: return floatText(this.float(Float32Array.BYTES_PER_ELEMENT).getFloat32(0));
      case DOUBLE: return floatText(this.float(Float64Array.BYTES_PER_ELEMENT).getFloat64(0));
      case FALSE: return 'false';
      case TRUE: return 'true';
      case UUID: return `uuid"${hexOf(this.take(UUID_BYTES)).replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-')}"`;
      default: throw new NotATuple();
    }
  };

  /** @param {number} length */
  take(length) {
    if (this.at + length > this.bytes.length) throw new NotATuple();
    this.at += length;
    return this.bytes.subarray(this.at - length, this.at);
  }

  /** Moves past the zero byte that ends a string or a nested tuple, if that comes next. */
  takeEnd() {
    const isEnd = this.bytes[this.at] === NULL && this.bytes[this.at + 1] !== ESCAPE;
    if (isEnd) this.at += 1;
    return isEnd;
  }

  string() {
    const content = [];
    while (!this.takeEnd()) {
      const [byte] = this.take(1);
      if (byte === NULL) this.take(1);
      content.push(byte);
    }
    return Uint8Array.from(content);
  }

  text() {
    const content = this.string();
    if (textOf(content) === null) throw new NotATuple();
    return quote(toEscaped(content));
  }

  /** @param {number} depth */
  nested(depth) {
    if (depth > MOST_DEPTH) throw new NotATuple();
    const elements = [];
    while (!this.takeEnd()) {
      const isNull = this.bytes[this.at] === NULL;
      elements.push(this.element(depth));
      if (isNull) this.take(1);
    }
    return parenthesize(elements);
  }

  /**
   * @param {number} length
   * @param {boolean} isNegative
   */
  integer(length, isNegative) {
    const magnitude = this.take(length).map((byte) => (isNegative ? byte ^ ALL_BITS : byte));
    // No library writes a leading zero. The key would look like another.
    if (magnitude[0] === 0) throw new NotATuple();
    return `${isNegative ? '-' : ''}${BigInt(`0x0${hexOf(magnitude)}`)}`;
  }

  /**
   * A positive float has its sign bit flipped, and a negative one all its bits.
   * @param {number} length
   */
  float(length) {
    const stored = this.take(length);
    const isNegative = stored[0] < SIGN_BIT;
    const bits = Uint8Array.from(stored, (byte) => (isNegative ? byte ^ ALL_BITS : byte));
    if (!isNegative) bits[0] ^= SIGN_BIT;
    return new DataView(bits.buffer);
  }
}

/**
 * A whole float gets a point, since it is another key than the integer.
 * @param {number} value
 */
function floatText(value) {
  const text = Object.is(value, -0) ? '-0' : String(value);
  return /^-?\d+$/.test(text) ? `${text}.0` : text;
}

/**
 * The elements of a key, each with the offset of its end. Returns null if the key is not shown as a tuple.
 * @param {Uint8Array} key
 */
export function elementsOf(key) {
  if (plainText(key) !== null) return null;
  const reader = new Reader(key);
  const elements = [];
  try {
    while (reader.at < key.length) elements.push({ text: reader.element(0), end: reader.at });
  } catch (error) {
    if (error instanceof NotATuple) return null;
    throw error;
  }
  return elements;
}

/**
 * The tuple that `parseKey` reads as this very key. Returns null if there is none, as for a float of 32 bits.
 * @param {Uint8Array} key
 */
export function exactTupleText(key) {
  const elements = elementsOf(key);
  if (!elements) return null;
  const tuple = parenthesize(elements.map(({ text }) => text));
  const bytes = keyOrNull(tuple, 'tuple');
  return bytes && compare(bytes, key) === 0 ? tuple : null;
}

/**
 * Returns null if the key is not shown as a tuple. Libraries write 2^64 - 1 in two ways, and both are shown.
 * @param {Uint8Array} key
 */
function tupleText(key) {
  const texts = elementsOf(key)?.map(({ text }) => text);
  const hasTwoSpellings = texts?.some((text) => text.includes(String(MAX_SHORT_MAGNITUDE)));
  return texts && hasTwoSpellings ? parenthesize(texts) : exactTupleText(key);
}

/** @type {(key: Uint8Array) => boolean} Whether the key is shown as a tuple that is read as other bytes. */
export const isInexactTuple = (key) => tupleText(key) !== exactTupleText(key);

/**
 * Like `tupleText`, but of limited length.
 * @param {Uint8Array} key
 */
export function tuplePreview(key) {
  const text = tupleText(key);
  return text && text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}\u2026` : text;
}

/**
 * A leading parenthesis would start a tuple, and a trailing space would not be seen, so they are escaped too.
 * @type {(key: Uint8Array) => string}
 */
export const escapedKey = (key) => toEscaped(key).replace(/^\(/, '\\x28').replace(/ $/, '\\x20');

/** @type {(key: Uint8Array) => boolean} Whether the key can be shown without escapes. */
function isLine(key) {
  const text = plainText(key);
  return text !== null && !/[\n\t]/.test(text);
}

/** @type {(key: Uint8Array) => string} */
export const readableKey = (key) => tupleText(key) ?? (isLine(key) ? readable(key) : escapedKey(key));

/**
 * Shows a key as text or with escapes. The latter is shortened with an invalid escape, so it is not read as a key.
 * @type {(key: Uint8Array, mostBytes?: number) => string}
 */
export function bytesPreview(key, mostBytes = PREVIEW_BYTES) {
  if (key.length <= mostBytes) return isLine(key) ? readable(key) : escapedKey(key);
  const start = key.subarray(0, mostBytes);
  return isLine(key) ? `${readable(start, true)}\u2026` : `${escapedKey(start)}\\\u2026`;
}

/** @type {(key: Uint8Array, mostBytes?: number) => string} */
export const previewKey = (key, mostBytes) => tuplePreview(key) ?? bytesPreview(key, mostBytes);
