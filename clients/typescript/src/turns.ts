/**
 * Lets a client's transactions that have lost a conflict take turns, so that none starves.
 *
 * This only orders runs: the server decides each commit. A ticket waits only for earlier ones, so there is no deadlock.
 */

import { type Bounds, contains } from './bounds.js';
import { Backoff, Notifier } from './time.js';

/** What a run has read and written in its client's namespace, `path`. The next run probably does the same. */
export class Ticket {
  number = Infinity;
  readonly left = new Notifier();

  constructor(
    private readonly path: string,
    private readonly reads: Set<string>,
    private readonly ranges: Bounds[],
    private readonly writes: string[],
  ) {}

  disturbs(other: Ticket): boolean {
    const isRead = (key: string) => other.reads.has(key) || other.ranges.some((bounds) => contains(bounds, key));
    return this.path === other.path && this.writes.some(isRead);
  }

  groups(): string[] {
    const names = [...named('read', this.reads), ...named('write', this.writes), 'all'];
    return this.ranges.length > 0 ? [...names, 'ranges'] : names;
  }

  /** The groups that can hold a ticket which clashes with this one. */
  rivalGroups(): string[] {
    if (this.ranges.length > 0) return ['all'];
    return [...named('read', this.writes), ...named('write', this.reads), 'ranges'];
  }
}

function named(kind: string, keys: Iterable<string>): string[] {
  return Array.from(keys, (key) => `${kind} ${key}`);
}

/** The queue. It is indexed by key, since it may hold thousands of unrelated tickets. */
export class Turns {
  private readonly groups = new Map<string, Ticket[]>();
  private count = 0;

  wouldDisturb(ticket: Ticket): boolean {
    if (this.groups.size === 0) return false;
    return ticket.rivalGroups().some((name) => this.groups.get(name)?.some((other) => ticket.disturbs(other)));
  }

  join(ticket: Ticket): void {
    ticket.number = this.count++;
    for (const name of ticket.groups()) this.groups.getOrInsert(name, []).push(ticket);
  }

  async wait(ticket: Ticket, timeoutMs: number, signal?: AbortSignal): Promise<void> {
    const time = new Backoff(timeoutMs);
    for (let earlier = this.earlierRival(ticket); earlier; earlier = this.earlierRival(ticket)) {
      if (!(await earlier.left.wait(time.timeLeftMs(), signal))) return;
    }
  }

  leave(ticket: Ticket): void {
    for (const name of ticket.groups()) {
      const group = this.groups.get(name) ?? [];
      group.splice(group.indexOf(ticket), 1);
      if (group.length === 0) this.groups.delete(name);
    }
    ticket.left.notify();
  }

  /** Each waits for its neighbour, so that a commit does not wake all. */
  private earlierRival(ticket: Ticket): Ticket | undefined {
    const clashes = (other: Ticket) => ticket.disturbs(other) || other.disturbs(ticket);
    for (const name of ticket.rivalGroups()) {
      const rival = this.groups.get(name)?.findLast((other) => other.number < ticket.number && clashes(other));
      if (rival) return rival;
    }
    return undefined;
  }
}
