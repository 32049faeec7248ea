/** Shows a key in the message of an error. */

import { Float, isTuple, type TupleElement, unpack, Uuid } from './tuple.js';

const SHOWN_KEY_BYTES = 200;
const CONTROL_CHARACTER = /\p{Cc}/u;

/** Text is quoted, and a tuple appears as an array. Some text is also a valid tuple, and stays text. */
export function showKey(key: Uint8Array): string {
  const text = new TextDecoder().decode(key.subarray(0, SHOWN_KEY_BYTES));
  if (key.length > SHOWN_KEY_BYTES || !CONTROL_CHARACTER.test(text)) return JSON.stringify(text);
  try {
    return showElement(unpack(key));
  } catch {
    return JSON.stringify(text);
  }
}

function showElement(element: TupleElement): string {
  if (isTuple(element)) return `[${element.map(showElement).join(', ')}]`;
  if (element instanceof Uint8Array) return `<bytes ${element.toHex()}>`;
  if (element instanceof Float) return `Float(${element.value})`;
  if (element instanceof Uuid) return `Uuid(${element.text})`;
  return typeof element === 'string' ? JSON.stringify(element) : String(element);
}
