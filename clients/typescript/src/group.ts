/**
 * One request to `/v1/group`, which carries one attempt of each of several calls.
 *
 * The reply has a line for each operation, in the order in which they finish. A call ends as soon as its line is
 * there. A group is never repeated: a call that fails retries by itself, in another group or alone.
 *
 * If the reply to the last group had `KV-Group-IDs: welcome`, a write that has no key yet is identified by its group's
 * random ID and its index, which its retries name as their `first_attempt`. Otherwise it gets an idempotency key. No
 * refusal gives a write a new identity, since a proxy may have resent a request that was applied.
 *
 * For example, a reply breaks off after the lines of 200 of 256 puts. Those 200 are done. The other 56 are in doubt,
 * as if each had lost its own reply.
 */

import { withConsistency } from './consistency.js';
import { FirnError } from './errors.js';
import { Flight, type Plan } from './flight.js';
import { isRetried } from './policy.js';
import { uniqueId } from './random.js';
import type { Key, Route } from './retry.js';
import type { Session } from './session.js';
import { startTimer, type TimerId } from './time.js';
import type { Line, Waiter } from './waiter.js';

const HEADERS = { 'content-type': 'application/json', accept: 'application/x-ndjson' };
/** In a group, the server neither waits for a reserved key nor returns a large value. Alone, it does. */
const ONLY_ALONE = ['key_locked', 'value_too_large'];

/** Sends the group, and settles each of its waiters. `onRefusal` is called if groups do not work at the address. */
export async function sendGroup(session: Session, plan: Plan, waiters: Waiter[], onRefusal: () => void): Promise<void> {
  try {
    await new Group(session, plan, waiters, onRefusal).finish();
  } catch {
    // A proxy or the HTTP library has refused the whole request, so nothing was run. If the reason also holds for a
    // lone request, each call will get that error itself.
    onRefusal();
    for (const waiter of waiters) waiter.settle({ kind: 'alone' });
  }
}

/** Identifies the writes that need a key. Returns the ID of their group, if it has one. */
function identifyWrites(waiters: Waiter[], route: Route): string | undefined {
  if (!waiters.some((waiter) => waiter.needsKey)) return undefined;
  const hasId = route.welcomesGroupIds;
  const keyPrefix: Key = { name: hasId ? 'first_attempt' : 'idempotency_key', text: uniqueId() };
  for (const [index, waiter] of waiters.entries()) {
    if (!waiter.needsKey || !waiter.op) continue;
    waiter.keyPrefix = keyPrefix;
    waiter.index = index;
    if (!hasId) waiter.op.idempotency_key = `${keyPrefix.text}-${index}`;
  }
  return hasId ? keyPrefix.text : undefined;
}

class Group {
  private readonly flight: Flight;
  private unsettled: number;
  private timer: TimerId | undefined;

  constructor(
    private readonly session: Session,
    plan: Plan,
    private readonly waiters: Waiter[],
    private readonly onRefusal: () => void,
  ) {
    const id = identifyWrites(waiters, session.route);
    const target = withConsistency(id ? `/v1/group?group_id=${id}` : '/v1/group', plan.consistency);
    const body = JSON.stringify({ ops: waiters.map((waiter) => waiter.op) });
    const message = { method: 'POST', target, headers: HEADERS, body };
    const now = performance.now();
    const timesLeftMs = waiters.map((waiter) => waiter.deadline.leftMs(now));
    this.flight = new Flight(session, message, plan, Math.max(...timesLeftMs));
    this.unsettled = waiters.length;
    this.timer = startTimer(() => this.expireDue(), Math.min(...timesLeftMs));
    for (const waiter of waiters) waiter.group = this;
  }

  /** Throws the error of a request that was refused for good. */
  async finish(): Promise<void> {
    try {
      await this.open();
      await this.readLines();
    } catch (error) {
      if (!(error instanceof FirnError && isRetried(error.code))) throw error;
      for (const waiter of this.waiters) this.fail(waiter, error);
    } finally {
      clearTimeout(this.timer);
      this.flight.end();
    }
  }

  cancel(waiter: Waiter): void {
    if (this.unsettled === 1) this.flight.cancel();
    else this.fail(waiter, new FirnError('no_response', 'the call was cancelled'));
  }

  /** Waits for the headers of a successful response, which decide whether the next group has an ID. */
  private async open(): Promise<void> {
    const { exchange } = this.flight;
    const { route } = this.session;
    try {
      await exchange.open();
    } catch (error) {
      route.welcomesGroupIds = false;
      throw error;
    }
    route.welcomesGroupIds = exchange.header('kv-group-ids') === 'welcome';
  }

  /** Reads to the end of the reply, so that the connection can be used again. */
  private async readLines(): Promise<void> {
    const { exchange } = this.flight;
    for (let lines = await exchange.lines(); lines.length > 0; lines = await exchange.lines()) {
      for (const text of lines) this.onLine(text);
    }
    if (this.unsettled > 0) throw this.unreadable();
  }

  private onLine(text: string): void {
    let line: Line;
    try {
      line = JSON.parse(text);
    } catch {
      throw this.unreadable();
    }
    const waiter = this.waiters[line?.index];
    if (!waiter) throw this.unreadable();
    if (waiter.isSettled) return;
    this.unsettled--;
    const { attempt } = this.flight;
    if (!line.error) waiter.settle({ kind: 'result', result: line, address: attempt.address });
    else if (ONLY_ALONE.includes(line.error.code)) waiter.settle({ kind: 'alone' });
    else waiter.settle({ kind: 'problem', problem: line.error, attempt });
  }

  /** A proxy may answer in place of the store. Writes are then in doubt, and the next group would fare no better. */
  private unreadable(): FirnError {
    const { exchange } = this.flight;
    if (!exchange.header('content-type')?.includes('ndjson')) this.onRefusal();
    exchange.close();
    return new FirnError('no_response', `the response of ${exchange.base} has no result for the call`);
  }

  /** One timer serves all calls. It is set to the earliest deadline. */
  private expireDue(): void {
    const { exchange } = this.flight;
    const now = performance.now();
    const waiting = this.waiters.filter((waiter) => !waiter.isSettled);
    const timesLeftMs = waiting.map((waiter) => waiter.deadline.leftMs(now));
    const due = waiting.filter((_, index) => timesLeftMs[index] === 0);
    // Without a connection, ending the whole request is the only way to be certain that a write was not applied.
    if (due.length === waiting.length || (due.length > 0 && !exchange.mayHaveSent)) {
      exchange.timeOut();
      return;
    }
    for (const waiter of due) this.fail(waiter, exchange.timeoutError());
    this.timer = startTimer(() => this.expireDue(), Math.min(...timesLeftMs.filter((ms) => ms > 0)));
  }

  /** Each call gets an error of its own, since its caller may change it. */
  private fail(waiter: Waiter, error: FirnError): void {
    if (waiter.isSettled) return;
    this.unsettled--;
    waiter.settle({ kind: 'failure', error: error.copy(), attempt: this.flight.attempt });
  }
}
