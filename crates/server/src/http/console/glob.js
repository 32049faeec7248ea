// Search patterns: the globs of Redis, with \xNN for any byte. A pattern without wildcards is a prefix.
// So is a printed key, which has no wildcards.

import { compare, concat, encode } from './bytes.js';
import { parseKey } from './keytext.js';

/** @typedef {number | '*' | ((byte: number) => boolean)} Token A literal byte, a star, or a test of one byte. */

const [STAR, QUESTION, OPEN, CLOSE, CARET, DASH, BACKSLASH] = encode('*?[]^-\\');

/** @type {(byte: number) => number[]} */
const quote = (byte) => ([STAR, QUESTION, OPEN, CLOSE, BACKSLASH].includes(byte) ? [BACKSLASH, byte] : [byte]);

/** @type {(prefix: Uint8Array) => Uint8Array} */
export const prefixPattern = (prefix) => Uint8Array.from([...[...prefix].flatMap(quote), STAR]);

/**
 * Parses the character class that starts after a `[`. Returns its test, and the position of its `]`.
 * @param {Uint8Array} pattern
 * @param {number} start
 * @returns {[Token, number]}
 */
function parseClass(pattern, start) {
  const isNegated = pattern[start] === CARET;
  /** @type {[number, number][]} */
  const ranges = [];
  let at = isNegated ? start + 1 : start;
  for (; at < pattern.length && pattern[at] !== CLOSE; at += 1) {
    let [first, last] = [pattern[at], pattern[at]];
    if (first === BACKSLASH && at + 1 < pattern.length) first = last = pattern[at += 1];
    else if (pattern[at + 1] === DASH && at + 2 < pattern.length) last = pattern[at += 2];
    ranges.push([Math.min(first, last), Math.max(first, last)]);
  }
  return [(byte) => ranges.some(([low, high]) => low <= byte && byte <= high) !== isNegated, at];
}

/** @param {Uint8Array} pattern */
function tokenize(pattern) {
  /** @type {Token[]} */
  const tokens = [];
  for (let at = 0; at < pattern.length; at += 1) {
    /** @type {Token} */
    let token = pattern[at];
    if (token === STAR) token = '*';
    else if (token === QUESTION) token = () => true;
    else if (token === OPEN) [token, at] = parseClass(pattern, at + 1);
    else if (token === BACKSLASH && at + 1 < pattern.length) token = pattern[at += 1];
    tokens.push(token);
  }
  return tokens;
}

/** @type {(text: string) => Uint8Array} */
const typedPattern = (text) => concat(Array.from(text.matchAll(/\\x([0-9a-fA-F]{2})|\\.?|[^\\]+/gsu),
  ([part, digits]) => (digits ? Uint8Array.from(quote(parseInt(digits, 16))) : encode(part))));

export class Glob {
  /**
   * Throws if a printed key is malformed.
   * @param {string} text What the user typed.
   * @param {import('./keytext.js').Encoding} encoding
   */
  constructor(text, encoding = 'text') {
    const key = parseKey(text, encoding);
    const typed = encoding === 'text' ? typedPattern(text) : prefixPattern(key.bytes);
    /** The keys of a tuple come before these bytes. `pattern` and `matches` do not check that. */
    this.end = key.end;
    /** @type {Token[]} */
    this.tokens = tokenize(typed);
    if (!this.tokens.some((token) => typeof token !== 'number')) this.tokens.push('*');
    const literals = this.tokens.findIndex((token) => typeof token !== 'number');
    /** Every match starts with these bytes. */
    this.prefix = Uint8Array.from(this.tokens.slice(0, literals), Number);
    /** Whether everything that starts with `prefix` matches. */
    this.isPrefix = this.tokens.slice(literals).every((token) => token === '*');
    /** The argument for MATCH. */
    this.pattern = this.isPrefix ? prefixPattern(this.prefix) : typed;
  }

  /** @type {(key: Uint8Array) => boolean} */
  isBeforeEnd = (key) => !this.end || compare(key, this.end) < 0;

  /**
   * Backtracks only to the last star, so the cost is at most the product of both lengths.
   * @param {Uint8Array} bytes
   */
  matches(bytes) {
    let [next, star, resume] = [0, -1, 0];
    for (let at = 0; at < bytes.length;) {
      const token = this.tokens[next];
      if (token === '*') [star, resume, next] = [next, at, next + 1];
      else if (typeof token === 'function' ? token(bytes[at]) : token === bytes[at]) [next, at] = [next + 1, at + 1];
      else if (star < 0) return false;
      else [next, at, resume] = [star + 1, resume + 1, resume + 1];
    }
    return this.tokens.slice(next).every((token) => token === '*');
  }
}
