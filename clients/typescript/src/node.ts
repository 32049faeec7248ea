/**
 * HTTP with `node:http`, which takes a fraction of the CPU time of `fetch`. Neither the module nor its types are
 * imported, so that the package can be bundled for other runtimes. A stack of sockets takes the place of `http.Agent`,
 * whose bookkeeping is a large part of the cost of a get.
 */

import type { Failure, Listener, Message, Transfer, Wire } from './wire.js';

/** A firewall may have forgotten an older connection. */
const LONGEST_IDLE_MS = 30_000;
const PIECE_BYTES = 64 * 1024;
const HTTP_PORT = 80;
const HTTPS_PORT = 443;
const DISPATCHER = Symbol.for('undici.globalDispatcher.1');
const NEWER_DISPATCHER = Symbol.for('undici.globalDispatcher.2');

interface Stream<Events> {
  on<Name extends keyof Events>(name: Name, listener: (value: Events[Name]) => void): void;
  destroy(): void;
}

interface Socket extends Stream<Record<'free' | 'error', unknown>> {
  writable: boolean;
  once(name: 'connect' | 'secureConnect', listener: () => void): void;
  setNoDelay(): void;
  ref(): void;
  unref(): void;
}

interface Incoming extends Stream<{ data: Uint8Array; end: undefined; error: Failure }> {
  statusCode: number;
  headers: Record<string, string | undefined>;
  pause(): void;
  resume(): void;
}

interface Outgoing extends Stream<{ response: Incoming; error: Failure }> {
  writableEnded: boolean;
  onSocket(socket: Socket): void;
  write(piece: Uint8Array, done: (error?: Error) => void): void;
  end(body?: string | Uint8Array): void;
}

interface Modules {
  buffer: { Buffer: { byteLength(body: string | Uint8Array): number } };
  http: { request(options: object): Outgoing };
  net: { connect(options: object): Socket; isIP(host: string): number };
  timers: { setTimeout(work: () => void, ms: number): { unref(): unknown } };
  tls: { connect(options: object): Socket };
}

type Load = <Name extends keyof Modules>(name: Name) => Modules[Name];

interface Runtime {
  [DISPATCHER]?: Record<symbol, { connect?: unknown } | undefined>;
  [NEWER_DISPATCHER]?: Runtime[typeof DISPATCHER];
  process?: { getBuiltinModule?: Load };
  navigator?: { userAgent?: string };
}

/** Clients have no `close`, so they share their idle connections. Those do not keep the process running. */
const wires = new Map<string, Wire>();

/** Returns nothing before Node.js 20.16, and in runtimes that only imitate the module. */
export function nodeWire(base: string): Wire | undefined {
  const { process, navigator } = globalThis as Runtime;
  const isNode = navigator?.userAgent?.startsWith('Node.js') ?? true;
  if (isNode && process?.getBuiltinModule && !wires.has(base)) {
    wires.set(base, new NodeWire(base, process.getBuiltinModule));
  }
  return wires.get(base);
}

/**
 * Whether the global `fetch` is not that of Node.js, as with tracing or mocks. Only its source can tell, since it may
 * have been replaced before this module was loaded.
 */
export function hasOwnFetch(): boolean {
  return !Function.prototype.toString.call(fetch).includes('internal/deps/undici');
}

/** Whether the program or its environment has given `fetch` a proxy, certificates or a mock, which must then apply. */
export function hasOwnDispatcher(): boolean {
  const runtime = globalThis as Runtime;
  const dispatcher = runtime[NEWER_DISPATCHER] ?? runtime[DISPATCHER];
  if (!dispatcher) return false;
  if (dispatcher.constructor.name !== 'Agent') return true;
  // Any use of `fetch` installs an `Agent`, but one without these options.
  const options = Object.getOwnPropertySymbols(dispatcher).find(({ description }) => description === 'options');
  return options !== undefined && dispatcher[options]?.connect !== undefined;
}

class NodeWire implements Wire {
  private readonly url: URL;
  private readonly http: Modules['http'];
  private readonly buffer: Modules['buffer'];
  private sweeper: unknown;
  // The newest is last. Sockets lead to the headers of requests, so they are hidden from `console.log`.
  readonly #idle: { socket: Socket; since: number }[] = [];

  constructor(
    readonly base: string,
    private readonly load: Load,
  ) {
    this.url = new URL(base);
    this.http = load('http');
    this.buffer = load('buffer');
  }

  send({ method, target, body, headers = {}, isAlone }: Message, listener: Listener): Transfer {
    const list = ['host', this.url.host, 'connection', isAlone ? 'close' : 'keep-alive'];
    for (const name of Object.keys(headers)) list.push(name, headers[name]);
    if (method !== 'GET') list.push('content-length', String(this.buffer.Buffer.byteLength(body ?? '')));
    const addRequest = (outgoing: Outgoing) => {
      const idle = isAlone ? undefined : this.takeIdle();
      listener.mayHaveSent = idle !== undefined;
      outgoing.onSocket(idle ?? this.connect(listener));
    };
    const request = this.http.request({ method, path: target, headers: list, agent: { keepAlive: true, addRequest } });
    const fail = (failure: Failure) => listener.onFailure(failure);
    let incoming: Incoming | undefined;
    request.on('error', fail);
    request.on('response', (response) => {
      incoming = response;
      listener.onHead(response.statusCode, (name) => response.headers[name]);
      response.on('error', fail);
      response.on('data', (piece) => {
        if (!listener.onPiece(piece)) response.pause();
      });
      response.on('end', () => {
        listener.onEnd();
        // The server has refused the request without reading all of it.
        if (!request.writableEnded) request.destroy();
      });
    });
    if (body === undefined || body.length <= PIECE_BYTES) {
      request.end(body);
    } else {
      upload(request, typeof body === 'string' ? new TextEncoder().encode(body) : body, listener);
    }
    return { resume: () => incoming?.resume(), abort: () => request.destroy() };
  }

  closeIdle(): void {
    for (const { socket } of this.#idle.splice(0)) socket.destroy();
  }

  private connect(listener: Listener): Socket {
    const net = this.load('net');
    const isSecure = this.url.protocol === 'https:';
    const host = this.url.hostname.replace(/^\[|\]$/g, '');
    const port = this.url.port || (isSecure ? HTTPS_PORT : HTTP_PORT);
    const servername = net.isIP(host) ? undefined : host;
    const socket = (isSecure ? this.load('tls') : net).connect({ host, port, servername });
    socket.setNoDelay();
    socket.once(isSecure ? 'secureConnect' : 'connect', () => {
      listener.mayHaveSent = true;
      listener.onSent();
    });
    this.reuse(socket);
    return socket;
  }

  private reuse(socket: Socket): void {
    // A request reports the errors of its socket, and those of an idle one concern nobody.
    socket.on('error', () => undefined);
    socket.on('free', () => {
      socket.unref();
      this.#idle.push({ socket, since: performance.now() });
      if (!this.sweeper) this.sweep();
    });
  }

  private takeIdle(): Socket | undefined {
    for (let idle = this.#idle.pop(); idle; idle = this.#idle.pop()) {
      if (idle.socket.writable) {
        idle.socket.ref();
        return idle.socket;
      }
    }
    return undefined;
  }

  private sweep(): void {
    const oldest = performance.now() - LONGEST_IDLE_MS;
    while (this.#idle.length > 0 && this.#idle[0].since <= oldest) this.#idle.shift()?.socket.destroy();
    this.sweeper = undefined;
    if (this.#idle.length === 0) return;
    this.sweeper = this.load('timers').setTimeout(() => this.sweep(), this.#idle[0].since - oldest).unref();
  }
}

/** Sends in pieces, so that a slow upload is not taken for silence. */
function upload(request: Outgoing, rest: Uint8Array, listener: Listener): void {
  if (rest.length <= PIECE_BYTES) {
    request.end(rest);
    return;
  }
  request.write(rest.subarray(0, PIECE_BYTES), (error) => {
    if (error) return;
    listener.onSent();
    upload(request, rest.subarray(PIECE_BYTES), listener);
  });
}
