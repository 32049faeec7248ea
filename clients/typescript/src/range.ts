/** Ranges of keys, which are read in pages. `path` is that of the namespace. */

import { BOUNDS, type Bounds, filterOf } from './bounds.js';
import type { Request } from './call.js';
import { type Consistency, consistencyOf, type ReadOptions, withConsistency } from './consistency.js';
import { hasCode } from './errors.js';
import { Backoff } from './time.js';
import type { Transport } from './transport.js';
import { Entry, type EntryBody } from './values.js';

const PAGE_ENTRIES = 1000;
/** The server ends a snapshot after 60 seconds without a request. */
const KEEP_ALIVE_MS = 10_000;
/** A forgotten iterator lets go of its snapshot after this time, or when it is collected. */
const LONGEST_IDLE_MS = 3_600_000;
export const RANGE_OPTIONS = [...BOUNDS, 'reverse', 'keysOnly', 'limit', 'page'];
const FOR_ANY_USE: Reading = { snapshot: true, fingerprints: true, watchToken: true };

export interface RangeOptions extends Bounds {
  reverse?: boolean;
  keysOnly?: boolean;
  /** The most entries of the whole range. */
  limit?: number;
  /** The most entries of one request. */
  page?: number;
}

export interface IterationOptions extends RangeOptions, ReadOptions {
  /** With `false`, each page shows its own instant, and nothing expires. */
  snapshot?: boolean;
  /** Is called once, before the first entry, with the token from which `watch` reports exactly the later changes. */
  onWatchToken?: (token: string) => unknown;
}

export type PageOptions = Omit<RangeOptions, 'page'> & ReadOptions;

/** A cursor is missing at that end of the range. It holds no state in the server, and never expires. */
export interface Page {
  entries: Entry[];
  nextCursor: string | undefined;
  previousCursor: string | undefined;
}

/** The entries of a range at one instant. `watchAfter` continues it, and `Batch.checkRange` checks it. */
export interface Snapshot {
  entries: Entry[];
  watchToken: string;
  fingerprints: string[];
  /** @internal */
  path: string;
  /** @internal */
  options: RangeOptions;
}

interface PageReply {
  entries: EntryBody[];
  next_cursor: string | null;
  previous_cursor?: string;
  snapshot?: string;
  watch_token?: string;
  fingerprint: string;
}

/** How a range is read: from a snapshot of its own, from the namespace's snapshot `at`, or from none. */
interface Reading {
  snapshot: boolean;
  at?: string;
  consistency?: Consistency;
  fingerprints?: boolean;
  watchToken?: boolean;
  bothWays?: boolean;
  isUrgent?: boolean;
}

class Pages {
  isDone = false;
  cursor: string | null = null;
  private readonly target: string;
  private readonly size: number;
  private left: number;
  private snapshot: string | undefined;
  private usedAt = 0;
  private timer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    private readonly transport: Transport,
    path: string,
    options: RangeOptions,
    private readonly reading: Reading,
  ) {
    this.size = options.page ?? PAGE_ENTRIES;
    this.left = options.limit ?? Infinity;
    if (this.left < 1 || this.size < 1) throw new TypeError('limit and page must be at least 1');
    this.target = `${path}/range?reverse=${options.reverse ?? false}${filterOf(options)}`;
    this.target = withConsistency(this.target, reading.consistency);
    if (reading.fingerprints) this.target += '&fingerprint=true';
    if (reading.bothWays) this.target += '&both_ways=true';
    if (reading.at) this.target += `&at=${encodeURIComponent(reading.at)}`;
  }

  async next(): Promise<PageReply> {
    this.usedAt = performance.now();
    const page = await this.readPage();
    this.cursor = page.next_cursor;
    this.snapshot = page.snapshot;
    this.left -= page.entries.length;
    this.isDone = this.cursor === null || this.left <= 0;
    if (this.timer === undefined) this.startTimer();
    return page;
  }

  /** Whether `keepAlive` is due. The timer alone would not do: a busy event loop may never run it. */
  isIdle(): boolean {
    return this.needsSnapshot() && performance.now() - this.usedAt >= KEEP_ALIVE_MS;
  }

  keepAlive(): Promise<void> {
    this.usedAt = performance.now();
    return this.renew();
  }

  async close(): Promise<void> {
    clearTimeout(this.timer);
    if (this.snapshot !== undefined) await freeSnapshot(this.transport, this.snapshot);
  }

  private needsSnapshot(): boolean {
    return this.snapshot !== undefined && !this.isDone && !this.transport.signal?.aborted;
  }

  /** It keeps neither the iterator nor the process alive. */
  private startTimer(): void {
    if (!this.needsSnapshot()) return;
    const pages = new WeakRef(this);
    this.timer = setTimeout(() => pages.deref()?.onTimer(), KEEP_ALIVE_MS);
    (this.timer as { unref?(): void }).unref?.();
  }

  private onTimer(): void {
    if (this.isIdle()) void this.renew();
    if (performance.now() - this.usedAt < LONGEST_IDLE_MS) this.startTimer();
  }

  private renew(): Promise<void> {
    return this.transport.hint(this.request('snapshot=true&count_only=true&limit=1'));
  }

  private async readPage(): Promise<PageReply> {
    const limit = Math.min(this.size, this.left);
    if (!this.reading.snapshot) return this.transport.read(this.request(`limit=${limit}`));
    const mayBeOnlyPage = limit === this.left && !this.cursor;
    if (mayBeOnlyPage && !this.reading.watchToken) {
      // One page is consistent by itself, but large values can cut it short.
      const page = await this.transport.read<PageReply>(this.request(`limit=${limit}`));
      if (page.entries.length === limit || page.next_cursor === null) return page;
    }
    const request = this.request(`snapshot=true&limit=${limit}`);
    request.opensSnapshot = !this.cursor;
    if (!this.reading.watchToken) request.headers = { ...request.headers, prefer: 'no-watch-token' };
    else if (mayBeOnlyPage) request.headers = { prefer: 'last-page' };
    return this.transport.read(request);
  }

  private request(query: string): Request {
    // The cursor contains a key, which may be too long for a URL.
    const headers = this.cursor ? { 'kv-cursor': this.cursor } : undefined;
    const isUrgent = this.reading.isUrgent || this.snapshot !== undefined;
    return { method: 'GET', target: `${this.target}&${query}`, headers, isUrgent };
  }
}

/** If this fails, the snapshot expires. */
export function freeSnapshot(transport: Transport, snapshot: string): Promise<void> {
  return transport.hint({ method: 'DELETE', target: `/v1/snapshots/${encodeURIComponent(snapshot)}`, isUrgent: true });
}

export async function readPage(transport: Transport, path: string, cursor: string, options: PageOptions) {
  if (typeof cursor !== 'string') throw new TypeError('page takes a cursor or undefined, and then its options');
  const consistency = consistencyOf(options, [...BOUNDS, 'reverse', 'keysOnly', 'limit']);
  const reading = { snapshot: false, bothWays: true, consistency };
  const pages = new Pages(transport, path, { ...options, page: options.limit }, reading);
  // It may come from a stranger. Escaping changes no real cursor, and lets the server refuse any other text.
  pages.cursor = encodeURIComponent(cursor.toWellFormed());
  const { entries, next_cursor: next, previous_cursor: previousCursor } = await pages.next();
  return { entries: entries.map((body) => new Entry(body)), nextCursor: next ?? undefined, previousCursor };
}

export async function* iterate(transport: Transport, path: string, options: IterationOptions) {
  const consistency = consistencyOf(options, [...RANGE_OPTIONS, 'snapshot', 'onWatchToken']);
  let { onWatchToken } = options;
  const reading = { snapshot: options.snapshot !== false, watchToken: onWatchToken !== undefined, consistency };
  if (reading.watchToken && !reading.snapshot) throw new TypeError('onWatchToken needs a snapshot');
  const pages = new Pages(transport, path, options, reading);
  try {
    while (!pages.isDone) {
      const page = await pages.next();
      await onWatchToken?.(page.watch_token ?? '');
      onWatchToken = undefined;
      for (const body of page.entries) {
        if (pages.isIdle()) await pages.keepAlive();
        transport.signal?.throwIfAborted();
        yield new Entry(body);
      }
    }
  } finally {
    await pages.close();
  }
}

export async function readRange(
  transport: Transport,
  path: string,
  options: RangeOptions & ReadOptions,
  reading = FOR_ANY_USE,
): Promise<Snapshot> {
  const consistency = consistencyOf(options, RANGE_OPTIONS);
  const backoff = new Backoff(transport.timeoutMs);
  for (;;) {
    const snapshot: Snapshot = { entries: [], watchToken: '', fingerprints: [], path, options: { ...options } };
    const pages = new Pages(transport, path, options, { ...reading, consistency });
    try {
      while (!pages.isDone) {
        const page = await pages.next();
        for (const body of page.entries) snapshot.entries.push(new Entry(body));
        snapshot.fingerprints.push(page.fingerprint);
        snapshot.watchToken = page.watch_token ?? '';
      }
      return snapshot;
    } catch (error) {
      if (!hasCode(error, ['snapshot_expired']) || reading.at || !(await backoff.wait())) throw error;
    } finally {
      await pages.close();
    }
  }
}
