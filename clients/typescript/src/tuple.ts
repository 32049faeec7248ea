/**
 * Keys that sort as their parts do: the order-preserving encoding of FoundationDB's tuple layer (`design/tuple.md`).
 *
 * As text, `order/10` comes before `order/9`. Here each element is a type code and then bytes that sort like its value:
 * `['order', 9]` is `02 "order" 00 15 09`, and `['order', 10]` ends in `15 0a`.
 *
 * Invariants:
 *
 * 1. Encodings sort as tuples do: element by element, first by the type code and then by the value.
 * 2. `unpack(pack(tuple))` equals the tuple, except that a bigint below 2^53 becomes a number.
 * 3. No element begins with 0xff. So the tuples that extend `p` are exactly the keys from `p` up to `p + 0xff`.
 */

import { decodeText, encodeText } from './bytes.js';

const NULL = 0x00;
const BYTES = 0x01;
const TEXT = 0x02;
const NESTED = 0x05;
const LONG_NEGATIVE = 0x0b;
/** A short integer has this code, plus or minus its length. */
const ZERO = 0x14;
const LONG_POSITIVE = 0x1d;
const FLOAT = 0x20;
const DOUBLE = 0x21;
const FALSE = 0x26;
const TRUE = 0x27;
const UUID = 0x30;
const END = 0x00;
/** After a zero byte, it says that the zero is content and not the end. */
export const ESCAPE = 0xff;

const ALL_BITS = 0xff;
const SIGN_BIT = 0x80;
const UUID_BYTES = 16;
const UUID_FORM = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const MOST_SHORT_INTEGER_BYTES = 8;
const MOST_INTEGER_BYTES = 255;
const MOST_DEPTH = 100;

/** A float in a tuple. All integers sort before all floats, so a position should have only one of the two. */
export class Float {
  constructor(readonly value: number) {
    if (typeof value !== 'number') throw new TypeError('Float takes a number');
  }

  valueOf(): number {
    return this.value;
  }
}

/** A UUID as an element of a tuple. It takes 17 bytes there, and as text 38. */
export class Uuid {
  /** In lower case. */
  readonly text: string;

  constructor(text: string) {
    if (typeof text !== 'string' || !UUID_FORM.test(text)) {
      throw new TypeError('Uuid takes 32 hexadecimal digits with hyphens, as from crypto.randomUUID()');
    }
    this.text = text.toLowerCase();
  }

  toString(): string {
    return this.text;
  }
}

/** The types sort in this order. A number must be a safe integer. */
export type TupleElement = null | Uint8Array | string | Tuple | number | bigint | Float | boolean | Uuid;
export type Tuple = readonly TupleElement[];

export function isTuple(key: unknown): key is Tuple {
  return Array.isArray(key);
}

/** The key of a tuple. */
export function pack(tuple: Tuple): Uint8Array {
  if (!isTuple(tuple)) throw new TypeError('pack takes an array');
  const writer = new Writer();
  for (const element of tuple) writer.element(element, 0);
  return Uint8Array.from(writer.bytes);
}

/** A prefix whose last element is only the start of a string or of bytes: `['Al']` then selects `['Alice']`. */
export function packPartial(tuple: Tuple): Uint8Array {
  const key = pack(tuple);
  const last = tuple.at(-1);
  if (typeof last === 'string' || last instanceof Uint8Array) return key.slice(0, -1);
  throw new TypeError('the last element of a partial tuple must be a string or a Uint8Array');
}

/** The tuple of a key. An integer is a number if that is exact, and otherwise a bigint. */
export function unpack(key: Uint8Array): TupleElement[] {
  if (!(key instanceof Uint8Array)) throw new TypeError('unpack takes a Uint8Array');
  const reader = new Reader(key);
  const tuple = [];
  while (!reader.isDone()) tuple.push(reader.element(0));
  return tuple;
}

class Writer {
  readonly bytes: number[] = [];

  element(element: TupleElement, depth: number): void {
    if (typeof element === 'string') this.string(TEXT, encodeText(element));
    else if (typeof element === 'number') this.integer(requireSafeInteger(element));
    else if (typeof element === 'bigint') this.integer(element);
    else if (typeof element === 'boolean') this.bytes.push(element ? TRUE : FALSE);
    else if (element === null) this.null(depth);
    else if (element instanceof Uint8Array) this.string(BYTES, element);
    else if (element instanceof Float) this.double(element.value);
    else if (element instanceof Uuid) this.bytes.push(UUID, ...Uint8Array.fromHex(element.text.replaceAll('-', '')));
    else if (isTuple(element)) this.nested(element, depth + 1);
    else throw unsupported(element);
  }

  private null(depth: number): void {
    this.bytes.push(NULL);
    if (depth > 0) this.bytes.push(ESCAPE);
  }

  private string(code: number, content: Uint8Array): void {
    this.bytes.push(code);
    for (const byte of content) {
      this.bytes.push(byte);
      if (byte === END) this.bytes.push(ESCAPE);
    }
    this.bytes.push(END);
  }

  private nested(tuple: Tuple, depth: number): void {
    if (depth > MOST_DEPTH) throw new TypeError(`the tuple is nested more than ${MOST_DEPTH} deep: flatten it`);
    this.bytes.push(NESTED);
    for (const element of tuple) this.element(element, depth);
    this.bytes.push(END);
  }

  /** Big-endian, and in one's complement if it is negative. */
  private integer(value: number | bigint): void {
    const isNegative = value < 0;
    const magnitude = isNegative ? -value : value;
    const digits = magnitude > 0 ? bigEndian(magnitude) : new Uint8Array();
    const { length } = digits;
    if (length > MOST_INTEGER_BYTES) {
      throw new TypeError(`an integer in a tuple has at most ${MOST_INTEGER_BYTES} bytes: pass it as a Uint8Array`);
    }
    if (length <= MOST_SHORT_INTEGER_BYTES) this.bytes.push(isNegative ? ZERO - length : ZERO + length);
    else if (isNegative) this.bytes.push(LONG_NEGATIVE, length ^ ALL_BITS);
    else this.bytes.push(LONG_POSITIVE, length);
    this.bytes.push(...(isNegative ? inverted(digits) : digits));
  }

  /** A negative float has all its bits flipped, and any other only its sign. */
  private double(value: number): void {
    const bits = new Uint8Array(Float64Array.BYTES_PER_ELEMENT);
    new DataView(bits.buffer).setFloat64(0, value);
    const isNegative = bits[0] >= SIGN_BIT;
    if (!isNegative) bits[0] ^= SIGN_BIT;
    this.bytes.push(DOUBLE, ...(isNegative ? inverted(bits) : bits));
  }
}

/** If 1.5 became a float by itself, it would sort after the integer 2. */
function requireSafeInteger(value: number): number {
  if (Number.isSafeInteger(value)) return value;
  const advice = 'write new Float(x) for every value of that position, or from 2^53 on use a bigint';
  throw new TypeError(`a bare number in a tuple must be a safe integer, and ${value} is not: ${advice}`);
}

function unsupported(element: unknown): TypeError {
  if (element instanceof Date) return new TypeError('a tuple cannot hold a Date: write date.getTime()');
  const kind = typeof element === 'object' ? 'an object' : typeof element;
  const allowed = 'a string, an integer, a boolean, null, a Uint8Array, a Float, a Uuid or an array';
  return new TypeError(`a tuple cannot hold ${kind}: use ${allowed}`);
}

/** For the few bytes of a usual integer, this loop is faster than `Uint8Array.fromHex`. */
function bigEndian(magnitude: number | bigint): Uint8Array {
  const digits = magnitude.toString(16);
  const even = digits.length % 2 === 0 ? digits : `0${digits}`;
  const bytes = new Uint8Array(even.length / 2);
  for (let index = 0; index < bytes.length; index++) bytes[index] = parseInt(even.slice(2 * index, 2 * index + 2), 16);
  return bytes;
}

function inverted(bytes: Uint8Array): Uint8Array {
  return bytes.map((byte) => byte ^ ALL_BITS);
}

class Reader {
  private offset = 0;

  constructor(private readonly bytes: Uint8Array) {}

  isDone(): boolean {
    return this.offset === this.bytes.length;
  }

  element(depth: number): TupleElement {
    const code = this.byte();
    if (code > LONG_NEGATIVE && code < ZERO) return integerOf(-magnitudeOf(inverted(this.take(ZERO - code))));
    if (code >= ZERO && code < LONG_POSITIVE) return integerOf(magnitudeOf(this.take(code - ZERO)));
    switch (code) {
      case NULL:
        // In a nested tuple, the escape follows.
        if (depth > 0) this.byte();
        return null;
      case BYTES:
        return this.string();
      case TEXT:
        return this.text();
      case NESTED:
        return this.nested(depth + 1);
      case LONG_NEGATIVE:
        return integerOf(-magnitudeOf(inverted(this.take(this.byte() ^ ALL_BITS))));
      case LONG_POSITIVE:
        return integerOf(magnitudeOf(this.take(this.byte())));
      case FLOAT:
        return new Float(this.floatBits(Float32Array.BYTES_PER_ELEMENT).getFloat32(0));
      case DOUBLE:
        return new Float(this.floatBits(Float64Array.BYTES_PER_ELEMENT).getFloat64(0));
      case FALSE:
        return false;
      case TRUE:
        return true;
      case UUID:
        return new Uuid(this.take(UUID_BYTES).toHex().replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-'));
      default:
        throw malformed(`byte ${this.offset - 1} is 0x${Uint8Array.of(code).toHex()}, which is no supported type code`);
    }
  }

  private byte(): number {
    this.require(1);
    return this.bytes[this.offset++];
  }

  private take(length: number): Uint8Array {
    this.require(length);
    this.offset += length;
    return this.bytes.subarray(this.offset - length, this.offset);
  }

  private require(length: number): void {
    if (this.offset + length > this.bytes.length) throw malformed('it ends inside an element');
  }

  /** Moves past the end of a string or a nested tuple, if that comes next. */
  private takeEnd(): boolean {
    const isEnd = this.bytes[this.offset] === END && this.bytes[this.offset + 1] !== ESCAPE;
    if (isEnd) this.offset++;
    return isEnd;
  }

  private string(): Uint8Array {
    const content = [];
    while (!this.takeEnd()) {
      const byte = this.byte();
      if (byte === END) this.byte();
      content.push(byte);
    }
    return Uint8Array.from(content);
  }

  private text(): string {
    const content = this.string();
    try {
      return decodeText(content);
    } catch {
      throw malformed(`the text before byte ${this.offset} is not UTF-8`);
    }
  }

  private nested(depth: number): Tuple {
    if (depth > MOST_DEPTH) throw malformed(`it is nested more than ${MOST_DEPTH} deep`);
    const tuple = [];
    while (!this.takeEnd()) tuple.push(this.element(depth));
    return tuple;
  }

  private floatBits(length: number): DataView {
    const stored = Uint8Array.from(this.take(length));
    if (stored[0] < SIGN_BIT) return new DataView(inverted(stored).buffer);
    stored[0] ^= SIGN_BIT;
    return new DataView(stored.buffer);
  }
}

function magnitudeOf(digits: Uint8Array): bigint {
  return BigInt(`0x0${digits.toHex()}`);
}

function integerOf(value: bigint): number | bigint {
  const rounded = Number(value);
  return Number.isSafeInteger(rounded) ? rounded : value;
}

function malformed(reason: string): TypeError {
  return new TypeError(`the key is not a tuple: ${reason}. Read it as text or as bytes`);
}
