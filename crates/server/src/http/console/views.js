// The ways to show bytes: as indented JSON, as text, as a hex dump, or as a picture.

import { hex, readable, startsWith, textOf } from './bytes.js';

/** JSON is indented so often at most. */
const DEEPEST = 40;
const HEX_ROW_BYTES = 16;
const HEX_COLUMNS = 3 * HEX_ROW_BYTES - 1;
const OFFSET_DIGITS = 8;
/** A character of UTF-8 has up to three bytes after its first, each with the high bits 10. */
const MAX_CONTINUATION_BYTES = 3;
const HIGH_BITS = 0xc0;
const CONTINUATION = 0x80;
/** The first bytes of each type of picture. */
const PICTURES = Object.entries({
  'image/png': Uint8Array.of(0x89, 0x50, 0x4e, 0x47),
  'image/jpeg': Uint8Array.of(0xff, 0xd8, 0xff),
  'image/gif': Uint8Array.of(0x47, 0x49, 0x46, 0x38),
  'image/webp': Uint8Array.of(0x52, 0x49, 0x46, 0x46),
});

/** @type {(bytes: Uint8Array) => string | undefined} The media type, if the bytes are a picture. */
export const pictureOf = (bytes) => PICTURES.find(([, magic]) => startsWith(bytes, magic))?.[0];

/**
 * JSON with a line for each member, and otherwise as it is: numbers keep their digits, members their order.
 * Null unless the text is an object or an array.
 * @param {string} text
 */
export function jsonOf(text) {
  if (!/^\s*[[{]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  const out = [];
  let depth = 0;
  let isFirst = false;
  const line = () => `\n${'  '.repeat(Math.min(depth, DEEPEST))}`;
  for (const [part] of text.matchAll(/"(?:[^"\\]|\\.)*"|[[\]{}:,]|[^\s"[\]{}:,]+/g)) {
    const closes = ']}'.includes(part);
    if (closes) depth -= 1;
    // An empty one stays on its line.
    if (isFirst !== closes) out.push(line());
    out.push(part);
    isFirst = '[{'.includes(part);
    if (isFirst) depth += 1;
    else if (part === ',') out.push(line());
    else if (part === ':') out.push(' ');
  }
  return out.join('');
}

/** @type {(bytes: Uint8Array, start: number, end: number) => string} */
export function hexPart(bytes, start, end) {
  const rows = [];
  for (let at = start; at < end; at += HEX_ROW_BYTES) {
    const row = bytes.subarray(at, at + HEX_ROW_BYTES);
    const digits = Array.from(row, hex).join(' ').padEnd(HEX_COLUMNS);
    const text = String.fromCharCode(...row).replace(/[^ -~]/g, '.');
    rows.push(`${at.toString(16).padStart(OFFSET_DIGITS, '0')}  ${digits}  ${text}`);
  }
  return rows.join('\n');
}

/** @type {(bytes: Uint8Array, at: number) => number} Where the character that has the byte `at` starts. */
function characterStart(bytes, at) {
  let start = at;
  while (at - start < MAX_CONTINUATION_BYTES && start > 0 && (bytes[start] & HIGH_BITS) === CONTINUATION) start -= 1;
  return start;
}

/**
 * A character that a border cuts belongs to the later part. A part that is not UTF-8 has \xNN escapes.
 * @type {(bytes: Uint8Array, start: number, end: number) => string}
 */
export function textPart(bytes, start, end) {
  const part = bytes.subarray(characterStart(bytes, start), characterStart(bytes, end));
  return textOf(part) ?? readable(part);
}
