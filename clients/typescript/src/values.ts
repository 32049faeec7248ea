/** Keys, values and entries, and their form in JSON. */

import { decodeText, encodeText } from './bytes.js';
import { isTuple, pack, type Tuple, type TupleElement, unpack } from './tuple.js';

const encoder = new TextEncoder();
/** A function takes only so many arguments. */
const CHUNK_BYTES = 8192;
/** Up to this length, which is 63 bytes, `atob` and a copy take about half the time of `Uint8Array.fromBase64`. */
const LONGEST_SHORT_BASE64 = 84;
/** Up to this length, V8 keeps a new array in its own heap, and a loop fills it faster than `TextEncoder` does. */
const LONGEST_SHORT_TEXT = 64;
const LAST_ASCII = 0x7f;
const PRINTABLE_ASCII = /^[ -~]*$/;
export const INTEGER = /^-?\d+$/;

/** A value that is stored as a JSON document. A `bigint` in it becomes an integer. */
export class Json {
  readonly text: string;

  constructor(document: unknown) {
    this.text = JSON.stringify(document, writeNumber);
    if (this.text === undefined) throw new TypeError(`JSON has no ${typeof document}`);
  }
}

function writeNumber(_name: string, value: unknown): unknown {
  if (typeof value === 'bigint') return JSON.rawJSON(String(value));
  // Such a number would become `null`.
  if (typeof value === 'number' && !Number.isFinite(value)) throw new TypeError(`JSON has no ${value}`);
  return value;
}

function readNumber(_name: string, value: unknown, { source = '' }: { source?: string } = {}): unknown {
  const isRounded = typeof value === 'number' && !Number.isSafeInteger(value) && INTEGER.test(source);
  return isRounded ? BigInt(source) : value;
}

/** Whether a parsed document has a number beyond the safe integers. It may be nested too deeply for recursion. */
function hasLargeNumber(document: unknown): boolean {
  const containers: object[] = [[document]];
  for (let container = containers.pop(); container; container = containers.pop()) {
    const values: unknown[] = Array.isArray(container) ? container : Object.values(container);
    for (const value of values) {
      if (typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER) return true;
      if (typeof value === 'object' && value !== null) containers.push(value);
    }
  }
  return false;
}

export type Key = string | Uint8Array;
/** An array is a tuple, and stands for the bytes that `pack` gives. */
export type KeyLike = Key | Tuple;
export type Value = string | Uint8Array | Json;

export interface EntryBody {
  key?: string;
  key_b64?: string;
  value?: string;
  value_b64?: string;
  type?: string;
  version?: number;
  expires_at_ms?: number;
}

/** A key with its value. */
export class Entry {
  readonly key: Uint8Array;
  readonly value: Uint8Array;
  readonly version: number;
  /** `string`, `json`, or in a range or a watch also that of a collection, such as `hash`. */
  readonly type: string;
  readonly expiresAtMs: number | undefined;

  /** @internal */
  constructor(body: EntryBody, key?: Uint8Array, value?: Uint8Array) {
    this.key = key ?? readMember(body.key, body.key_b64);
    this.value = value ?? readMember(body.value, body.value_b64);
    this.version = body.version ?? 0;
    this.type = body.type === 'ReJSON-RL' ? 'json' : (body.type ?? 'string');
    this.expiresAtMs = body.expires_at_ms;
  }

  keyText(): string {
    return decodeText(this.key);
  }

  /** Decodes a key that was written as an array. `T` is not checked. */
  keyTuple<T extends Tuple = TupleElement[]>(): T {
    return unpack(this.key) as Tuple as T;
  }

  text(): string {
    return decodeText(this.value);
  }

  /** An integer becomes a `number` if it is a safe one, and otherwise a `bigint`. `T` is not checked. */
  json<T = unknown>(): T {
    const text = this.text();
    const document: unknown = JSON.parse(text);
    // A reviver makes parsing several times slower.
    return (hasLargeNumber(document) ? JSON.parse(text, readNumber) : document) as T;
  }
}

export function entryOf(body: EntryBody | null | undefined): Entry | undefined {
  return body ? new Entry(body) : undefined;
}

export function keyBytes(key: KeyLike): Uint8Array {
  if (typeof key === 'string') return encodeText(key);
  if (key instanceof Uint8Array) return key;
  if (isTuple(key)) return pack(key);
  const advice = isNumber(key) ? 'write [n] for a key that sorts by number, or String(n)' : "write ['user', id]";
  throw new TypeError(`a key is a string, a Uint8Array or an array, not ${kindOf(key)}: ${advice}`);
}

export function valueBytes(value: Value): Uint8Array {
  if (value instanceof Uint8Array) return value;
  if (value instanceof Json) return encodeText(value.text);
  if (typeof value === 'string') return encodeText(value);
  throw new TypeError(`a value is a string, a Uint8Array or Json, not ${kindOf(value)}: ${adviceForValue(value)}`);
}

function adviceForValue(value: unknown): string {
  if (isNumber(value)) return 'write String(n), or count with increment';
  if (value === undefined) return "write '' for an empty value";
  if (value instanceof ArrayBuffer) return 'write new Uint8Array(value)';
  if (ArrayBuffer.isView(value)) return 'write new Uint8Array(value.buffer, value.byteOffset, value.byteLength)';
  return 'write new Json(value)';
}

function isNumber(value: unknown): boolean {
  return typeof value === 'number' || typeof value === 'bigint';
}

function kindOf(value: unknown): string {
  if (value === undefined || value === null) return String(value);
  if (Array.isArray(value)) return 'an array';
  return typeof value === 'object' ? 'an object' : `a ${typeof value}`;
}

/** One character for each byte. Such strings sort like the server's keys, and can be the keys of a `Map`. */
export function toBinary(key: KeyLike): string {
  if (typeof key === 'string' && PRINTABLE_ASCII.test(key)) return key;
  const bytes = keyBytes(key);
  let binary = '';
  for (let start = 0; start < bytes.length; start += CHUNK_BYTES) {
    binary += Reflect.apply(String.fromCharCode, undefined, bytes.subarray(start, start + CHUNK_BYTES));
  }
  return binary;
}

export function fromBinary(binary: string): Uint8Array {
  const bytes = new Uint8Array(binary.length);
  for (let index = 0; index < binary.length; index++) bytes[index] = binary.charCodeAt(index);
  return bytes;
}

function fromText(text: string): Uint8Array {
  if (text.length > LONGEST_SHORT_TEXT) return encoder.encode(text);
  const bytes = new Uint8Array(text.length);
  for (let index = 0; index < text.length; index++) {
    const code = text.charCodeAt(index);
    if (code > LAST_ASCII) return encoder.encode(text);
    bytes[index] = code;
  }
  return bytes;
}

/** Encodes the member `name` or `name_b64`. */
export function member(name: string, value: Value): Record<string, string> {
  if (value instanceof Json) return { [name]: value.text, type: 'json' };
  return typeof value === 'string' ? { [name]: value } : { [`${name}_b64`]: valueBytes(value).toBase64() };
}

export function readMember(text: string | undefined, base64: string | undefined): Uint8Array {
  if (base64 === undefined) return fromText(text ?? '');
  return base64.length <= LONGEST_SHORT_BASE64 ? fromBinary(atob(base64)) : Uint8Array.fromBase64(base64);
}

/** Refuses unknown options, and a bare value in place of the options. */
export function checkNames(options: object, allowed: string[]): void {
  if (typeof options !== 'object') throw new TypeError(`expected an object with options: ${allowed.join(', ')}`);
  for (const name of Object.keys(options)) {
    if (!allowed.includes(name)) throw new TypeError(`unknown option ${name}: use ${allowed.join(', ')}`);
  }
}

/** A misspelt or missing condition or bound must not turn into none. JSON would turn `NaN` into `null`. */
export function checkOptions(options: object, allowed: string[]): void {
  checkNames(options, allowed);
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || value === null || (typeof value === 'number' && !Number.isFinite(value))) {
      throw new TypeError(`${name} is ${value}: pass a value, or leave it out`);
    }
  }
}
