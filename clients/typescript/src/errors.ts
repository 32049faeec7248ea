/** The errors of calls. Invalid arguments throw a `TypeError` instead, and nothing is sent. */

import { showKey } from './key-text.js';

/** How an older server refuses the parameters and members that locks, appends and pages need. */
const NEW_IN_SERVER = /^"(wait|both_ways)" is not a parameter|^the body .*: unknown field `(if_value|encoding)`/;

/** The body of a server's error. */
export interface Problem {
  code: string;
  detail: string;
  /** The key's current version, after a failed condition. */
  version?: number;
  /** The position of the failed operation in its batch. */
  index?: number;
  retry_after_ms?: number;
}

/** A failed call. Nothing was written, unless this is an {@link OutcomeUnknown}. */
export class FirnError extends Error {
  /** After a failed condition: its key, or the first bound of its range. */
  declare key?: Uint8Array;
  /** @internal If a gateway has refused the request with 429 or 503: its `Retry-After`, or 0. */
  declare gatewayDelayMs?: number;

  constructor(
    /** The server's error code, or one of `unreachable`, `no_response`, `http_error`, `lock_busy` and `lock_lost`. */
    readonly code: string,
    detail: string,
    readonly problem?: Problem,
  ) {
    super(`${detail} (${code})`);
    this.name = new.target.name;
  }

  /** @internal */
  copy(): FirnError {
    const copy = new FirnError(this.code, '', this.problem && { ...this.problem });
    copy.message = this.message;
    copy.stack = this.stack;
    if (this.cause !== undefined) copy.cause = this.cause;
    if (this.gatewayDelayMs !== undefined) copy.gatewayDelayMs = this.gatewayDelayMs;
    return copy;
  }
}

/** A condition did not hold. */
export class ConditionFailed extends FirnError {
  /** @internal */
  about(key: Uint8Array, what = 'the key'): this {
    this.key = key;
    return this.prefixed(`${what} ${showKey(key)}:`);
  }

  /** @internal */
  prefixed(text: string): this {
    const message = `${text} ${this.message}`;
    this.stack = this.stack?.replace(this.message, () => message);
    this.message = message;
    return this;
  }
}

/** No attempt of a write got its result. It may have been applied, or may still be. */
export class OutcomeUnknown extends FirnError {}

export function errorOf(problem: Problem): FirnError {
  const kind = problem.code === 'condition_failed' ? ConditionFailed : FirnError;
  const advice = NEW_IN_SERVER.test(problem.detail) ? 'this call needs a server of release 0.1.6 or later: ' : '';
  return new kind(problem.code, advice + problem.detail, problem);
}

export function hasCode(error: unknown, codes: string[]): boolean {
  return error instanceof FirnError && codes.includes(error.code);
}
