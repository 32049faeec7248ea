/**
 * Runs the function of a transaction until one run stands.
 *
 * A run without writes that loses a conflict is repeated on a snapshot, where it cannot lose, unless it has read
 * another namespace. One with writes is not, since a snapshot would only lengthen its race. It waits for its turn among
 * the client's other transactions. During that turn, it asks the store to hold back younger writers.
 */

import type { BatchResults } from './batch.js';
import { hasCode } from './errors.js';
import { randomId } from './random.js';
import { freeSnapshot } from './range.js';
import { Run } from './run.js';
import { Backoff, sleep } from './time.js';
import type { Transaction } from './transaction.js';
import type { Transport } from './transport.js';
import type { Ticket, Turns } from './turns.js';

const LONGEST_PAUSE_MS = 50;
const RUNS_PER_TICKET = 4;
const RESERVING_AGE_MS = 100;
const RESERVATION_MARGIN_MS = 250;
/** A run without writes has no reason to wait for an older transaction. */
const NO_WAIT = { 'kv-max-wait': '0' };
const NEEDS_SNAPSHOT = ['condition_failed', 'limit_exceeded', 'body_too_large'];

/** The function's result, and those of its writes, by the index that each has returned. */
export interface TransactionResults<T> extends BatchResults {
  value: T;
}

export class Runs {
  private readonly time: Backoff;
  private readonly turns: Turns;
  private readonly id = randomId();
  private count = 0;
  private startedAt = 0;
  private ticket: Ticket | undefined;
  private spareRuns = 0;
  private snapshot: string | undefined;
  private hasHadSnapshot = false;

  constructor(
    private readonly transport: Transport,
    private readonly path: string,
  ) {
    this.time = new Backoff(transport.timeoutMs);
    this.turns = transport.session.turns;
  }

  async finish<T>(work: (transaction: Transaction) => T | Promise<T>): Promise<TransactionResults<T>> {
    try {
      for (;;) {
        this.transport.signal?.throwIfAborted();
        const isUrgent = this.count > 0;
        const run = new Run(this.transport, this.path, { at: this.snapshot, isUrgent });
        this.count++;
        this.startedAt = performance.now();
        const result = Promise.resolve(run.view(this.path)).then(work);
        const [outcome] = await Promise.allSettled([result]);
        run.hasEnded = true;
        if (outcome.status === 'rejected') run.writes.length = 0;
        if (this.snapshot) await freeSnapshot(this.transport, this.snapshot);
        this.snapshot = undefined;
        if (outcome.status === 'fulfilled' && isGenerator(outcome.value) && run.isUnused()) {
          throw new TypeError('the function returned a generator, and has not run: return a result or a promise');
        }
        const results = await this.settle(run);
        if (results) return { value: await result, ...results };
      }
    } finally {
      this.replaceTicket(undefined);
    }
  }

  /** Returns the results of a run that stands. Otherwise prepares the next. */
  private async settle(run: Run): Promise<BatchResults | undefined> {
    if (run.voidedBy) {
      if (this.isLate()) throw run.voidedBy;
      await this.pause();
      await this.openSnapshot(run);
      return undefined;
    }
    const ticket = run.hasWrites() ? run.view(this.path).ticket() : undefined;
    const mustYield = ticket && !this.ticket && !this.isLate() && this.turns.wouldDisturb(ticket);
    try {
      if (!mustYield) return await run.commit(ticket ? this.claim() : NO_WAIT);
    } catch (error) {
      if (!ticket && hasCode(error, NEEDS_SNAPSHOT) && (await this.openSnapshot(run))) return undefined;
      if (!run.isConflict(error)) throw error;
      if (this.isLate()) throw error.prefixed(`the transaction timed out after ${this.count} runs, in a conflict over`);
    }
    if (ticket && this.spareRuns > 0) {
      this.spareRuns--;
      return undefined;
    }
    this.replaceTicket(ticket);
    if (!mustYield) await this.pause();
    if (ticket) await this.turns.wait(ticket, this.time.timeLeftMs() / 2, this.transport.signal);
    return undefined;
  }

  /** Only a run that would be repeated at once reserves its keys. */
  private claim(): Record<string, string> {
    const ageMs = Math.floor(this.time.elapsedMs());
    const runMs = Math.floor(performance.now() - this.startedAt);
    const reserves = this.spareRuns > 0 && ageMs >= RESERVING_AGE_MS;
    return { 'kv-transaction': `${this.id},${ageMs},${reserves ? 2 * runMs + RESERVATION_MARGIN_MS : 0}` };
  }

  private async openSnapshot(run: Run): Promise<boolean> {
    if (run.hasReadOtherNamespace()) return false;
    // The first one is granted after the timeout too, so that a slow function finishes.
    if (this.hasHadSnapshot && this.isLate()) return false;
    const request = { method: 'POST', target: `${this.path}/snapshots`, opensSnapshot: true };
    try {
      const reply = await this.transport.read<{ snapshot: string }>(request, this.transport.session.addresses.length);
      this.snapshot = reply.snapshot;
    } catch {
      return false;
    }
    this.hasHadSnapshot = true;
    this.replaceTicket(undefined);
    return true;
  }

  /** Pauses that grew would favour those who have lost least. */
  private async pause(): Promise<void> {
    const longestMs = Math.min(performance.now() - this.startedAt, LONGEST_PAUSE_MS);
    if (Math.random() < 0.5) await sleep(Math.random() * longestMs);
  }

  private replaceTicket(ticket: Ticket | undefined): void {
    if (ticket) this.turns.join(ticket);
    if (this.ticket) this.turns.leave(this.ticket);
    this.ticket = ticket;
    this.spareRuns = ticket ? RUNS_PER_TICKET - 1 : 0;
  }

  private isLate(): boolean {
    return this.time.timeLeftMs() === 0;
  }
}

function isGenerator(result: unknown): boolean {
  return /^\[object (Async)?Generator\]$/.test(Object.prototype.toString.call(result));
}
