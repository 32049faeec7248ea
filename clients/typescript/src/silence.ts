/**
 * Tells a slow node from a dead one.
 *
 * Each attempt carries a number. While one is silent, probes ask its address which numbers it is working on. That a
 * node answers is not enough: behind a load balancer, it may be another node.
 */

import { Exchange, FIRST_SERVER_ERROR, fixedTimer, type Timer } from './exchange.js';
import { USER_AGENT } from './version.js';
import type { Wire } from './wire.js';

const PROBE_INTERVAL_MS = 250;
const PROBE_TIMEOUT_MS = 1000;

export interface Patience {
  silenceLimitMs: number;
  /** An attempt that cannot be repeated is never abandoned for its silence, once it has a connection. */
  isRepeatable: boolean;
  isTrusting: boolean;
  isRenewal: boolean;
}

/** Sends one probe at a time to an address, for all attempts that are `listening`. */
export class Prober {
  readonly listening = new Set<Silence>();
  private nextAt = 0;

  constructor(
    private readonly wire: Wire,
    private readonly client: { id: string },
  ) {}

  async probeIfDue(intervalMs: number): Promise<void> {
    const now = performance.now();
    if (now < this.nextAt) return;
    this.nextAt = Infinity;
    // On a new connection, a load balancer chooses a node anew.
    const headers = { 'user-agent': USER_AGENT, 'kv-probe': this.client.id };
    const message = { method: 'GET', target: '/livez', headers, isAlone: true };
    const exchange = new Exchange(this.wire, message, fixedTimer(PROBE_TIMEOUT_MS));
    await exchange.finish().catch(() => undefined);
    // A timer can fire a little early, and must not skip its probe.
    this.nextAt = now + intervalMs * 0.9;
    if (!exchange.status || exchange.status >= FIRST_SERVER_ERROR) return;
    const numbers = exchange.header('kv-calls')?.split(',') ?? [];
    for (const silence of this.listening) silence.onProbe(exchange.header('kv-node') ?? '', numbers);
  }
}

/** Ends an attempt that has had no sign of life for the silence limit, or no byte for the rest of the call's time. */
export class Silence implements Timer {
  stepMs = 0;
  private readonly intervalMs: number;
  /**
   * Any answer to a probe is a sign of life, as long as all come from one node. The request may wait in front of the
   * node, or the node may be too old to list it.
   */
  private isTrusting: boolean;
  /**
   * A renewal stops probing once a probe has not listed it. A round-robin load balancer would otherwise give its two
   * probes to the two live nodes of three, and so each of its retries to the frozen one.
   */
  private wantsProbes = true;
  private node: string | undefined;
  private unheardMs = 0;
  private deadline = 0;

  constructor(
    private readonly prober: Prober,
    private readonly number: number,
    private readonly patience: Patience,
    private readonly timeoutMs: number,
  ) {
    this.isTrusting = patience.isTrusting;
    this.intervalMs = Math.min(PROBE_INTERVAL_MS, patience.silenceLimitMs / 4, this.timeoutMs);
    this.onBytes();
  }

  onBytes(): void {
    this.stepMs = this.intervalMs;
    this.unheardMs = 0;
    this.deadline = performance.now() + this.timeoutMs;
  }

  onStep(isConnected: boolean): boolean {
    const { isRepeatable, silenceLimitMs } = this.patience;
    if (isRepeatable || !isConnected) this.unheardMs += this.stepMs;
    const timeLeftMs = this.deadline - performance.now();
    if (timeLeftMs <= 0 || this.unheardMs >= silenceLimitMs) return false;
    this.stepMs = Math.min(this.intervalMs, timeLeftMs);
    if (isConnected && this.unheardMs >= silenceLimitMs / 3) {
      this.prober.listening.add(this);
      if (this.wantsProbes) void this.prober.probeIfDue(this.intervalMs);
    }
    return true;
  }

  onProbe(node: string, numbers: string[]): void {
    this.node ??= node;
    if (this.node !== node) this.isTrusting = false;
    const isListed = numbers.includes(String(this.number));
    if (this.isTrusting || isListed) this.unheardMs = 0;
    if (this.patience.isRenewal) this.wantsProbes = isListed;
  }

  stop(): void {
    this.prober.listening.delete(this);
  }
}
