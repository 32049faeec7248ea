/**
 * Makes each call a span, by OpenTelemetry's conventions for databases.
 *
 * The package does not import OpenTelemetry. Its API registers the program's provider in a global, so that several
 * copies of the API share it. Each call looks there, and without a provider does nothing else.
 *
 * A span never has a key or a value. The messages of errors contain keys, so only their codes are recorded.
 */

import { FirnError } from './errors.js';
import { nameOf } from './namespace.js';
import type { Session } from './session.js';
import { NAME, VERSION } from './version.js';

const API = Symbol.for('opentelemetry.js.api.1');
const ACTIVE_SPAN = Symbol.for('OpenTelemetry Context Key SPAN');
const SUPPRESS_TRACING = Symbol.for('OpenTelemetry SDK Context Key SUPPRESS_TRACING');
const KIND_CLIENT = 2;
const STATUS_ERROR = 2;
const SMALLEST_BATCH = 2;
const HTTP_PORT = 80;
const HTTPS_PORT = 443;

type Attributes = Record<string, string | number>;

interface Span {
  setAttributes(attributes: Attributes): void;
  setStatus(status: { code: number }): void;
  end(): void;
}

interface Tracer {
  startSpan(name: string, options: { kind: number; attributes: Attributes }): Span;
}

interface Provider {
  getTracer(name: string, version: string): Tracer;
}

interface Context {
  setValue(key: symbol, value: unknown): Context;
}

interface Runtime {
  [API]?: {
    trace?: Provider;
    context?: { active(): Context; with<T>(context: Context, run: () => T): T };
  };
}

/** What a span says of its call. `path` is that of the namespace. */
export interface Operation {
  name: string;
  session: Session;
  path: string;
  /** The number of keys or operations. */
  size?: number;
}

/** Runs a call, as a span if the program has a provider. */
export function traced<T>(operation: Operation, run: () => Promise<T>): Promise<T> {
  const provider = (globalThis as Runtime)[API]?.trace;
  return provider ? runInSpan(new CallSpan(provider, operation), run) : run();
}

/** The span lasts from the request for the first item until the loop ends. The loop's body is not its child. */
export function tracedIteration<T>(operation: Operation, items: AsyncGenerator<T, void>): AsyncGenerator<T, void> {
  const provider = (globalThis as Runtime)[API]?.trace;
  return provider ? iterateInSpan(provider, operation, items) : items;
}

/** For requests. An instrumentation of HTTP would record their URLs, which have keys, and take a miss for a failure. */
export function untraced<T>(run: () => T): T {
  return withContextValue(SUPPRESS_TRACING, true, run);
}

function withContextValue<T>(key: symbol, value: unknown, run: () => T): T {
  const manager = (globalThis as Runtime)[API]?.context;
  return manager ? manager.with(manager.active().setValue(key, value), run) : run();
}

async function runInSpan<T>(span: CallSpan, run: () => Promise<T>): Promise<T> {
  try {
    return await span.cover(run);
  } finally {
    span.end();
  }
}

async function* iterateInSpan<T>(provider: Provider, operation: Operation, items: AsyncGenerator<T, void>) {
  const span = new CallSpan(provider, operation);
  try {
    for (;;) {
      const item = await span.cover(() => items.next());
      if (item.done) return;
      yield item.value;
    }
  } finally {
    await runInSpan(span, () => items.return());
  }
}

class CallSpan {
  private readonly span: Span;
  private readonly session: Session;
  private readonly firstAddress: number;

  constructor(provider: Provider, { name, session, path, size = 1 }: Operation) {
    const namespace = nameOf(path);
    const attributes = currentServer(session);
    attributes['db.system.name'] = 'firndb';
    attributes['db.operation.name'] = name;
    attributes['db.namespace'] = namespace;
    if (size >= SMALLEST_BATCH) attributes['db.operation.batch.size'] = size;
    this.span = provider.getTracer(NAME, VERSION).startSpan(`${name} ${namespace}`, { kind: KIND_CLIENT, attributes });
    this.session = session;
    this.firstAddress = session.route.current;
  }

  /** Runs a function with this span as the active one, and records its error. */
  async cover<T>(run: () => Promise<T>): Promise<T> {
    try {
      return await withContextValue(ACTIVE_SPAN, this.span, run);
    } catch (error) {
      this.span.setAttributes(errorAttributes(error));
      this.span.setStatus({ code: STATUS_ERROR });
      throw error;
    }
  }

  end(): void {
    if (this.session.route.current !== this.firstAddress) this.span.setAttributes(currentServer(this.session));
    this.span.end();
  }
}

function currentServer({ addresses, route }: Session): Attributes {
  const { protocol, hostname, port } = new URL(addresses[route.current]);
  const defaultPort = protocol === 'https:' ? HTTPS_PORT : HTTP_PORT;
  // A URL has brackets around an IPv6 address.
  return { 'server.address': hostname.replace(/^\[|\]$/g, ''), 'server.port': port ? Number(port) : defaultPort };
}

function errorAttributes(error: unknown): Attributes {
  if (!(error instanceof FirnError)) return { 'error.type': error instanceof Error ? error.name : '_OTHER' };
  if (!error.problem) return { 'error.type': error.code };
  return { 'error.type': error.code, 'db.response.status_code': error.problem.code };
}
