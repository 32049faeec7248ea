/** One request and its response. */

import { errorOf, FirnError, type Problem } from './errors.js';
import { untraced } from './tracing.js';
import { type Failure, isBadCertificate, type Listener, type Message, type Transfer, type Wire } from './wire.js';

const FIRST_SUCCESS = 200;
const FIRST_REDIRECT = 300;
const TOO_MANY_REQUESTS = 429;
export const FIRST_SERVER_ERROR = 500;
const SERVICE_UNAVAILABLE = 503;
const MS_PER_SECOND = 1000;
const STEP_MS = 500;
const decoder = new TextDecoder();

/** Decides how long to wait for the server. It counts steps: a pause of this process says nothing about the server. */
export interface Timer {
  readonly stepMs: number;
  onBytes(): void;
  /** Returns whether the wait is to go on. */
  onStep(isConnected: boolean): boolean;
}

export function fixedTimer(limitMs: number): Timer {
  let silentMs = 0;
  return {
    stepMs: STEP_MS,
    onBytes() {
      silentMs = 0;
    },
    onStep() {
      silentMs += STEP_MS;
      return silentMs < limitMs;
    },
  };
}

class TimedOut extends Error {}

export function hasTimedOut(error: unknown): boolean {
  return error instanceof FirnError && error.cause instanceof TimedOut;
}

export function hasBadCertificate(error: FirnError): boolean {
  return error.cause !== undefined && isBadCertificate(error.cause as Failure);
}

export class Exchange implements Listener {
  /** 0 until the headers have arrived. */
  status = 0;
  header: (name: string) => string | undefined = () => undefined;
  mayHaveSent = false;
  /** Whether the whole response has arrived. */
  isComplete = false;
  readonly base: string;
  private pieces: Uint8Array[] = [];
  private wantsAll = false;
  private error: FirnError | undefined;
  private wake: (() => void) | undefined;
  private lineDecoder: { decode(bytes: Uint8Array, options: { stream: boolean }): string } | undefined;
  private partialLine = '';
  /** The next line is the last. */
  private unreadLines: string[] = [];
  // It leads to the credentials, so it is hidden from `console.log`.
  readonly #transfer: Transfer;

  constructor(
    wire: Wire,
    message: Message,
    private readonly timer: Timer,
  ) {
    this.base = wire.base;
    this.#transfer = untraced(() => wire.send(message, this));
  }

  /** Returns when the headers of a successful response have arrived. */
  async open(): Promise<void> {
    while (!this.status) await this.wait();
    if (!this.isSuccess()) await this.finish();
  }

  /** Waits for the whole response, and throws the error that it reports. */
  async finish(): Promise<void> {
    this.wantsAll = true;
    while (!this.isComplete) await this.wait();
    if (this.isSuccess()) return;
    const problem = parse(this.text()) as Problem | undefined;
    const isProblem = typeof problem?.code === 'string' && typeof problem.detail === 'string';
    // A gateway's 429 may look like a problem of the store, but has another code.
    if (isProblem && (this.status !== TOO_MANY_REQUESTS || problem.code === 'rate_limited')) throw errorOf(problem);
    throw this.errorOfProxy();
  }

  /** Takes what has arrived of the body, in a buffer of its own. */
  bytes(): Uint8Array {
    const bytes = new Uint8Array(this.pieces.reduce((length, piece) => length + piece.length, 0));
    let offset = 0;
    for (const piece of this.pieces) {
      bytes.set(piece, offset);
      offset += piece.length;
    }
    this.pieces = [];
    return bytes;
  }

  json<T>(text = this.text()): T {
    const parsed = parse(text);
    if (parsed === undefined) throw new FirnError('no_response', `the response of ${this.base} is not JSON`);
    return parsed as T;
  }

  /** Waits for at least one line of the body, and takes all whole lines that have arrived. Returns none at its end. */
  async lines(): Promise<string[]> {
    this.lineDecoder ??= new TextDecoder();
    for (;;) {
      while (this.pieces.length === 0) {
        if (this.isComplete) return [];
        await this.wait();
      }
      const lines = this.lineDecoder.decode(this.bytes(), { stream: true }).split('\n');
      lines[0] = this.partialLine + lines[0];
      this.partialLine = lines.pop() ?? '';
      if (lines.length > 0) return lines;
    }
  }

  /** Reads a line of an endless body. */
  async jsonLine<T>(): Promise<T> {
    if (this.unreadLines.length === 0) this.unreadLines = (await this.lines()).reverse();
    const line = this.unreadLines.pop();
    if (line === undefined) throw new FirnError('no_response', `${this.base} ended the stream`);
    return this.json(line);
  }

  close(): void {
    this.onFailure(new Error('closed'));
  }

  timeOut(): void {
    this.onFailure(new TimedOut('timed out'));
  }

  /** The error that `timeOut` would cause. */
  timeoutError(): FirnError {
    return this.errorFor(new TimedOut('timed out'));
  }

  onSent(): void {
    this.timer.onBytes();
  }

  onHead(status: number, header: Exchange['header']): void {
    this.status = status;
    this.header = header;
    this.onProgress();
  }

  onPiece(piece: Uint8Array): boolean {
    if (this.error) return false;
    this.pieces.push(piece);
    this.onProgress();
    return this.wantsAll;
  }

  onEnd(): void {
    this.isComplete = !this.error;
    this.wake?.();
  }

  onFailure(failure: Failure): void {
    if (this.error || this.isComplete) return;
    this.error = this.errorFor(failure);
    this.#transfer.abort();
    this.wake?.();
  }

  private errorOfProxy(): FirnError {
    const { status } = this;
    let code = 'http_error';
    if (status === TOO_MANY_REQUESTS) code = 'rate_limited';
    // It may have forwarded the request before it failed.
    if (status >= FIRST_SERVER_ERROR) code = 'no_response';
    const error = new FirnError(code, `${this.base} responded with the status ${status}`);
    if (status === TOO_MANY_REQUESTS || status === SERVICE_UNAVAILABLE) {
      const seconds = this.header('retry-after') ?? '';
      error.gatewayDelayMs = /^\d+$/.test(seconds) ? Number(seconds) * MS_PER_SECOND : 0;
    }
    return error;
  }

  private errorFor(failure: Failure): FirnError {
    const reason = failure.message || failure.code;
    const error = this.mayHaveSent
      ? new FirnError('no_response', `no response from ${this.base}: ${reason}`)
      : new FirnError('unreachable', `cannot connect to ${this.base}: ${reason}`);
    error.cause = failure;
    return error;
  }

  private isSuccess(): boolean {
    return this.status >= FIRST_SUCCESS && this.status < FIRST_REDIRECT;
  }

  private text(): string {
    return decoder.decode(this.pieces.length === 1 ? this.pieces[0] : this.bytes());
  }

  private onProgress(): void {
    this.timer.onBytes();
    if (!this.wantsAll) this.wake?.();
  }

  private wait(): Promise<void> {
    if (this.error || this.isComplete) {
      throw this.error ?? new FirnError('http_error', `${this.base} responded without a status`);
    }
    return new Promise((resolve) => {
      const step = () => {
        if (this.timer.onStep(this.mayHaveSent)) timeout = setTimeout(step, this.timer.stepMs);
        else this.timeOut();
      };
      let timeout = setTimeout(step, this.timer.stepMs);
      this.wake = () => {
        clearTimeout(timeout);
        resolve();
      };
      this.#transfer.resume();
    });
  }
}

function parse(text: string): unknown {
  try {
    return JSON.parse(text || '{}');
  } catch {
    return undefined;
  }
}
