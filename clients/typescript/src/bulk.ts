/**
 * The bulk writer, which makes one sequential producer fast.
 *
 * A loop that awaits each put has one call out at a time, so there is nothing to group. The writer instead accepts a
 * write at once, and sends it later in a batch (write-behind), like Bigtable's batcher or `batch_writer` in boto3.
 *
 * Invariants:
 *
 * 1. At most `MOST_IN_FLIGHT` parts are in flight. While a further one waits, so does the producer (backpressure).
 * 2. Parts start in order, and none starts while an unfinished one has any of its keys. For example, if the first has
 *    `put('a')` and the second `delete('a')`, the second waits even for the retries of the first.
 * 3. Each write that was accepted is applied, or is reported as a failure.
 * 4. A part that is not full has a timer, which seals it. That also keeps the process running until the part is sent.
 */

import { BatchPart, type BulkFailure, LargePut, type Part } from './bulk-part.js';
import { FirnError } from './errors.js';
import { Fifo } from './fifo.js';
import { showKey } from './key-text.js';
import { atEndOfTurn, startTimer, type TimerId } from './time.js';
import type { Transport } from './transport.js';
import { countUnsettled } from './unsettled.js';
import { checkNames, Json, type KeyLike, toBinary, type Value } from './values.js';

export type { BulkFailure };

const MOST_IN_FLIGHT = 4;
const LONGEST_DELAY_MS = 1000;
/** From this size on, a request of its own costs a value less than its encoding as JSON. */
const LARGE_VALUE_BYTES = 32 * 1024;

export interface BulkWriterOptions {
  /**
   * Gets each failed write. Without it, the next call of the writer throws `BulkWriteFailed`. `flush` and `close` await
   * its result, so it must not await them.
   */
  onFailure?: (failure: BulkFailure) => unknown;
}

/** Writes of a bulk writer have failed. Each failure is in only one such error. */
export class BulkWriteFailed extends FirnError {
  readonly failures: BulkFailure[];

  /** @internal */
  constructor(failures: BulkFailure[]) {
    const [{ key, op, error }] = failures;
    const first = `the ${op} of ${showKey(key)}: ${String(error)}`;
    super('bulk_write_failed', `${failures.length} of the writes failed, first ${first}`);
    this.failures = failures;
    this.cause = error;
  }
}

/** A part that takes no further writes. */
interface Job {
  part: Part;
  start: PromiseWithResolvers<void>;
  /** Comes when the part's failures have been reported. */
  end: PromiseWithResolvers<void>;
}

/** Sends unconditional puts and deletes in batches, in order for each key. They are not atomic. */
export class BulkWriter {
  private readonly onFailure: BulkWriterOptions['onFailure'];
  private open = new BatchPart();
  private timer: TimerId | undefined;
  private readonly waiting = new Fifo<Job>();
  private readonly inFlight = new Set<Job>();
  private readonly unfinished = new Set<Job>();
  private lastJob: Job | undefined;
  private failures: BulkFailure[] = [];
  private isClosed = false;

  /** @internal */
  constructor(
    private readonly transport: Transport,
    private readonly path: string,
    options: BulkWriterOptions,
  ) {
    checkNames(options, ['onFailure']);
    this.onFailure = options.onFailure;
    if (this.onFailure !== undefined && typeof this.onFailure !== 'function') {
      throw new TypeError('onFailure must be a function');
    }
  }

  /** Resolves when the writer has room for the next write. If it throws, this write was not accepted. */
  async put(key: KeyLike, value: Value, options: { ttlMs?: number } = {}): Promise<void> {
    checkNames(options, ['ttlMs']);
    this.requireUsable();
    const binaryKey = toBinary(key);
    const bytes = (value instanceof Json ? value.text : value)?.length;
    if (bytes >= LARGE_VALUE_BYTES) {
      const part = new LargePut(binaryKey, value, options.ttlMs);
      if (this.open.keys.has(binaryKey)) this.seal();
      countUnsettled(1);
      this.submit(part);
      return this.waitForRoom();
    }
    this.open.put(key, binaryKey, value, options.ttlMs, bytes);
    return this.onCollected();
  }

  /** Like `put`. */
  async delete(key: KeyLike): Promise<void> {
    this.requireUsable();
    this.open.delete(key, toBinary(key));
    return this.onCollected();
  }

  /** Resolves when all earlier writes have been applied or reported. */
  async flush(): Promise<void> {
    this.seal();
    await Promise.all([...this.unfinished].map((job) => job.end.promise));
    this.throwFailures();
  }

  /** Flushes, and refuses further writes. */
  close(): Promise<void> {
    this.isClosed = true;
    return this.flush();
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  private requireUsable(): void {
    if (this.isClosed) throw new TypeError('the bulk writer is closed');
    this.throwFailures();
    this.transport.signal?.throwIfAborted();
  }

  private throwFailures(): void {
    const { failures } = this;
    if (failures.length === 0) return;
    this.failures = [];
    countUnsettled(-failures.length);
    throw new BulkWriteFailed(failures);
  }

  private onCollected(): Promise<void> | undefined {
    countUnsettled(1);
    this.timer ??= startTimer(() => this.seal(), LONGEST_DELAY_MS);
    if (this.open.isFull()) {
      this.seal();
      return this.waitForRoom();
    }
    // Another producer may have filled the writer.
    return this.waiting.isEmpty ? undefined : this.lastJob?.start.promise;
  }

  private seal(): void {
    if (this.open.keys.size === 0) return;
    clearTimeout(this.timer);
    this.timer = undefined;
    this.submit(this.open);
    this.open = new BatchPart();
  }

  private submit(part: Part): void {
    this.lastJob = { part, start: Promise.withResolvers(), end: Promise.withResolvers() };
    this.waiting.push(this.lastJob);
    this.unfinished.add(this.lastJob);
    this.startJobs();
  }

  private async waitForRoom(): Promise<void> {
    await this.lastJob?.start.promise;
    // A producer that does no I/O of its own would keep the event loop from sending the request.
    await new Promise<void>(atEndOfTurn);
  }

  private startJobs(): void {
    for (let job = this.waiting.peek(); job && this.mayStart(job); job = this.waiting.peek()) {
      this.waiting.shift();
      this.inFlight.add(job);
      job.start.resolve();
      void this.run(job);
    }
  }

  private mayStart({ part }: Job): boolean {
    if (this.inFlight.size >= MOST_IN_FLIGHT) return false;
    for (const earlier of this.inFlight) {
      for (const key of part.keys) {
        if (earlier.part.keys.has(key)) return false;
      }
    }
    return true;
  }

  private async run(job: Job): Promise<void> {
    const failures = await job.part.send(this.transport, this.path);
    countUnsettled(failures.length - job.part.length);
    const reports = failures.map((failure) => this.report(failure));
    // A callback may be waiting for room in this writer.
    this.inFlight.delete(job);
    this.startJobs();
    await Promise.all(reports);
    this.unfinished.delete(job);
    job.end.resolve();
  }

  private async report(failure: BulkFailure): Promise<void> {
    const { onFailure } = this;
    if (!onFailure) {
      this.failures.push(failure);
      return;
    }
    try {
      await onFailure(failure);
      countUnsettled(-1);
    } catch (error) {
      // The next call of the writer reports both errors.
      const both = new AggregateError([failure.error, error], `onFailure threw ${String(error)}`);
      this.failures.push({ ...failure, error: both });
    }
  }
}
