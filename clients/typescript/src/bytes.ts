/** Converts between bytes and UTF-8 text. */

const encoder = new TextEncoder();
const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

export function encodeText(text: string): Uint8Array {
  // Encoding would turn different keys into the same one.
  if (!text.isWellFormed()) {
    throw new TypeError('the string has half of a surrogate pair: for other bytes than UTF-8, pass a Uint8Array');
  }
  return encoder.encode(text);
}

/** Throws if the bytes are not UTF-8. */
export function decodeText(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}
