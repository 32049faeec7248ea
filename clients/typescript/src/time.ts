/** Clocks, pauses and waits. An aborted signal ends each of them like its timeout. */

import { onAbort } from './abort.js';

const SHORTEST_PAUSE_MS = 10;
const LONGEST_PAUSE_MS = 1000;
const LONGEST_TIMER_MS = 2 ** 31 - 1;

/** Uses two clocks: the monotonic one stops while the machine sleeps, and the wall clock may be set back. */
export class Stopwatch {
  private readonly monotonic = performance.now();
  private readonly wall = Date.now();

  elapsedMs(): number {
    return Math.max(performance.now() - this.monotonic, Date.now() - this.wall);
  }
}

export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  await new Notifier().wait(ms, signal);
}

export function pauseAfter(failingMs: number): number {
  return ((1 + Math.random()) / 2) * Math.min(Math.max(failingMs / 2, SHORTEST_PAUSE_MS), LONGEST_PAUSE_MS);
}

/** Pauses that grow up to a limit, until a deadline. */
export class Backoff {
  private readonly start = performance.now();

  constructor(private readonly timeoutMs: number) {}

  timeLeftMs(): number {
    return Math.max(0, this.start + this.timeoutMs - performance.now());
  }

  /** Returns whether there is time for another attempt. */
  async wait(signal?: AbortSignal): Promise<boolean> {
    const pauseMs = pauseAfter(performance.now() - this.start);
    const leftMs = this.timeLeftMs();
    await sleep(Math.min(pauseMs, leftMs), signal);
    return pauseMs < leftMs;
  }
}

/** Wakes those who are waiting at that moment. */
export class Notifier {
  private readonly waiters = new Set<(isNotified: boolean) => void>();

  /** Returns whether anybody was waiting. */
  notify(): boolean {
    const hasWaiters = this.waiters.size > 0;
    for (const wake of this.waiters) wake(true);
    return hasWaiters;
  }

  /** Returns false after the timeout. */
  wait(timeoutMs: number, signal?: AbortSignal): Promise<boolean> {
    if (signal?.aborted) return Promise.resolve(false);
    return new Promise((resolve) => {
      const wake = (isNotified: boolean) => {
        clearTimeout(timer);
        ignoreAbort?.();
        this.waiters.delete(wake);
        resolve(isNotified);
      };
      const timer = setTimeout(wake, Math.min(Math.ceil(timeoutMs), LONGEST_TIMER_MS), false);
      const ignoreAbort = signal && onAbort(signal, () => wake(false));
      this.waiters.add(wake);
    });
  }
}
