/**
 * Decides when each attempt is sent, and whether it travels alone or in a group.
 *
 * A request costs the client and the server far more than the get or put in it. So calls that wait at the same time
 * share a request, as with the automatic pipelining of Redis clients. No timer holds a call back: while few calls
 * are out, it goes alone at once. Otherwise it waits for the end of the event loop's turn, or for a connection.
 * For example, of 1,000 puts that start together, 4 go alone, and the others in 4 groups.
 *
 * Attempts wait in queues by kind, which keeps one kind from starving another (fair queueing):
 *
 * 1. At most `connections` requests are out. A free connection goes to the waiting queues in turn (round robin).
 * 2. Beyond that limit, a queue that has no request out may always send one. So if batches for a dead shard occupy
 *    all connections, gets, puts, commits and renewals of locks still move.
 * 3. A call that goes alone at once counts for no queue. It may wait for a dead shard, and must not use up rule 2.
 */

import { Fifo } from './fifo.js';
import { isSamePlan, type Plan } from './flight.js';
import { sizeOf } from './op.js';
import { atEndOfTurn, hasPassed } from './time.js';
import type { Connection, Waiter } from './waiter.js';

/**
 * With fewer calls out, a call goes alone at once. Each call of a group counts. If requests were counted, a busy client
 * would send several lone requests beside every few groups, and spend a quarter of its time on them.
 */
const FEW_CALLS = 4;
const MOST_GROUP_CALLS = 256;
const FULL_GROUP_CHARACTERS = 64 * 1024;
/** How long calls go alone after a group was refused. The server may be upgraded meanwhile. */
const UNGROUPED_PERIOD_MS = 10_000;
/** The server returns no larger value in a group. */
const LARGEST_GROUPED_VALUE_BYTES = 16 * 1024;

/** A follow-up continues a snapshot or a transaction, or repeats a write in doubt. */
export type Kind = 'get' | 'write' | 'followUp' | 'renewal' | 'other';

/** Selects the queue of an attempt. */
export interface Lane {
  kind: Kind;
  isGroupable: boolean;
  plan: Plan;
}

type SendGroup = (plan: Plan, waiters: Waiter[], onRefusal: () => void) => Promise<void>;

class Queue {
  readonly waiters = new Fifo<Waiter>();
  requestsOut = 0;

  constructor(readonly lane: Lane) {}

  serves({ kind, isGroupable, plan }: Lane): boolean {
    const { lane } = this;
    if (kind !== lane.kind || isGroupable !== lane.isGroupable) return false;
    return !isGroupable || isSamePlan(plan, lane.plan);
  }

  /** Takes the first attempts that may still be sent, up to a number or to the size of a full group. */
  take(mostCalls: number): Waiter[] {
    const now = performance.now();
    const taken: Waiter[] = [];
    let characters = 0;
    while (taken.length < mostCalls && characters < FULL_GROUP_CHARACTERS) {
      const waiter = this.waiters.shift();
      if (!waiter) break;
      if (!waiter.leaveQueue(now)) continue;
      taken.push(waiter);
      if (waiter.op) characters += sizeOf(waiter.op);
    }
    return taken;
  }
}

export class Dispatcher {
  /** The queues that have waiters or requests. They are few, so a search is cheaper than a key for a map. */
  private queues: Queue[] = [];
  /** The queues that have waiters, in the order in which they get their next turn. */
  private readonly turns = new Set<Queue>();
  /** The attempts that were queued in this turn of the event loop. */
  private newcomers: Waiter[] = [];
  private requestsOut = 0;
  private callsOut = 0;
  private ungroupedUntil = 0;
  private wasValueLarge = false;

  constructor(
    private readonly connections: number,
    private readonly sendGroup: SendGroup,
  ) {}

  /** Returns a connection if the attempt can go alone at once. Otherwise it must be passed to `enqueue`. */
  tryAcquire(lane: Lane): Connection | undefined {
    if (this.usesGroups(lane)) {
      if (this.callsOut >= FEW_CALLS || this.requestsOut >= this.connections) return undefined;
      const hasWaiters = this.find(lane)?.waiters.isEmpty === false;
      return hasWaiters ? undefined : this.acquire(undefined, 1);
    }
    const queue = this.queueOf(lane);
    return queue.waiters.isEmpty && this.maySend(queue) ? this.acquire(queue, 1) : undefined;
  }

  enqueue(lane: Lane, waiter: Waiter): void {
    const queue = this.queueOf(lane);
    queue.waiters.push(waiter);
    this.turns.add(queue);
    if (this.newcomers.length === 0) atEndOfTurn(() => this.endTurn());
    this.newcomers.push(waiter);
  }

  /** Lets all calls go alone for a while. */
  suspendGroups(): void {
    this.ungroupedUntil = performance.now() + UNGROUPED_PERIOD_MS;
  }

  /** A get of a large value is refused in a group, and then sent alone. A stream of them should not pay twice. */
  recordValue(bytes: number): void {
    this.wasValueLarge = bytes > LARGEST_GROUPED_VALUE_BYTES;
  }

  private usesGroups({ kind, isGroupable }: Lane): boolean {
    if (!isGroupable || (kind === 'get' && this.wasValueLarge)) return false;
    return hasPassed(this.ungroupedUntil);
  }

  private maySend(queue: Queue): boolean {
    return this.requestsOut < this.connections || queue.requestsOut === 0;
  }

  /**
   * Further replies may arrive in this turn, and their callers can then join the same group. A full group does not
   * wait for them, so that the server works on it while the client handles those replies.
   */
  private isGathering(queue: Queue): boolean {
    return this.newcomers.length > 0 && queue.waiters.length < MOST_GROUP_CALLS && this.usesGroups(queue.lane);
  }

  private endTurn(): void {
    const { newcomers } = this;
    this.newcomers = [];
    this.dispatch();
    for (const waiter of newcomers) waiter.watchDeadline();
  }

  /** A queue that has sent moves to the end of `turns`, where this loop reaches it again. */
  private dispatch(): void {
    for (const queue of this.turns) {
      if (!this.maySend(queue) || this.isGathering(queue)) continue;
      this.turns.delete(queue);
      this.sendNext(queue);
      if (!queue.waiters.isEmpty) this.turns.add(queue);
      this.forgetIfIdle(queue);
    }
  }

  private sendNext(queue: Queue): void {
    const usesGroups = this.usesGroups(queue.lane);
    const waiters = queue.take(usesGroups ? MOST_GROUP_CALLS : 1);
    if (waiters.length === 0) return;
    const connection = this.acquire(queue, waiters.length);
    if (usesGroups) {
      // Even one call goes as a group: a lone request would wait for a dead shard, and keep its connection.
      void this.sendGroup(queue.lane.plan, waiters, () => this.suspendGroups()).then(connection.release);
    } else {
      waiters[0].settle({ kind: 'connection', connection });
    }
  }

  private acquire(queue: Queue | undefined, calls: number): Connection {
    this.requestsOut++;
    this.callsOut += calls;
    if (queue) queue.requestsOut++;
    return { release: () => this.release(queue, calls) };
  }

  private release(queue: Queue | undefined, calls: number): void {
    this.requestsOut--;
    this.callsOut -= calls;
    if (queue) {
      queue.requestsOut--;
      this.forgetIfIdle(queue);
    }
    this.dispatch();
  }

  private find(lane: Lane): Queue | undefined {
    return this.queues.find((queue) => queue.serves(lane));
  }

  private queueOf(lane: Lane): Queue {
    let queue = this.find(lane);
    if (!queue) {
      queue = new Queue(lane);
      this.queues.push(queue);
    }
    return queue;
  }

  private forgetIfIdle(queue: Queue): void {
    if (queue.requestsOut === 0 && queue.waiters.isEmpty) this.queues = this.queues.filter((each) => each !== queue);
  }
}
