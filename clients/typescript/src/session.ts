/** The settings of a client, and what its calls share. */

import { encodeText } from './bytes.js';
import { Dispatcher } from './dispatcher.js';
import { Exchange, type Timer } from './exchange.js';
import { sendGroup } from './group.js';
import { hasOwnDispatcher, hasOwnFetch, nodeWire } from './node.js';
import { randomId } from './random.js';
import { Budget, Route } from './retry.js';
import { Prober } from './silence.js';
import type { Notifier } from './time.js';
import { Turns } from './turns.js';
import { checkNames } from './values.js';
import { USER_AGENT } from './version.js';
import { fetchWire, type Message, type Wire } from './wire.js';

const DEFAULT_TIMEOUT_MS = 30_000;
const DEFAULT_CONNECTIONS = 60;

export interface Settings {
  /** For each call with its retries. Default: 30 seconds, and up to 5 minutes in a queue that moves. */
  timeoutMs?: number;
  /** The number of requests that are out at once. Further calls wait, and share requests. Default: 60. */
  connections?: number;
  user?: string;
  password?: string;
  token?: string;
  /** Sends all requests, for example with a client certificate. Default: `node:http`, or else the global `fetch`. */
  fetch?: typeof fetch;
}

/** What the request of an attempt tells the server. */
interface AttemptHeaders {
  number: number;
  timeLeftMs: number;
  maxWaitMs: number | undefined;
}

export class Session {
  readonly addresses: string[];
  readonly timeoutMs: number;
  /** A timeout that the caller has chosen includes all waiting. */
  readonly isPatient: boolean;
  readonly wires: Wire[];
  readonly probers: Prober[];
  readonly route: Route;
  readonly dispatcher: Dispatcher;
  readonly budget = new Budget();
  readonly turns = new Turns();
  /** For each lock, the callers that are taking it, in the order of their arrival. */
  readonly lockLines = new Map<string, Set<Notifier>>();
  /** The number of requests that wait for a lock in the server. */
  lockWaits = 0;
  /** The last lock for which a caller had to wait. */
  busyLock: string | undefined;
  lastAttempt = 0;
  private knownId: string | undefined;
  // Hidden from `console.log`.
  readonly #headers: Record<string, string>;

  constructor(addresses: string | readonly string[], settings: Settings) {
    checkNames(settings, ['timeoutMs', 'connections', 'user', 'password', 'token', 'fetch']);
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
    this.isPatient = settings.timeoutMs === undefined;
    const connections = settings.connections ?? DEFAULT_CONNECTIONS;
    if (!Number.isInteger(connections) || connections < 1) {
      throw new TypeError('connections must be an integer of at least 1');
    }
    this.wires = this.addresses.map((base) => wireOf(base, settings));
    this.probers = this.wires.map((wire) => new Prober(wire, this));
    this.route = new Route(this.addresses);
    this.dispatcher = new Dispatcher(connections, sendGroup.bind(undefined, this));
    this.#headers = { 'user-agent': USER_AGENT, ...authorization(settings) };
  }

  /** It is drawn at the first call: some runtimes have no random numbers while a module loads. */
  get id(): string {
    this.knownId ??= randomId();
    return this.knownId;
  }

  /** Sends a request once. */
  send(address: number, message: Message, timer: Timer, attempt?: AttemptHeaders): Exchange {
    const headers = Object.assign({}, this.#headers, message.headers);
    if (attempt) {
      headers['kv-call'] = `${this.id}-${attempt.number}`;
      headers['kv-timeout'] = String(Math.floor(Math.min(attempt.timeLeftMs, Number.MAX_SAFE_INTEGER)));
      if (attempt.maxWaitMs !== undefined) headers['kv-max-wait'] = String(attempt.maxWaitMs);
    }
    // Spreading the message would be much slower.
    const { method, target, body, isAlone } = message;
    return new Exchange(this.wires[address], { method, target, body, headers, isAlone }, timer);
  }
}

function wireOf(base: string, settings: Settings): Wire {
  if (settings.fetch) return fetchWire(base, settings.fetch);
  const direct = nodeWire(base);
  const fetching = fetchWire(base, fetch);
  if (!direct || hasOwnFetch()) return fetching;
  return {
    base,
    send: (message, listener) => (hasOwnDispatcher() ? fetching : direct).send(message, listener),
    closeIdle: () => direct.closeIdle?.(),
  };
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
  const credentials = encodeText(`${user ?? 'default'}:${password ?? ''}`);
  return { authorization: `Basic ${credentials.toBase64()}` };
}
