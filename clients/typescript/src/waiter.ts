/** One attempt of a call, while it waits in a queue or for its line in the reply to a group. */

import { onAbort } from './abort.js';
import type { Deadline } from './deadline.js';
import type { FirnError, Problem } from './errors.js';
import type { Op } from './op.js';
import type { Attempt, Key, Retries, Route } from './retry.js';
import { startTimer, type TimerId } from './time.js';
import type { EntryBody } from './values.js';

/** Do not send in the last 5 % of the time: the call would probably time out with an unknown outcome. */
const RESERVED_SHARE = 0.05;

/** A line in the reply to a group. */
export interface Line {
  index: number;
  version?: number;
  entry?: EntryBody;
  error?: Problem;
}

/** The right to have one request out. */
export interface Connection {
  release(): void;
}

export type Outcome =
  /** The attempt is to be sent alone, on this connection. */
  | { kind: 'connection'; connection: Connection }
  | { kind: 'result'; result: unknown; address: number }
  /** The request has failed. */
  | { kind: 'failure'; error: FirnError; attempt: Attempt }
  /** The line of a group has an error. The call creates the exception, so that its stack shows the caller. */
  | { kind: 'problem'; problem: Problem; attempt: Attempt }
  /** A group has not run the operation, and the call must go alone. That is no failure. */
  | { kind: 'alone' }
  /** The call was cancelled in the queue, or its time has run out there. */
  | { kind: 'unsent' };

export class Waiter {
  readonly outcome: Promise<Outcome>;
  isSettled = false;
  /** Is set when the attempt leaves in a group, which then decides what a cancellation means. */
  group: { cancel(waiter: Waiter): void } | undefined;
  /** These two are set when an attempt that needs a key leaves in a group. */
  keyPrefix: Key | undefined;
  index = 0;
  private resolve!: (outcome: Outcome) => void;
  private readonly queuedAt = performance.now();
  private readonly reservedMs: number;
  private readonly ignoreAbort: (() => void) | undefined;
  private timer: TimerId | undefined;

  constructor(
    /** Is missing if the attempt cannot be grouped. */
    readonly op: Op | undefined,
    /** Whether its group must identify the write. */
    readonly needsKey: boolean,
    readonly deadline: Deadline,
    private readonly route: Route,
    private readonly retries: Retries | undefined,
    signal: AbortSignal | undefined,
  ) {
    const timeLeftMs = deadline.leftMs(this.queuedAt);
    this.reservedMs = timeLeftMs === Infinity ? 0 : timeLeftMs * RESERVED_SHARE;
    this.outcome = new Promise((resolve) => (this.resolve = resolve));
    this.ignoreAbort = signal && onAbort(signal, () => this.cancel());
  }

  /** Returns nothing if no group has identified the attempt. */
  keyForRetries(): Key | undefined {
    return this.keyPrefix && { name: this.keyPrefix.name, text: `${this.keyPrefix.text}-${this.index}` };
  }

  settle(outcome: Outcome): void {
    this.isSettled = true;
    this.stopTimer();
    this.ignoreAbort?.();
    this.resolve(outcome);
  }

  /** Takes the attempt out of its queue. Returns whether it may still be sent, and otherwise settles it. */
  leaveQueue(now: number): boolean {
    this.stopTimer();
    if (!this.isSettled && this.waitLeftMs(now) <= 0) this.settle({ kind: 'unsent' });
    return !this.isSettled;
  }

  /** Makes an attempt that is still queued expire on time. Most leave within a turn, and never need this timer. */
  watchDeadline(): void {
    if (this.isSettled || this.group) return;
    const leftMs = this.waitLeftMs(performance.now());
    if (leftMs > 0) this.timer = startTimer(() => this.watchDeadline(), leftMs);
    else this.settle({ kind: 'unsent' });
  }

  private waitLeftMs(now: number): number {
    this.deadline.excuseWait(this.queuedAt, this.route.answeredAt);
    return Math.min(this.deadline.leftMs(now) - this.reservedMs, this.retries?.keyLeftMs() ?? Infinity);
  }

  private cancel(): void {
    if (this.group) this.group.cancel(this);
    else this.settle({ kind: 'unsent' });
  }

  private stopTimer(): void {
    if (this.timer !== undefined) clearTimeout(this.timer);
    this.timer = undefined;
  }
}
