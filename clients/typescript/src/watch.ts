/** A watch that resumes. Its token always stands directly after the last event that it has returned. */

import { onAbort } from './abort.js';
import { type Bounds, filterOf } from './bounds.js';
import { Deadline } from './deadline.js';
import { errorOf, FirnError, type Problem } from './errors.js';
import { type Exchange, fixedTimer } from './exchange.js';
import { Attempt, Retries } from './retry.js';
import { sleep } from './time.js';
import type { Transport } from './transport.js';
import { Entry, type EntryBody, readMember } from './values.js';

const HEARTBEAT = '1s';
const SILENCE_LIMIT_MS = 4_000;
const OPS = ['put', 'delete', 'delete_range', 'drop_namespace'] as const;

export interface WatchOptions extends Bounds {
  keysOnly?: boolean;
  /** That of an earlier watch of the same keys. Without it, the watch begins now. */
  token?: string;
}

export interface Line extends EntryBody {
  op?: (typeof OPS)[number];
  start?: string;
  start_b64?: string;
  to?: string;
  to_b64?: string;
  more?: boolean;
  progress?: number;
  time_ms?: number;
  token?: string;
  unreachable_shards?: number[];
  end?: boolean;
  error?: Problem;
}

/** A change. */
export class WatchEvent extends Entry {
  readonly op: (typeof OPS)[number];
  /** A `delete_range` goes from `key` up to this key. */
  readonly end: Uint8Array;
  /** A put has no value for a collection, or with `keysOnly`. */
  readonly hasValue: boolean;
  /** Another event of the same batch follows. */
  readonly more: boolean;

  /** @internal */
  constructor(op: WatchEvent['op'], line: Line) {
    super({ key: line.start, key_b64: line.start_b64, ...line });
    this.op = op;
    this.end = readMember(line.to, line.to_b64);
    this.hasValue = 'value' in line || 'value_b64' in line;
    this.more = line.more ?? false;
  }
}

export function eventOf(line: Line): WatchEvent | undefined {
  if (!line.op || !OPS.includes(line.op)) return undefined;
  return new WatchEvent(line.op, line);
}

/** An endless iterator over changes, each once. It fails if no node serves it for the client's timeout. */
export class Watch implements AsyncIterableIterator<WatchEvent> {
  /** Where a new watch of the same keys can continue. */
  token: string;
  /** The changes of these shards follow when they return. */
  unreachableShards: number[] = [];
  /** @internal */
  exchange: Exchange | undefined;
  private readonly transport: Transport;
  private readonly target: string;
  private address: number;
  private readonly headers: Record<string, string> = {};
  private isClosed = false;
  private ignoreAbort: (() => void) | undefined;
  /** Overlapping calls of `next` take turns. */
  private previous: Promise<unknown> = Promise.resolve();

  private constructor(transport: Transport, path: string, options: WatchOptions) {
    this.token = options.token ?? '';
    this.transport = transport;
    this.target = `${path}/watch?heartbeat=${HEARTBEAT}${filterOf(options)}`;
    this.address = transport.session.route.current;
  }

  /** @internal */
  static async open(transport: Transport, path: string, options: WatchOptions): Promise<Watch> {
    const watch = new Watch(transport, path, options);
    await watch.advance({ hasBegun: false });
    return watch;
  }

  /** @internal It connects at the first `advance`. */
  static withTime(transport: Transport, path: string, options: WatchOptions): Watch {
    const watch = new Watch(transport, path, options);
    watch.headers.prefer = 'time';
    return watch;
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  next(): Promise<IteratorResult<WatchEvent, undefined>> {
    const result = this.previous.then(() => this.nextEvent());
    this.previous = result.catch(() => undefined);
    return result;
  }

  /** Leaving a `for await` loop closes the watch. */
  async return(): Promise<IteratorResult<WatchEvent, undefined>> {
    this.close();
    return { done: true, value: undefined };
  }

  /** Also ends a loop that waits for an event. */
  close(): void {
    this.isClosed = true;
    this.disconnect();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  private async nextEvent(): Promise<IteratorResult<WatchEvent, undefined>> {
    while (!this.isClosed) {
      const line = await this.advance({ hasBegun: true });
      this.movePast(line);
      const event = eventOf(line);
      if (event) return { done: false, value: event };
    }
    return { done: true, value: undefined };
  }

  /** @internal Connects if necessary. Once the watch has begun, also reads a line. */
  async advance({ hasBegun }: { hasBegun: boolean }): Promise<Line> {
    let retries: Retries | undefined;
    let deadline: Deadline | undefined;
    const { signal, timeoutMs } = this.transport;
    while (!this.isClosed) {
      signal?.throwIfAborted();
      try {
        const exchange = this.exchange ?? (await this.connect());
        return hasBegun ? await this.readLine(exchange) : {};
      } catch (error) {
        this.disconnect();
        if (this.isClosed) break;
        signal?.throwIfAborted();
        if (!(error instanceof FirnError)) throw error;
        retries ??= this.newRetries();
        deadline ??= new Deadline(timeoutMs, { isPatient: false });
        const failure = { error, attempt: new Attempt(this.address), isOfOneOp: false };
        const { action, pauseMs } = retries.decide(failure, deadline.leftMs());
        this.address = retries.policy.address;
        if (action !== 'retry') throw error;
        await sleep(pauseMs, signal);
      }
    }
    return {};
  }

  /** @internal */
  movePast(line: Line): void {
    const version = line.version ?? line.progress;
    if (version !== undefined) this.token = line.token ?? String(version + 1);
    if (line.progress !== undefined) this.unreachableShards = line.unreachable_shards ?? [];
  }

  /** @internal */
  disconnect(): void {
    this.ignoreAbort?.();
    this.exchange?.close();
    this.exchange = undefined;
  }

  /** A watch needs no token of the retry budget. */
  private newRetries(): Retries {
    return new Retries(this.transport.session.route, undefined, {
      address: this.address,
      isWrite: false,
      key: 'none',
      isRenewal: false,
      silenceLimitMs: SILENCE_LIMIT_MS,
    });
  }

  /** Opens a connection of its own, which the dispatcher does not count: watches must not starve the calls. */
  private async connect(): Promise<Exchange> {
    const { session, signal } = this.transport;
    let target = this.target;
    if (this.token) target += `&${/^\d+$/.test(this.token) ? 'from' : 'token'}=${encodeURIComponent(this.token)}`;
    const message = { method: 'GET', target, headers: this.headers, isAlone: true };
    const exchange = session.send(this.address, message, fixedTimer(SILENCE_LIMIT_MS));
    this.exchange = exchange;
    this.ignoreAbort = signal && onAbort(signal, () => this.disconnect());
    await exchange.open();
    session.route.hasHadReply = true;
    // The first line only reports the start.
    this.movePast(await this.readLine(exchange));
    return exchange;
  }

  private async readLine(exchange: Exchange): Promise<Line> {
    const line = await exchange.jsonLine<Line>();
    if (line.error) throw errorOf(line.error);
    if (!line.end) return line;
    this.movePast(line);
    throw new FirnError('shutting_down', `${exchange.base} ended the watch`);
  }
}
