// Sends the writes of one form so that trying again after a lost reply applies them once.
//
// Every attempt has an idempotency key. The key stays while an attempt may have been applied without a reply, even if
// the user changes the text: the server then refuses the new text, instead of writing both.

import { ask, base64url, Refused } from './api.js';

/**
 * @typedef {{ method: string, body?: string | Uint8Array, headers?: Record<string, string> }} Options
 * @typedef {(path: string, options: Options) => Promise<Response>} Send Like `ask`.
 */

const KEY_BYTES = 16;
/** The server remembers a result for ten minutes. The rest is a margin for the request's way there. */
const REMEMBERED_MS = 9 * 60e3;
/** Nothing was written, because the result cannot be stored: the disk is full, or the reply is too large. */
const NOT_STORED = ['unsupported', 'limit_exceeded'];
/** Failures that the server has stored as the result for the key. */
const STORED = ['condition_failed', 'wrong_type'];
const REUSED = 'idempotency_key_reused';
const UNKNOWN = 'The change may have been applied. Trying again here does not apply it twice.';
const OTHER_CONTENT = 'An earlier attempt reached the server with other content, so this one changed nothing. '
  + 'Check the key before you try again.';
const FORGOTTEN = 'An earlier attempt may have been applied, and the server cannot tell. '
  + 'Check the key before you try again.';

const newKey = () => base64url(crypto.getRandomValues(new Uint8Array(KEY_BYTES)));

/** @type {(error: unknown) => boolean} */
const mayHaveBeenApplied = (error) => !(error instanceof Refused) || error.status === 0 || error.status >= 500;

/** @type {(error: unknown, codes: string[]) => boolean} */
const hasCode = (error, codes) => error instanceof Refused && codes.includes(error.code);

/** @type {Send} Also fails if the connection breaks within the reply's body. */
async function askWhole(path, options) {
  const reply = await ask(path, options);
  await reply.clone().arrayBuffer();
  return reply;
}

export class Retries {
  key = newKey();
  /** @type {number | null} Until when a repeat is safe, while the outcome of an attempt is unknown. */
  safeUntilMs = null;

  startOver() {
    this.key = newKey();
    this.safeUntilMs = null;
  }

  /** @type {Send} */
  send = async (path, options) => {
    if (this.safeUntilMs !== null && Date.now() >= this.safeUntilMs) {
      this.startOver();
      throw new Error(FORGOTTEN);
    }
    const isFirst = this.safeUntilMs === null;
    this.safeUntilMs ??= Date.now() + REMEMBERED_MS;
    try {
      const reply = await this.sendWithKey(path, options, isFirst);
      this.startOver();
      return reply;
    } catch (error) {
      // The refusal of a repeat says nothing about the attempts before it.
      const isSettled = isFirst ? !mayHaveBeenApplied(error) : hasCode(error, [...STORED, REUSED]);
      if (isSettled) this.startOver();
      if (hasCode(error, [REUSED])) throw new Error(OTHER_CONTENT, { cause: error });
      if (error instanceof Refused && error.status === 0) error.message += ` ${UNKNOWN}`;
      throw error;
    }
  };

  /**
   * A first attempt whose result cannot be stored is sent again without the key. No repeat of that one is safe.
   * @param {string} path
   * @param {Options} options
   * @param {boolean} isFirst
   */
  async sendWithKey(path, options, isFirst) {
    try {
      return await askWhole(path, { ...options, headers: { ...options.headers, 'Idempotency-Key': this.key } });
    } catch (error) {
      if (!isFirst || !hasCode(error, NOT_STORED)) throw error;
      this.safeUntilMs = 0;
      return askWhole(path, options);
    }
  }
}
