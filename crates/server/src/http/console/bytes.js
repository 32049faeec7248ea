// Keys and values are bytes. This module compares them, and converts them to and from text.

import { fromBase64 } from './api.js';

/** @typedef {string | number | { b64: string }} Scalar A string or number in the reply to a command. */

export const EMPTY = new Uint8Array();
export const PREVIEW_BYTES = 300;
// Control characters, and invisible characters that reorder the text around them.
const INVISIBLE = /[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu;
const ESCAPES = new Map([['\\n', '\n'], ['\\r', '\r'], ['\\t', '\t'], ['\\0', '\0'], ['\\"', '"'], ['\\\\', '\\']]);

/** @type {(text: string) => Uint8Array} */
export const encode = (text) => new TextEncoder().encode(text);

/**
 * Returns null if the bytes are not UTF-8.
 * @param {Uint8Array} bytes
 * @param {boolean} isPart Whether the last character may be cut.
 */
export function textOf(bytes, isPart = false) {
  try {
    return new TextDecoder('utf-8', { fatal: true, ignoreBOM: true }).decode(bytes, { stream: isPart });
  } catch {
    return null;
  }
}

/** @type {(scalar: Scalar) => Uint8Array} */
export const bytesOf = (scalar) => (typeof scalar === 'object' ? fromBase64(scalar.b64) : encode(String(scalar)));

/** @type {(byte: number) => string} */
export const hex = (byte) => byte.toString(16).padStart(2, '0');

/** @type {(bytes: Uint8Array) => string} */
const ascii = (bytes) => Array.from(bytes, (b) => (b > 31 && b < 127 ? String.fromCharCode(b) : `\\x${hex(b)}`)).join('');

/**
 * Text for display. Bytes that are not visible text become \xNN.
 * @param {Uint8Array} bytes
 * @param {boolean} isPart Whether the last character may be cut.
 */
export function readable(bytes, isPart = false) {
  const text = textOf(bytes, isPart);
  if (text === null) return ascii(bytes);
  const visible = text.replace(INVISIBLE, (character) => ascii(encode(character)));
  return visible.trim() ? visible : `"${visible}"`;
}

/** @type {(bytes: Uint8Array) => string} */
export const preview = (bytes) =>
  (bytes.length > PREVIEW_BYTES ? `${readable(bytes.subarray(0, PREVIEW_BYTES), true)}\u2026` : readable(bytes));

/**
 * Returns the text if a text area shows all of it and gives it back unchanged, and otherwise null.
 * @param {Uint8Array} bytes
 */
export function plainText(bytes) {
  const text = textOf(bytes);
  return text !== null && text.replace(/[\n\t]/g, '').search(INVISIBLE) < 0 ? text : null;
}

/**
 * Text that `fromEscaped` turns into the same bytes.
 * @param {Uint8Array} bytes
 */
export function toEscaped(bytes) {
  const text = textOf(bytes);
  if (text === null) return Array.from(bytes, (b) => (b === 92 ? '\\\\' : ascii(Uint8Array.of(b)))).join('');
  return text.replaceAll('\\', '\\\\').replace(INVISIBLE, (character) => ascii(encode(character)));
}

/**
 * Also reads the escapes that `firn scan` prints.
 * @param {string} text
 */
export function fromEscaped(text) {
  return concat(Array.from(text.matchAll(/\\x([0-9a-fA-F]{2})|\\[nrt0"\\]?|[^\\]+/g), ([part, digits]) => {
    if (part === '\\') throw new Error('Invalid escape. Write a byte as \\xNN, and a backslash as \\\\.');
    return digits ? Uint8Array.of(parseInt(digits, 16)) : encode(ESCAPES.get(part) ?? part);
  }));
}

/** @param {Uint8Array[]} parts */
export function concat(parts) {
  const whole = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let at = 0;
  for (const part of parts) {
    whole.set(part, at);
    at += part.length;
  }
  return whole;
}

/** @type {(bytes: Uint8Array, prefix: Uint8Array) => boolean} */
export const startsWith = (bytes, prefix) => prefix.every((byte, at) => bytes[at] === byte);

/** @type {(a: Uint8Array, b: Uint8Array) => number} */
export function compare(a, b) {
  const at = a.findIndex((byte, index) => byte !== b[index]);
  return at < 0 || at >= b.length ? a.length - b.length : a[at] - b[at];
}

/**
 * The first key after all keys with a prefix, or null if there is none.
 * @param {Uint8Array} prefix
 */
export function prefixEnd(prefix) {
  const last = prefix.findLastIndex((byte) => byte < 255);
  return last < 0 ? null : concat([prefix.subarray(0, last), Uint8Array.of(prefix[last] + 1)]);
}

/** @type {(bytes: Uint8Array) => string} */
export const percentEncode = (bytes) => Array.from(bytes, (byte) => {
  const character = String.fromCharCode(byte);
  return /[\w:.-]/.test(character) ? character : `%${hex(byte).toUpperCase()}`;
}).join('');

/** @type {(text: string) => Uint8Array} */
export const percentDecode = (text) => concat(Array.from(text.matchAll(/%([0-9a-f]{2})|%|[^%]+/gi),
  ([part, digits]) => (digits ? Uint8Array.of(parseInt(digits, 16)) : encode(part))));
