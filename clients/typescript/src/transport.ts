/**
 * Sends requests, fails over, and retries.
 *
 * A write that may have been applied is sent again only with the same idempotency key. It then ends with its stored
 * result or with `OutcomeUnknown`, because a refusal of a later attempt says nothing about the earlier one. The key is
 * a query parameter: a server that knows no keys refuses that, but would ignore the header.
 */

import { FirnError, OutcomeUnknown } from './errors.js';
import { Exchange } from './exchange.js';
import { checkNames, toBase64 } from './values.js';

const DEFAULT_TIMEOUT_MS = 30_000;
/** How long one of several addresses may be silent. It doubles with each silent attempt: the request may be slow. */
const SILENCE_LIMIT_MS = 3_000;
/** How long a write with an unknown outcome is repeated, whatever the timeout. The server remembers it far longer. */
const REPEAT_LIMIT_MS = 120_000;
/** How long writes go without a key after the store has refused one. It may be upgraded meanwhile. */
const KEYLESS_PERIOD_MS = 10_000;
/** A call fails early after this many rounds in which no address accepts a connection. */
const UNREACHABLE_ROUNDS = 5;
const FIRST_BACKOFF_MS = 10;
const LONGEST_BACKOFF_MS = 500;

const IN_DOUBT = ['no_response', 'outcome_unknown', 'deadline_exceeded'];
const BUSY = ['overloaded', 'too_many_connections'];
const FAIL_OVER = [...IN_DOUBT, ...BUSY, 'unreachable', 'shutting_down', 'no_leader', 'not_leader', 'wrong_shard'];
const WAIT = ['rate_limited', 'key_locked'];
const ONLY_ELSEWHERE = ['log_poisoned', 'version_too_old'];
const KEY_REFUSED = ['unknown_parameter', 'unsupported'];
const STORED_RESULTS = ['condition_failed', 'wrong_type', 'invalid_argument'];

export interface Settings {
  /** For each call with its retries. Default: 30 seconds. */
  timeoutMs?: number;
  user?: string;
  password?: string;
  token?: string;
  /** Replaces the global `fetch`, for example to present a client certificate. */
  fetch?: typeof fetch;
}

export interface Request {
  method: string;
  target: string;
  body?: string;
  headers?: Record<string, string>;
}

/** Uses two clocks: the monotonic one stops while the machine sleeps, and the wall clock may be set back. */
export class Stopwatch {
  private readonly monotonic = performance.now();
  private readonly wall = Date.now();

  elapsedMs(): number {
    return Math.max(performance.now() - this.monotonic, Date.now() - this.wall);
  }
}

/** Waits that double up to a limit, until a deadline. */
export class Backoff {
  private readonly deadline: number;
  private nextMs = FIRST_BACKOFF_MS;

  constructor(timeoutMs: number) {
    this.deadline = performance.now() + timeoutMs;
  }

  timeLeftMs(): number {
    return Math.max(0, this.deadline - performance.now());
  }

  /** Returns whether there is time for another attempt. */
  async wait(atLeastMs = 0): Promise<boolean> {
    const waitMs = Math.max(this.nextMs, atLeastMs) * (1 + Math.random() / 2);
    const leftMs = this.timeLeftMs();
    this.nextMs = Math.min(this.nextMs * 2, LONGEST_BACKOFF_MS);
    await new Promise((resolve) => setTimeout(resolve, Math.min(waitMs, leftMs)));
    return waitMs < leftMs;
  }
}

/** The addresses of one store. All calls use `current` until it fails. */
export class Transport {
  readonly addresses: string[];
  readonly timeoutMs: number;
  current = 0;
  private readonly fetch: typeof fetch;
  private keylessUntil = 0;
  // Hidden from `console.log`.
  readonly #headers: Record<string, string>;

  constructor(addresses: string | readonly string[], settings: Settings) {
    checkNames(settings, ['timeoutMs', 'user', 'password', 'token', 'fetch']);
    const listed = typeof addresses === 'string' ? addresses : addresses.join(',');
    if (listed.includes('@')) throw new TypeError('an address cannot contain credentials: pass user and password');
    this.addresses = listed.split(',').map((address) => baseOf(address.trim()));
    if (new Set(this.addresses.map((address) => address.startsWith('https:'))).size > 1) {
      throw new TypeError('for TLS, begin each address with https://');
    }
    this.timeoutMs = settings.timeoutMs ?? DEFAULT_TIMEOUT_MS;
    if (typeof this.timeoutMs !== 'number' || !(this.timeoutMs > 0)) {
      throw new TypeError('timeoutMs must be a number above 0');
    }
    this.fetch = settings.fetch ?? fetch;
    this.#headers = authorization(settings);
  }

  /** Sends a request that is safe to repeat, and returns the JSON of its reply. */
  async read<T>(request: Request): Promise<T> {
    const attempts = new Attempts(this, this.current);
    for (;;) {
      try {
        return await attempts.send<T>(request, { isRepeatable: true });
      } catch (error) {
        if (!(await attempts.prepareRetry(error, { isPatient: false }))) throw error;
      }
    }
  }

  /** Sends a request, which has no query, so that it is applied at most once. */
  async write<T>(request: Request): Promise<T> {
    const attempts = new Attempts(this, this.current);
    const keyed = { ...request, target: `${request.target}?idempotency_key=${crypto.randomUUID()}` };
    const stopwatch = new Stopwatch();
    const hadKey = performance.now() >= this.keylessUntil;
    let hasKey = hadKey;
    let inDoubt = false;
    for (;;) {
      try {
        const reply = await attempts.send<T>(hasKey ? keyed : request, { isRepeatable: hasKey });
        if (hadKey && !hasKey) this.keylessUntil = performance.now() + KEYLESS_PERIOD_MS;
        return reply;
      } catch (error) {
        if (!(error instanceof FirnError)) throw error;
        if (hasKey && !inDoubt && KEY_REFUSED.includes(error.code)) {
          hasKey = false;
          continue;
        }
        inDoubt ||= IN_DOUBT.includes(error.code);
        const mayHelp = await attempts.prepareRetry(error, { isPatient: inDoubt });
        const hasFreshKey = hasKey && stopwatch.elapsedMs() < REPEAT_LIMIT_MS;
        if (mayHelp && (hasFreshKey || !inDoubt)) continue;
        if (!inDoubt || STORED_RESULTS.includes(error.code)) throw error;
        throw new OutcomeUnknown('outcome_unknown', `the write may have been applied: ${error.message}`);
      }
    }
  }

  /** Sends a request once. */
  open(exchange: Exchange, { method, target, body, headers }: Request): Promise<void> {
    const type = body === undefined ? undefined : { 'content-type': 'application/json' };
    return exchange.open(this.fetch, target, { method, body, headers: { ...this.#headers, ...type, ...headers } });
  }
}

/** Chooses the address and the time of each attempt of one call. */
export class Attempts {
  private readonly backoff: Backoff;
  private readonly codes: string[] = [];
  private silenceLimitMs: number;

  constructor(
    private readonly transport: Transport,
    public address: number,
  ) {
    this.backoff = new Backoff(transport.timeoutMs);
    this.silenceLimitMs = Math.min(SILENCE_LIMIT_MS, transport.timeoutMs / 3);
  }

  async send<T>(request: Request, { isRepeatable }: { isRepeatable: boolean }): Promise<T> {
    const { addresses } = this.transport;
    let limitMs = this.backoff.timeLeftMs();
    if (isRepeatable && addresses.length > 1) limitMs = Math.min(limitMs, this.silenceLimitMs);
    const exchange = new Exchange(addresses[this.address], limitMs);
    try {
      await this.transport.open(exchange, request);
      return await exchange.json<T>();
    } finally {
      if (exchange.wasSilent) this.silenceLimitMs *= 2;
    }
  }

  /** Returns whether another attempt may help. A patient call waits even for a store that is wholly down. */
  async prepareRetry(error: unknown, { isPatient }: { isPatient: boolean }): Promise<boolean> {
    if (!(error instanceof FirnError)) return false;
    const { code, problem } = error;
    if (WAIT.includes(code)) return this.backoff.wait(problem?.retry_after_ms);
    if (!FAIL_OVER.includes(code) && !ONLY_ELSEWHERE.includes(code)) return false;
    const count = this.transport.addresses.length;
    const following = (this.address + 1) % count;
    if (this.transport.current === this.address) this.transport.current = following;
    this.address = following;
    const failures = this.codes.push(code);
    const alike = this.codes.filter((other) => other === code).length;
    if (ONLY_ELSEWHERE.includes(code) && alike >= count) return false;
    const isDown = code === 'unreachable' && alike === failures && failures >= UNREACHABLE_ROUNDS * count;
    if (isDown && !isPatient) return false;
    if (failures % count === 0) return this.backoff.wait(problem?.retry_after_ms);
    return this.backoff.timeLeftMs() > 0;
  }
}

function baseOf(address: string): string {
  const text = address.includes('://') ? address : `http://${address}`;
  // A bare port would be parsed as an IPv4 address.
  const url = URL.canParse(text) && !/^\d+$/.test(address) ? new URL(text) : undefined;
  if (!url || !['http:', 'https:'].includes(url.protocol) || url.href !== `${url.origin}/`) {
    throw new TypeError(`"${address}" is not an address: use host:port, http://host:port or https://host:port`);
  }
  return url.origin;
}

function authorization({ user, password, token }: Settings): Record<string, string> {
  if (token !== undefined) {
    if (!/^[ -~]+$/.test(token.trim())) throw new TypeError('the token is empty or contains invalid characters');
    return { authorization: `Bearer ${token.trim()}` };
  }
  if (user === undefined && password === undefined) return {};
  return { authorization: `Basic ${toBase64(`${user ?? 'default'}:${password ?? ''}`)}` };
}
