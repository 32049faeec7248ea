/** Clocks, pauses and waits. An aborted signal ends each of them like its timeout. */

import { onAbort } from './abort.js';
import { backoffMs } from './policy.js';

const LONGEST_TIMER_MS = 2 ** 31 - 1;
/** It is looked up once, so that the fake timers of a program's tests do not stop its calls. */
const { setImmediate } = globalThis as { setImmediate?: (run: () => void) => void };

export type TimerId = ReturnType<typeof setTimeout>;

/** Takes a time of `performance.now`. The usual value, 0, costs no look at the clock. */
export function hasPassed(time: number): boolean {
  return time === 0 || performance.now() >= time;
}

/** Like `setTimeout`, which would fire at once for more than 24 days. This fires after 24 days instead. */
export function startTimer(run: () => void, ms: number): TimerId {
  return setTimeout(run, Math.min(Math.ceil(ms), LONGEST_TIMER_MS));
}

/** Runs a function when the event loop has handled the events of this turn. Browsers offer only a microtask. */
export function atEndOfTurn(run: () => void): void {
  if (setImmediate) setImmediate(run);
  else queueMicrotask(run);
}

/** Uses two clocks: the monotonic one stops while the machine sleeps, and the wall clock may be set back. */
export class Stopwatch {
  constructor(
    private readonly monotonic = performance.now(),
    private readonly wall = Date.now(),
  ) {}

  delayedBy(ms: number): Stopwatch {
    return new Stopwatch(this.monotonic + ms, this.wall + ms);
  }

  elapsedMs(): number {
    return Math.max(performance.now() - this.monotonic, Date.now() - this.wall);
  }
}

export async function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  await new Notifier().wait(ms, signal);
}

/** A sleep that does not keep the process running. */
export function sleepInBackground(ms: number): Promise<void> {
  return new Promise((resolve) => {
    const timer: unknown = startTimer(resolve, ms);
    (timer as { unref?(): void }).unref?.();
  });
}

export function pauseAfter(failingMs: number): number {
  return backoffMs(failingMs, Math.random());
}

/** Pauses that grow up to a limit, until a deadline. */
export class Backoff {
  private readonly start = performance.now();

  constructor(private readonly timeoutMs: number) {}

  elapsedMs(): number {
    return performance.now() - this.start;
  }

  timeLeftMs(): number {
    return Math.max(0, this.timeoutMs - this.elapsedMs());
  }

  /** Returns whether there is time for another attempt. */
  async wait(signal?: AbortSignal): Promise<boolean> {
    const pauseMs = pauseAfter(this.elapsedMs());
    const leftMs = this.timeLeftMs();
    await sleep(Math.min(pauseMs, leftMs), signal);
    return pauseMs < leftMs;
  }
}

/** Wakes those who are waiting at that moment. */
export class Notifier {
  private readonly waiters = new Set<(isNotified: boolean) => void>();

  notify(): void {
    for (const wake of this.waiters) wake(true);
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
      const timer = startTimer(() => wake(false), timeoutMs);
      const ignoreAbort = signal && onAbort(signal, () => wake(false));
      this.waiters.add(wake);
    });
  }
}
