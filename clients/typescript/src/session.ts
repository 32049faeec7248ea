/** The settings of a client, and what its calls share. */

import { Exchange, type Timer } from './exchange.js';
import { hasOwnDispatcher, hasOwnFetch, nodeWire } from './node.js';
import { Budget, Route } from './retry.js';
import { Prober } from './silence.js';
import { Slots } from './slots.js';
import { Turns } from './turns.js';
import { checkNames, toBase64 } from './values.js';
import { fetchWire, type Message, type Wire } from './wire.js';

const DEFAULT_TIMEOUT_MS = 30_000;
const DEFAULT_CONNECTIONS = 60;
const RENEWAL_SLOTS = 2;
const ID_DIGITS = 16;

export interface Settings {
  /** For each call with its retries. Default: 30 seconds, and up to 5 minutes in a queue that moves. */
  timeoutMs?: number;
  /** The number of calls that run at once. Further ones wait. Default: 60. */
  connections?: number;
  user?: string;
  password?: string;
  token?: string;
  /** Sends all requests, for example with a client certificate. Default: `node:http`, or else the global `fetch`. */
  fetch?: typeof fetch;
}

export class Session {
  readonly addresses: string[];
  readonly timeoutMs: number;
  /** A timeout that the caller has chosen includes all waiting. */
  readonly isPatient: boolean;
  readonly wires: Wire[];
  readonly probers: Prober[];
  readonly route: Route;
  readonly slots: Slots;
  readonly renewalSlots = new Slots(RENEWAL_SLOTS);
  readonly budget = new Budget();
  readonly turns = new Turns();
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
    this.route = new Route(this.addresses.length);
    this.slots = new Slots(connections);
    this.#headers = authorization(settings);
  }

  /** It is drawn at the first call: some runtimes have no random numbers while a module loads. */
  get id(): string {
    this.knownId ??= randomId();
    return this.knownId;
  }

  /** Sends a request once. */
  send(address: number, message: Message, timer: Timer, attempt?: number, timeLeftMs?: number): Exchange {
    const headers = Object.assign({}, this.#headers, message.headers);
    if (attempt) headers['kv-call'] = `${this.id}-${attempt}`;
    if (timeLeftMs !== undefined) {
      headers['kv-timeout'] = String(Math.floor(Math.min(Math.max(0, timeLeftMs), Number.MAX_SAFE_INTEGER)));
    }
    // Spreading the message would be much slower.
    const { method, target, body, isAlone } = message;
    return new Exchange(this.wires[address], { method, target, body, headers, isAlone }, timer);
  }
}

export function randomId(): string {
  return crypto.getRandomValues(new BigUint64Array(1))[0].toString(16).padStart(ID_DIGITS, '0');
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
  return { authorization: `Basic ${toBase64(`${user ?? 'default'}:${password ?? ''}`)}` };
}
