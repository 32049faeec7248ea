/** One request of a call or of a group, from its sending to its end. Probes watch over it meanwhile. */

import type { Consistency } from './consistency.js';
import type { Exchange } from './exchange.js';
import { Attempt } from './retry.js';
import type { Session } from './session.js';
import { type Patience, Silence } from './silence.js';
import type { Message } from './wire.js';

/** How a request is sent. Calls can share a request only if they agree on all of this. */
export interface Plan extends Patience {
  /** A first attempt has none. It goes to the address that is current when it leaves its queue. */
  address: number | undefined;
  /** The header `KV-Max-Wait`. */
  maxWaitMs: number | undefined;
  /** That of the gets in a group. */
  consistency: Consistency | undefined;
}

export function isSamePlan(a: Plan, b: Plan): boolean {
  return (
    a.address === b.address &&
    a.maxWaitMs === b.maxWaitMs &&
    a.consistency === b.consistency &&
    a.silenceLimitMs === b.silenceLimitMs &&
    a.isRepeatable === b.isRepeatable &&
    a.isTrusting === b.isTrusting
  );
}

export class Flight {
  readonly attempt: Attempt;
  readonly exchange: Exchange;
  private readonly silence: Silence;
  private isCancelled = false;

  constructor(
    private readonly session: Session,
    message: Message,
    plan: Plan,
    timeLeftMs: number,
  ) {
    const address = plan.address ?? session.route.current;
    session.lastAttempt++;
    const number = session.lastAttempt;
    this.attempt = new Attempt(address);
    this.silence = new Silence(session.probers[address], number, plan, timeLeftMs);
    this.exchange = session.send(address, message, this.silence, { number, timeLeftMs, maxWaitMs: plan.maxWaitMs });
  }

  cancel(): void {
    this.isCancelled = true;
    this.exchange.close();
  }

  end(): void {
    const { session, exchange } = this;
    this.silence.stop();
    if (exchange.status) session.route.hasHadReply = true;
    // The idle connections may lead to the same frozen node, or to a machine that has restarted. Each of them would
    // cost another attempt, so close them all.
    if (!exchange.isComplete && !this.isCancelled) session.wires[this.attempt.address].closeIdle?.();
  }
}
