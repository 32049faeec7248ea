/**
 * Identifiers that differ even between copies of a process that were restored from one snapshot of its memory.
 *
 * Such copies share every counter, and also the state of `crypto`, whose generator runs inside the process. Their
 * clocks differ. So an identifier combines random bits with the time, and none is made long before its use.
 */

const ID_DIGITS = 16;
const NANOSECONDS_PER_MS = 1e6;

/** Is shared by the writes that begin together, since random bits for each would take much of a put's time. */
let keyPrefix: string | undefined;
let lastKey = 0;

/** Returns 64 bits in hexadecimal. */
export function randomId(): string {
  const [random] = crypto.getRandomValues(new BigUint64Array(1));
  const wallNs = BigInt(Date.now() * NANOSECONDS_PER_MS);
  const monotonicNs = BigInt(Math.round(performance.now() * NANOSECONDS_PER_MS));
  return (random ^ (wallNs + monotonicNs)).toString(16).padStart(ID_DIGITS, '0');
}

/** Returns 128 bits in hexadecimal. */
export function uniqueId(): string {
  return randomId() + randomId();
}

export function newIdempotencyKey(): string {
  if (keyPrefix === undefined) {
    keyPrefix = uniqueId();
    lastKey = 0;
    // A program's fake timers may stop `queueMicrotask`, but not a promise.
    void Promise.resolve().then(() => (keyPrefix = undefined));
  }
  lastKey++;
  return `${keyPrefix}-${lastKey}`;
}
