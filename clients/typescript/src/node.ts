/**
 * HTTP with `node:http`, which takes a fraction of the CPU time of `fetch`. Neither the module nor its types are
 * imported, so that the package can be bundled for other runtimes.
 *
 * Tracers and mocks wrap `request` and rewrite its options, and they understand only the usual forms. So the options
 * name the host and the port, the headers are an object, and the connections belong to a real `Agent`.
 */

import type { Failure, Listener, Message, Transfer, Wire } from './wire.js';

/** A firewall may have forgotten an older connection. */
const LONGEST_IDLE_MS = 30_000;
const OWN_POOL = 'firn';
const PIECE_BYTES = 64 * 1024;
const DISPATCHER = Symbol.for('undici.globalDispatcher.2');

interface Stream<Events> {
  on<Name extends keyof Events>(name: Name, listener: (value: Events[Name]) => void): void;
  destroy(): void;
}

interface Socket {
  connecting: boolean;
  destroyed: boolean;
  once(name: 'connect' | 'secureConnect', listener: () => void): void;
  destroy(): void;
}

interface Agent {
  freeSockets: Record<string, Socket[]>;
  maxFreeSockets: number;
  getName(options?: { host?: string; port?: number }): string;
}

interface Incoming extends Stream<{ data: Uint8Array; end: undefined; error: Failure }> {
  statusCode: number;
  headers: Record<string, string | undefined>;
  pause(): void;
  resume(): void;
}

interface Outgoing extends Stream<{ socket: Socket; response: Incoming; error: Failure }> {
  writableEnded: boolean;
  write(piece: Uint8Array, done: (error?: Error) => void): void;
  end(body?: string | Uint8Array): void;
}

interface Http {
  Agent: new (options?: object) => Agent;
  request(options: object): Outgoing;
}

interface Modules {
  buffer: { Buffer: { byteLength(body: string | Uint8Array): number } };
  diagnostics_channel: { channel(name: string): { publish(message: object): void } };
  http: Http;
  https: Http;
  util: { debuglog(section: string): (format: string, ...values: unknown[]) => void };
}

type Load = <Name extends keyof Modules>(name: Name) => Modules[Name];

interface Runtime {
  [DISPATCHER]?: Record<symbol, { connect?: unknown } | undefined>;
  process?: { getBuiltinModule?: Load };
  navigator?: { userAgent?: string };
}

/** Clients have no `close`, so they share their idle connections. Those do not keep the process running. */
const wires = new Map<string, Wire>();

/** Returns nothing in runtimes that lack the module. */
export function builtinModule<Name extends keyof Modules>(name: Name): Modules[Name] | undefined {
  return (globalThis as Runtime).process?.getBuiltinModule?.(name);
}

/** Returns nothing in other runtimes than Node.js, which at most imitate the module. */
export function nodeWire(base: string): Wire | undefined {
  const { process, navigator } = globalThis as Runtime;
  const isNode = navigator?.userAgent?.startsWith('Node.js');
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
  const dispatcher = (globalThis as Runtime)[DISPATCHER];
  if (!dispatcher) return false;
  if (dispatcher.constructor.name !== 'Agent') return true;
  // Any use of `fetch` installs an `Agent`, but one without these options.
  const options = Object.getOwnPropertySymbols(dispatcher).find(({ description }) => description === 'options');
  return options !== undefined && dispatcher[options]?.connect !== undefined;
}

class NodeWire implements Wire {
  private readonly isSecure: boolean;
  private readonly hostname: string;
  private readonly port: number | undefined;
  private readonly http: Http;
  private readonly buffer: Modules['buffer'];
  // Agents lead to the headers of requests, so they are hidden from `console.log`.
  readonly #pooling: Agent;
  readonly #singleUse: Agent;

  constructor(
    readonly base: string,
    load: Load,
  ) {
    const url = new URL(base);
    this.isSecure = url.protocol === 'https:';
    // A URL has brackets around an IPv6 address, and `request` takes none.
    this.hostname = url.hostname.replace(/^\[|\]$/g, '');
    this.port = url.port ? Number(url.port) : undefined;
    this.http = load(this.isSecure ? 'https' : 'http');
    this.buffer = load('buffer');
    this.#pooling = this.newPoolingAgent();
    this.#singleUse = new this.http.Agent();
  }

  send({ method, target, body, headers, isAlone }: Message, listener: Listener): Transfer {
    if (method !== 'GET') {
      headers = { ...headers, 'content-length': String(this.buffer.Buffer.byteLength(body ?? '')) };
    }
    const agent = isAlone ? this.#singleUse : this.#pooling;
    const { hostname, port } = this;
    const request = this.http.request({ hostname, port, method, path: target, headers, agent });
    const fail = (failure: Failure) => listener.onFailure(failure);
    let incoming: Incoming | undefined;
    request.on('error', fail);
    request.on('socket', (socket) => this.reportConnection(socket, listener));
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
    for (const socket of Object.values(this.#pooling.freeSockets).flat()) socket.destroy();
  }

  /**
   * For each request, an agent copies its options, works out a name for TLS, and builds the name of its pool three
   * times. Without TLS, both names can be constants. A request that a mock has sent elsewhere keeps a pool of its own.
   */
  private newPoolingAgent(): Agent {
    // The timeout closes only idle connections. The dispatchers of the clients limit their number.
    const options = { keepAlive: true, timeout: LONGEST_IDLE_MS };
    const agent = new this.http.Agent(this.isSecure ? options : { ...options, servername: '' });
    agent.maxFreeSockets = Infinity;
    if (this.isSecure) return agent;
    const buildName = agent.getName.bind(agent);
    agent.getName = (to) => (to?.host === this.hostname && to.port === this.port ? OWN_POOL : buildName(to));
    return agent;
  }

  /** A write that fails before it has a connection has certainly not been applied. */
  private reportConnection(socket: Socket, listener: Listener): void {
    // Without a route, connecting has already failed.
    if (socket.destroyed) return;
    if (!socket.connecting) {
      listener.mayHaveSent = true;
      return;
    }
    socket.once(this.isSecure ? 'secureConnect' : 'connect', () => {
      listener.mayHaveSent = true;
      listener.onSent();
    });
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
