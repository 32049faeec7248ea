/** A watch that resumes. Its token always stands directly after the last event that it has returned. */

import { errorOf, FirnError, type Problem } from './errors.js';
import { Exchange } from './exchange.js';
import { type Bounds, filterOf } from './range.js';
import { Attempts, type Transport } from './transport.js';
import { Entry, type EntryBody, readMember } from './values.js';

const HEARTBEAT = '1s';
const SILENCE_LIMIT_MS = 4_000;
const OPS = ['put', 'delete', 'delete_range', 'drop_namespace'] as const;

export interface WatchOptions extends Bounds {
  keysOnly?: boolean;
  /** That of an earlier watch of the same keys. Without it, the watch begins now. */
  token?: string;
}

interface Line extends EntryBody {
  op?: (typeof OPS)[number];
  start?: string;
  start_b64?: string;
  to?: string;
  to_b64?: string;
  more?: boolean;
  progress?: number;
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

/** An endless iterator over changes, each once. It fails if no node serves it for the client's timeout. */
export class Watch implements AsyncIterableIterator<WatchEvent> {
  /** Where a new watch of the same keys can continue. */
  token: string;
  /** The changes of these shards follow when they return. */
  unreachableShards: number[] = [];
  private readonly transport: Transport;
  private readonly target: string;
  private address: number;
  private exchange: Exchange | undefined;
  private isClosed = false;
  /** Overlapping calls of `next` take turns. */
  private previous: Promise<unknown> = Promise.resolve();

  private constructor(transport: Transport, path: string, options: WatchOptions) {
    this.token = options.token ?? '';
    this.transport = transport;
    this.target = `${path}/watch?heartbeat=${HEARTBEAT}${filterOf(options)}`;
    this.address = transport.current;
  }

  /** @internal */
  static async open(transport: Transport, path: string, options: WatchOptions): Promise<Watch> {
    const watch = new Watch(transport, path, options);
    await watch.advance({ hasBegun: false });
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
    this.exchange?.close();
  }

  private async nextEvent(): Promise<IteratorResult<WatchEvent, undefined>> {
    while (!this.isClosed) {
      const line = await this.advance({ hasBegun: true });
      if (line.op && OPS.includes(line.op)) return { done: false, value: new WatchEvent(line.op, line) };
    }
    return { done: true, value: undefined };
  }

  /** Connects if necessary. Once the watch has begun, also reads a line. */
  private async advance({ hasBegun }: { hasBegun: boolean }): Promise<Line> {
    let attempts: Attempts | undefined;
    while (!this.isClosed) {
      try {
        const exchange = this.exchange ?? (await this.connect());
        return hasBegun ? await this.readLine(exchange) : {};
      } catch (error) {
        this.exchange?.close();
        this.exchange = undefined;
        attempts ??= new Attempts(this.transport, this.address);
        if (!this.isClosed && !(await attempts.prepareRetry(error, { isPatient: hasBegun }))) throw error;
        this.address = attempts.address;
      }
    }
    return {};
  }

  private async connect(): Promise<Exchange> {
    let target = this.target;
    if (this.token) target += `&${/^\d+$/.test(this.token) ? 'from' : 'token'}=${encodeURIComponent(this.token)}`;
    this.exchange = new Exchange(this.transport.addresses[this.address], SILENCE_LIMIT_MS);
    await this.transport.open(this.exchange, { method: 'GET', target });
    // The first line only reports the start.
    await this.readLine(this.exchange);
    return this.exchange;
  }

  private async readLine(exchange: Exchange): Promise<Line> {
    const line = await exchange.jsonLine<Line>();
    if (line.error) throw errorOf(line.error);
    const version = line.version ?? line.progress;
    if (version !== undefined) this.token = line.token ?? String(version + 1);
    if (line.progress !== undefined) this.unreachableShards = line.unreachable_shards ?? [];
    if (line.end) throw new FirnError('shutting_down', `${exchange.base} ended the watch`);
    return line;
  }
}
