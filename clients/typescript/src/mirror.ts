/**
 * A local copy of a range: a snapshot, and then the batches of its watch.
 *
 * Keys expire by the store's time, which a heartbeat reports once all earlier writes were delivered. So a copy that is
 * cut off keeps its keys, which may have been renewed, and says that it is out of date.
 */

import type { Bounds } from './bounds.js';
import { FirnError, hasCode } from './errors.js';
import { get } from './keys.js';
import { readRange } from './range.js';
import { Backoff, Notifier, sleepInBackground, Stopwatch } from './time.js';
import type { Transport } from './transport.js';
import { Entry, type KeyLike, toBinary } from './values.js';
import { eventOf, type Line, Watch, type WatchEvent } from './watch.js';

const CURRENT_MS = 3000;
const SWEEP_INTERVAL_MS = 500;
/** Our clock may run this much faster than the store's. */
const CLOCK_RATIO = 17 / 16;
const TYPES = ['string', 'json'];
const NO_ACCESS = ['unauthenticated', 'permission_denied'];
/** Longer than a usual backoff, because the store hashes a wrong password for each attempt. */
const ACCESS_POLL_MS = 5000;
const READ_AGAIN = ['version_too_old', 'invalid_argument', 'namespace_not_found'];

/** How long the heartbeats of one connection have waited in buffers. */
class Lag {
  private sinceLast = new Stopwatch();
  private lastMs = Infinity;
  private ms = 0;

  constructor(readonly connection: unknown) {}

  measure(timeMs: number): number {
    const inStoreMs = Math.max(0, timeMs - this.lastMs);
    this.ms = Math.max(0, this.ms + this.sinceLast.elapsedMs() - inStoreMs * CLOCK_RATIO);
    this.sinceLast = new Stopwatch();
    this.lastMs = timeMs;
    return this.ms;
  }
}

/** The strings and documents of a range, which follow the store in the background until `close`. */
export class Mirror {
  private readonly byKey = new Map<string, Entry>();
  private readonly deadlinesMs = new Map<string, number>();
  private readonly news = new Notifier();
  private batch: { event: WatchEvent; entry: Entry | undefined }[] = [];
  private watch: Watch | undefined;
  private lag: Lag | undefined;
  private confirmed = { at: new Stopwatch(), forMs: 0 };
  private sweptAtMs = 0;
  private revision = 0;
  private seen = { revision: 0, isCurrent: false };
  private failure: { error: unknown } | undefined;
  private isClosed = false;

  private constructor(
    private readonly transport: Transport,
    private readonly path: string,
    private readonly bounds: Bounds,
  ) {}

  /** @internal */
  static async open(transport: Transport, path: string, bounds: Bounds): Promise<Mirror> {
    const mirror = new Mirror(transport, path, { ...bounds });
    await mirror.read();
    mirror.seen = { revision: mirror.revision, isCurrent: mirror.isCurrent };
    void mirror.follow();
    return mirror;
  }

  get(key: KeyLike): Entry | undefined {
    return this.byKey.get(toBinary(key));
  }

  /** All entries, in the order of their keys. */
  entries(): Entry[] {
    return [...this.byKey.keys()].sort().flatMap((key) => this.byKey.get(key) ?? []);
  }

  /** Whether the store has confirmed this copy in the last three seconds. */
  get isCurrent(): boolean {
    return this.currentForMs() > 0;
  }

  /**
   * Waits until the entries or `isCurrent` differ from when this last returned. Returns false after the timeout or
   * `close`. Throws while the user has no access, and after the client's signal was aborted.
   */
  async changed(timeoutMs = Infinity): Promise<boolean> {
    if (typeof timeoutMs !== 'number' || Number.isNaN(timeoutMs)) throw new TypeError('timeoutMs must be a number');
    const time = new Backoff(timeoutMs);
    const { seen } = this;
    while (!this.isClosed) {
      if (this.failure) throw this.failure.error;
      const currentForMs = this.currentForMs();
      const isCurrent = currentForMs > 0;
      if (this.revision !== seen.revision || isCurrent !== seen.isCurrent) {
        this.seen = { revision: this.revision, isCurrent };
        return true;
      }
      if (time.timeLeftMs() === 0) break;
      await this.news.wait(Math.min(time.timeLeftMs(), currentForMs || Infinity));
    }
    return false;
  }

  close(): void {
    this.isClosed = true;
    this.watch?.close();
    this.news.notify();
  }

  [Symbol.dispose](): void {
    this.close();
  }

  private async read(): Promise<void> {
    const started = new Stopwatch();
    const { entries, watchToken } = await readRange(this.transport, this.path, this.bounds);
    this.clear();
    for (const entry of entries) {
      if (TYPES.includes(entry.type)) this.put(entry);
    }
    this.watch = Watch.withTime(this.transport, this.path, { ...this.bounds, token: watchToken });
    this.failure = undefined;
    this.confirmed = { at: started, forMs: CURRENT_MS };
  }

  private async follow(): Promise<void> {
    const backoff = new Backoff(Infinity);
    const { signal } = this.transport;
    while (!this.isClosed) {
      try {
        await (this.watch ? this.takeLine(this.watch) : this.read());
        this.news.notify();
      } catch (error) {
        // The watch resumes at the line that has failed.
        this.watch?.disconnect();
        const isFatal = signal?.aborted || !(error instanceof FirnError);
        const lacksAccess = hasCode(error, NO_ACCESS);
        if (isFatal || lacksAccess) this.failure = { error };
        if (hasCode(error, ['namespace_not_found'])) this.clear();
        if (lacksAccess || hasCode(error, READ_AGAIN)) this.watch = undefined;
        this.news.notify();
        if (isFatal) return;
        // A program may give up at the error of `changed`, and must then be able to exit.
        await (lacksAccess ? sleepInBackground(ACCESS_POLL_MS) : backoff.wait(signal));
      }
    }
  }

  private async takeLine(watch: Watch): Promise<void> {
    const line = await watch.advance({ hasBegun: true });
    const event = eventOf(line);
    if (event) this.batch.push({ event, entry: await this.entryAfter(event, line) });
    watch.movePast(line);
    if (event?.more) return;
    if (event || line.time_ms !== undefined) this.applyBatch();
    if (line.time_ms !== undefined) {
      if (!this.lag || this.lag.connection !== watch.exchange) this.lag = new Lag(watch.exchange);
      this.confirm(line.time_ms, this.lag.measure(line.time_ms));
    }
  }

  private async entryAfter(event: WatchEvent, line: Line): Promise<Entry | undefined> {
    if (event.op !== 'put' || !TYPES.includes(event.type)) return undefined;
    if (event.hasValue) return new Entry(line, event.key, event.value);
    try {
      // The event of a very large value may lack it.
      return await get(this.transport, this.path, event.key);
    } catch (error) {
      if (hasCode(error, ['wrong_type'])) return undefined;
      throw error;
    }
  }

  private applyBatch(): void {
    for (const { event, entry } of this.batch.splice(0)) {
      if (entry) this.put(entry);
      else if (event.op === 'drop_namespace') this.clear();
      else if (event.op === 'delete_range') this.removeRange(toBinary(event.key), toBinary(event.end));
      else this.remove(toBinary(event.key));
    }
  }

  private confirm(timeMs: number, lagMs: number): void {
    if (Math.abs(timeMs - this.sweptAtMs) >= SWEEP_INTERVAL_MS) {
      this.sweptAtMs = timeMs;
      for (const [key, deadlineMs] of this.deadlinesMs) {
        if (deadlineMs <= timeMs) this.remove(key);
      }
    }
    this.confirmed = { at: new Stopwatch(), forMs: CURRENT_MS - lagMs };
  }

  private put(entry: Entry): void {
    const key = toBinary(entry.key);
    this.byKey.set(key, entry);
    this.revision++;
    if (entry.expiresAtMs === undefined) this.deadlinesMs.delete(key);
    else this.deadlinesMs.set(key, entry.expiresAtMs);
  }

  private remove(key: string): void {
    if (this.byKey.delete(key)) this.revision++;
    this.deadlinesMs.delete(key);
  }

  /** An empty `end` is no bound. */
  private removeRange(start: string, end: string): void {
    for (const key of this.byKey.keys()) {
      if (key >= start && (end === '' || key < end)) this.remove(key);
    }
  }

  private clear(): void {
    this.batch = [];
    this.removeRange('', '');
  }

  private currentForMs(): number {
    return this.isClosed || this.failure ? 0 : Math.max(0, this.confirmed.forMs - this.confirmed.at.elapsedMs());
  }
}
