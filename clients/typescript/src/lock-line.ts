/**
 * The callers of one client that wait for the same lock, first in, first out.
 *
 * Only the first of them talks to the store, so a thousand waiting calls cost as much as one. Successive callers share
 * one watch of the lock's key, which wakes the first when the lock is released.
 */

import { Notifier } from './time.js';
import type { Transport } from './transport.js';
import { type Key, toBinary } from './values.js';
import { Watch } from './watch.js';

/** Each watch has a connection of its own. The waiters for further locks only poll. */
const MOST_WATCHES = 4;

/** The lines of one client. A line exists while it has callers. */
export class LockLines {
  readonly byName = new Map<string, LockLine>();
  watches = 0;

  of(path: string, key: Key): LockLine {
    const name = `${path} ${toBinary(key)}`;
    const line = this.byName.get(name) ?? new LockLine(this, name, path, key);
    this.byName.set(name, line);
    return line;
  }
}

export class LockLine {
  /** Counts the reasons to read the lock again: each release, and the start of the watch, which may have missed one. */
  wakeups = 0;
  /** Each caller sleeps on its own notifier. */
  private readonly callers = new Set<Notifier>();
  private watching: AbortController | undefined;

  constructor(
    private readonly lines: LockLines,
    private readonly name: string,
    private readonly path: string,
    private readonly key: Key,
  ) {}

  join(caller: Notifier): void {
    this.callers.add(caller);
  }

  isFirst(caller: Notifier): boolean {
    return this.first() === caller;
  }

  leave(caller: Notifier): void {
    const wasFirst = this.isFirst(caller);
    this.callers.delete(caller);
    if (wasFirst) this.first()?.notify();
    if (this.callers.size > 0) return;
    this.watching?.abort();
    this.lines.byName.delete(this.name);
  }

  /** Starts the watch in the background, unless this line has had one or the client has too many. */
  watch(transport: Transport): void {
    if (this.watching || this.lines.watches >= MOST_WATCHES) return;
    this.watching = new AbortController();
    const { signal } = this.watching;
    void this.follow(transport.withSignal(signal));
  }

  private first(): Notifier | undefined {
    return this.callers.values().next().value;
  }

  private async follow(transport: Transport): Promise<void> {
    const { key } = this;
    this.lines.watches++;
    try {
      const watch = await Watch.open(transport, this.path, { start: key, end: key, includeEnd: true, keysOnly: true });
      this.wake();
      for await (const event of watch) {
        if (event.op !== 'put') this.wake();
      }
    } catch {
      // The line is empty, or the watch has failed. The first caller also polls, so it needs no watch.
    } finally {
      this.lines.watches--;
    }
  }

  private wake(): void {
    this.wakeups++;
    this.first()?.notify();
  }
}
