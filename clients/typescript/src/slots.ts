/** Limits the calls that run at once. */

import { Notifier } from './time.js';

/** After this many urgent calls, an ordinary one gets a turn. */
const URGENT_TURNS = 15;

/** Two stacks, since `shift` copies a long array. */
class Queue {
  private front: Notifier[] = [];
  private back: Notifier[] = [];

  async wait(timeoutMs: number, moreMs: () => number, signal?: AbortSignal): Promise<boolean> {
    const turn = new Notifier();
    this.back.push(turn);
    for (let leftMs = timeoutMs; leftMs > 0 && !signal?.aborted; leftMs = moreMs()) {
      if (await turn.wait(leftMs, signal)) return true;
    }
    return false;
  }

  /** Returns whether a call was still waiting. */
  wakeFirst(): boolean {
    while (this.front.length + this.back.length > 0) {
      if (this.front.length === 0) {
        this.front = this.back.reverse();
        this.back = [];
      }
      if (this.front.pop()?.notify()) return true;
    }
    return false;
  }
}

/** A fair semaphore. A slot passes straight to the next waiter, so none is free while a call waits. */
export class Slots {
  private readonly ordinary = new Queue();
  private readonly urgent = new Queue();
  private urgentTurns = 0;

  constructor(private free: number) {}

  tryAcquire(): boolean {
    if (this.free === 0) return false;
    this.free--;
    return true;
  }

  /** After the timeout, the caller keeps its place for as long as `moreMs` grants any time. */
  acquire(timeoutMs: number, isUrgent = false, moreMs = () => 0, signal?: AbortSignal): Promise<boolean> {
    if (this.tryAcquire()) return Promise.resolve(true);
    return (isUrgent ? this.urgent : this.ordinary).wait(timeoutMs, moreMs, signal);
  }

  release(): void {
    if (this.urgentTurns < URGENT_TURNS && this.urgent.wakeFirst()) {
      this.urgentTurns++;
      return;
    }
    this.urgentTurns = 0;
    if (!this.ordinary.wakeFirst() && !this.urgent.wakeFirst()) this.free++;
  }
}
