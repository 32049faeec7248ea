/** Ranges of keys, which are read in pages from one snapshot. */

import { FirnError } from './errors.js';
import { Exchange } from './exchange.js';
import { Backoff, type Transport } from './transport.js';
import { checkOptions, Entry, type EntryBody, type Key, toBinary } from './values.js';

const PAGE_ENTRIES = 1000;
const FREE_TIMEOUT_MS = 1000;
/** A URL has up to 64 KiB, and needs room for the namespace and a token. */
const LONGEST_QUERY = 60_000;
export const BOUND_KEYS = ['prefix', 'start', 'end'] as const;
export const BOUNDS = [...BOUND_KEYS, 'includeEnd'];

/** The keys that satisfy all of these. `start` is inclusive, and `end` is exclusive without `includeEnd`. */
export interface Bounds {
  prefix?: Key;
  start?: Key;
  end?: Key;
  includeEnd?: boolean;
}

export interface RangeOptions extends Bounds {
  reverse?: boolean;
  keysOnly?: boolean;
  /** The most entries of the whole range. */
  limit?: number;
  /** The most entries of one request. */
  page?: number;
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

interface Page {
  entries: EntryBody[];
  next_cursor: string | null;
  snapshot?: string;
  watch_token: string;
  fingerprint: string;
}

export function contains({ prefix = '', start = '', end, includeEnd }: Bounds, binaryKey: string): boolean {
  if (!binaryKey.startsWith(toBinary(prefix)) || binaryKey < toBinary(start)) return false;
  if (end === undefined) return true;
  return includeEnd ? binaryKey <= toBinary(end) : binaryKey < toBinary(end);
}

/** The parameters that ranges and watches share, each after an `&`. */
export function filterOf(options: Bounds & { keysOnly?: boolean }): string {
  const escapeByte = (byte: string) => `%${byte.charCodeAt(0).toString(16).padStart(2, '0')}`;
  let query = '';
  for (const name of BOUND_KEYS) {
    const key = options[name];
    if (key !== undefined) query += `&${name}=${toBinary(key).replace(/\W/g, escapeByte)}`;
  }
  if (options.includeEnd) query += '&include_end=true';
  if (options.keysOnly) query += '&keys_only=true';
  if (query.length > LONGEST_QUERY) {
    throw new TypeError(`the bounds take ${query.length} bytes in a URL, of at most ${LONGEST_QUERY}: use shorter ones`);
  }
  return query;
}

/** Reads the pages of one snapshot. `path` is that of the namespace. */
export async function* pages(transport: Transport, path: string, options: RangeOptions, extraQuery = '') {
  checkOptions(options, [...BOUNDS, 'reverse', 'keysOnly', 'limit', 'page']);
  const size = options.page ?? PAGE_ENTRIES;
  let left = options.limit ?? Infinity;
  if (left < 1 || size < 1) throw new TypeError('limit and page must be at least 1');
  const query = `snapshot=true&reverse=${options.reverse ?? false}${filterOf(options)}${extraQuery}`;
  let page: Page | undefined;
  try {
    do {
      const target = `${path}/range?${query}&limit=${Math.min(size, left)}`;
      // The cursor contains a key, which may be too long for a URL.
      const headers: Record<string, string> = page?.next_cursor ? { 'kv-cursor': page.next_cursor } : {};
      page = await transport.read<Page>({ method: 'GET', target, headers });
      left -= page.entries.length;
      yield page;
    } while (page.next_cursor !== null && left > 0);
  } finally {
    if (page?.snapshot !== undefined) {
      const exchange = new Exchange(transport.addresses[transport.current], FREE_TIMEOUT_MS);
      const target = `/v1/snapshots/${encodeURIComponent(page.snapshot)}`;
      // A snapshot that cannot be freed expires.
      await transport.open(exchange, { method: 'DELETE', target }).catch(() => undefined);
    }
  }
}

export async function readRange(transport: Transport, path: string, options: RangeOptions): Promise<Snapshot> {
  const backoff = new Backoff(transport.timeoutMs);
  for (;;) {
    const snapshot: Snapshot = { entries: [], watchToken: '', fingerprints: [], path, options: { ...options } };
    try {
      for await (const page of pages(transport, path, options, '&fingerprint=true')) {
        for (const body of page.entries) snapshot.entries.push(new Entry(body));
        snapshot.fingerprints.push(page.fingerprint);
        snapshot.watchToken = page.watch_token;
      }
      return snapshot;
    } catch (error) {
      const isLost = error instanceof FirnError && error.code === 'snapshot_expired';
      if (!isLost || !(await backoff.wait())) throw error;
    }
  }
}
