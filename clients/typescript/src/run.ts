/**
 * One run of an optimistic transaction, in all namespaces.
 *
 * A run records what it reads, and buffers what it writes. It commits as one batch, whose conditions are the versions
 * and the range fingerprints that it has read. Before that, its reads may contradict each other, and therefore even a
 * result without writes, or an exception, is validated, unless the run has read only a snapshot.
 */

import { Batch, type BatchResults } from './batch.js';
import { ConditionFailed, type FirnError } from './errors.js';
import type { Source } from './keys.js';
import type { Op } from './op.js';
import { traced } from './tracing.js';
import { Transaction } from './transaction.js';
import type { Transport } from './transport.js';

export class Run {
  /** The view of each namespace, by its path. */
  readonly views = new Map<string, Transaction>();
  readonly writes: Op[] = [];
  /** For each lock that was checked, the operation that requires its holder. */
  readonly lockChecks = new Map<string, Op>();
  /** The indexes of the puts and deletes that a later one of the same key can replace. Any other write ends that. */
  readonly replaceable = new Map<string, number>();
  /** The error that has cost this run its snapshot. The function may have caught it. */
  voidedBy: FirnError | undefined;
  hasEnded = false;
  private checkCount = 0;

  constructor(
    readonly transport: Transport,
    /** That of the client's own namespace, which alone can have a snapshot. */
    readonly path: string,
    readonly source: Source,
  ) {}

  view(path: string): Transaction {
    return this.views.getOrInsertComputed(path, () => new Transaction(this, path));
  }

  hasWrites(): boolean {
    return this.writes.length > 0;
  }

  isUnused(): boolean {
    return !this.hasWrites() && this.readCount() === 0;
  }

  hasReadOtherNamespace(): boolean {
    return this.views.values().some((view) => view.path !== this.path && view.readCount() > 0);
  }

  /** Returns the results of the writes. */
  async commit(headers: Record<string, string>): Promise<BatchResults> {
    if (!this.needsCommit()) return { versions: [], results: [] };
    const batch = new Batch();
    for (const op of this.lockChecks.values()) batch.add(op);
    for (const view of this.views.values()) view.addChecks(batch);
    this.checkCount = batch.ops.length;
    for (const op of this.writes) batch.add(op);
    const { transport, path } = this;
    const operation = { name: 'commit', session: transport.session, path, size: batch.ops.length };
    const reply = await traced(operation, () => batch.send(transport, path, { isUrgent: true, headers }));
    return { versions: reply.versions.slice(this.checkCount), results: reply.results.slice(this.checkCount) };
  }

  /** Whether the commit has failed at a check. A write that needs a missing key would fail in the next run too. */
  isConflict(error: unknown): error is ConditionFailed {
    return error instanceof ConditionFailed && (error.problem?.index ?? 0) < this.checkCount;
  }

  private needsCommit(): boolean {
    if (this.hasWrites()) return true;
    if (this.source.at) return this.hasReadOtherNamespace();
    // One read comes from one snapshot.
    return this.readCount() > 1;
  }

  private readCount(): number {
    return this.views.values().reduce((sum, view) => sum + view.readCount(), this.lockChecks.size);
  }
}
