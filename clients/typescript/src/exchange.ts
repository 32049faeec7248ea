/** One request and its response, which fails if the server is silent for too long. */

import { errorOf, FirnError, type Problem } from './errors.js';

/** The codes with which Node.js reports that it has sent nothing. After any other failure, it may have. */
const NOT_CONNECTED = /^(ECONNREFUSED|UND_ERR_CONNECT_TIMEOUT|ERR_SSL_WRONG_VERSION_NUMBER)$|CERT|LEAF_SIGNATURE/;
const CONNECTING_CALLS = ['connect', 'getaddrinfo'];
const FIRST_SERVER_ERROR = 500;
const LONGEST_TIMER_MS = 2 ** 31 - 1;

export class Exchange {
  /** Whether the silence limit has ended the exchange. */
  wasSilent = false;
  private readonly controller = new AbortController();
  private readonly decoder = new TextDecoder();
  private reader: ReadableStreamDefaultReader<Uint8Array> | undefined;
  private unread = '';

  constructor(
    readonly base: string,
    private readonly silenceLimitMs: number,
  ) {}

  /** Returns when the headers of a successful response have arrived. */
  async open(send: typeof fetch, target: string, init: RequestInit): Promise<void> {
    const { signal } = this.controller;
    const response = await this.guard(send(this.base + target, { ...init, redirect: 'manual', signal }));
    this.reader = response.body?.getReader();
    if (response.ok) return;
    const problem = await this.json<Problem | undefined>().catch(() => undefined);
    if (typeof problem?.code === 'string' && typeof problem.detail === 'string') throw errorOf(problem);
    // A proxy may have forwarded the request before it failed.
    const code = response.status >= FIRST_SERVER_ERROR ? 'no_response' : 'http_error';
    throw new FirnError(code, `${this.base} responded with the status ${response.status}`);
  }

  /** Reads the whole body. */
  async json<T>(): Promise<T> {
    let text = '';
    for (let piece = await this.read(); piece !== undefined; piece = await this.read()) text += piece;
    return this.parse(text);
  }

  /** Reads a line of an endless body. */
  async jsonLine<T>(): Promise<T> {
    let line = '';
    while (!this.unread.includes('\n')) {
      const piece = await this.read();
      if (piece === undefined) throw new FirnError('no_response', `${this.base} ended the stream`);
      line += this.unread;
      this.unread = piece;
    }
    const end = this.unread.indexOf('\n');
    line += this.unread.slice(0, end);
    this.unread = this.unread.slice(end + 1);
    return this.parse(line);
  }

  close(): void {
    this.controller.abort();
    this.reader?.cancel().catch(() => undefined);
  }

  private async read(): Promise<string | undefined> {
    const piece = this.reader && (await this.guard(this.reader.read())).value;
    return piece && this.decoder.decode(piece, { stream: true });
  }

  private parse<T>(text: string): T {
    try {
      return JSON.parse(text || '{}') as T;
    } catch {
      throw new FirnError('no_response', `the response of ${this.base} is not JSON`);
    }
  }

  private async guard<T>(step: Promise<T>): Promise<T> {
    const giveUp = () => {
      this.wasSilent = true;
      this.close();
    };
    const timer = setTimeout(giveUp, Math.min(this.silenceLimitMs, LONGEST_TIMER_MS));
    try {
      const result = await step;
      this.controller.signal.throwIfAborted();
      return result;
    } catch (error) {
      const cause = ((error as Error).cause ?? error) as Error & { code?: string; syscall?: string };
      if (NOT_CONNECTED.test(cause.code ?? '') || CONNECTING_CALLS.includes(cause.syscall ?? '')) {
        throw new FirnError('unreachable', `cannot connect to ${this.base}: ${cause.message || cause.code}`);
      }
      const reason = this.wasSilent ? 'timed out' : cause.message;
      throw new FirnError('no_response', `no response from ${this.base}: ${reason}`);
    } finally {
      clearTimeout(timer);
    }
  }
}
