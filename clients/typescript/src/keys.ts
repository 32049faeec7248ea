/**
 * Reads and writes single keys.
 *
 * Each call has two forms: an operation of a group, and a request of its own. In the latter, the value of a get or of a
 * large put travels as the body, and the key in base64url, since `fetch` and proxies rewrite paths such as `..`.
 * `path` is that of the namespace.
 */

import type { BatchReply } from './batch.js';
import type { Request, Work } from './call.js';
import { type Consistency, withConsistency } from './consistency.js';
import { ConditionFailed, FirnError, hasCode, OutcomeUnknown } from './errors.js';
import { Exchange } from './exchange.js';
import { namespaceOf } from './namespace.js';
import { checkCondition, duration, keyTextOf, type Op, putOp, type PutOptions, valueTextOf } from './op.js';
import { post, type Transport } from './transport.js';
import { Entry, entryOf, fromBinary, Json, keyBytes, readMember, toBinary, valueBytes } from './values.js';
import type { EntryBody, KeyLike, Value } from './values.js';
import type { Line } from './waiter.js';

/** Proxies refuse long URLs. */
const LONGEST_KEY_IN_PATH = 1024;
const LARGE_VALUE_BYTES = 4096;
/** The length of the largest other value in base64. */
const LONGEST_GROUPED_VALUE = (LARGE_VALUE_BYTES * 4) / 3;
const MOST_BYTES_PER_CHARACTER = 3;
/** In a batch or a `multiGet`, these errors name their operation. */
const ERRORS_OF_A_KEY = ['key_too_large', 'permission_denied', 'wrong_type'];
const ERRORS_OF_A_PUT = ['condition_failed', 'invalid_argument', 'namespace_not_found', 'value_too_large'];
const ETAG = /^(?:W\/)?"(\d+)"$/;

export interface Source {
  /** A snapshot of the namespace. */
  at?: string;
  consistency?: Consistency;
  isUrgent?: boolean;
}

export async function get(transport: Transport, path: string, key: KeyLike, source: Source = {}) {
  const binary = toBinary(key);
  if (fitsInPath(binary)) {
    const { dispatcher } = transport.session;
    try {
      const reply = await transport.call<Exchange | Line>({
        request: () => getRequest(path, binary, source),
        op: source.at ? undefined : getOp(key, binary),
        namespace: namespaceOf(path),
        consistency: source.consistency,
        isUrgent: source.isUrgent,
      });
      const isAlone = reply instanceof Exchange;
      const entry = isAlone ? entryIn(reply, binary) : reply.entry && new Entry(reply.entry, fromBinary(binary));
      dispatcher.recordValue(entry?.value.length ?? 0);
      if (entry || !isAlone) return entry;
    } catch (error) {
      addIndex(error, ERRORS_OF_A_KEY);
      if (!hasCode(error, ['not_found'])) throw error;
      dispatcher.recordValue(0);
      return undefined;
    }
  }
  return (await multiGet(transport, path, [fromBinary(binary)], source))[0];
}

function getRequest(path: string, binaryKey: string, { at, consistency }: Source): Request {
  const target = withConsistency(targetOf(path, binaryKey), consistency);
  return { method: 'GET', target: at ? `${target}&at=${encodeURIComponent(at)}` : target, isRaw: true };
}

function getOp(key: KeyLike, binaryKey: string): Op {
  return typeof key === 'string' ? { op: 'get', key } : { op: 'get', key_b64: btoa(binaryKey) };
}

/** Returns nothing if a proxy has replaced the tag, or dropped the length that shows the value to be whole. */
function entryIn(reply: Exchange, binaryKey: string): Entry | undefined {
  const tag = ETAG.exec(reply.header('etag') ?? '');
  if (!tag || !(reply.header('content-length') ?? reply.header('transfer-encoding'))) return undefined;
  const expiresAt = reply.header('kv-expires-at');
  const body = {
    version: Number(tag[1]),
    type: reply.header('content-type')?.startsWith('application/json') ? 'json' : 'string',
    expires_at_ms: expiresAt === undefined ? undefined : Number(`${expiresAt}e3`),
  };
  return new Entry(body, fromBinary(binaryKey), reply.bytes());
}

export async function multiGet(transport: Transport, path: string, keys: readonly KeyLike[], source: Source = {}) {
  const target = source.at ? `${path}/mget?at=${encodeURIComponent(source.at)}` : `${path}/mget`;
  const body = { keys: keys.map((key) => ({ b64: btoa(toBinary(key)) })) };
  const request = post(withConsistency(target, source.consistency), body, source.isUrgent);
  return (await transport.read<{ entries: (EntryBody | null)[] }>(request)).entries.map(entryOf);
}

export function put(
  transport: Transport,
  path: string,
  key: KeyLike,
  value: Value,
  options: PutOptions,
  ownKey?: string,
): Promise<number> {
  const request = largePut(path, key, value, options);
  if (request) return sendLargePut(transport, request, key, ownKey);
  return writeKey(transport, path, putOp(key, value, options), ownKey);
}

/** Sends a put or a delete, in a group or as a batch of one operation. Returns its version. */
export async function writeKey(transport: Transport, path: string, op: Op, ownKey?: string): Promise<number> {
  const reply = await sendOp(transport, path, op, { ownKey });
  return ('index' in reply ? reply.version : reply.versions[0]) ?? 0;
}

/** Sends an increment in the same way. Returns the new value, as decimal digits. */
export async function increment(transport: Transport, path: string, op: Op, ownKey?: string): Promise<string> {
  const reply = await sendOp(transport, path, op, { ownKey });
  const entry = entryOf('index' in reply ? reply.entry : reply.results?.[0]);
  if (entry) return entry.text();
  throw new OutcomeUnknown('outcome_unknown', 'the response has no value: check the address and any proxy');
}

export async function sendOp(transport: Transport, path: string, op: Op, how: Partial<Work>) {
  try {
    return await transport.call<BatchReply | Line>({
      request: () => post(`${path}/batch`, { ops: [op] }),
      op: isGroupable(op) ? op : undefined,
      namespace: namespaceOf(path),
      isWrite: true,
      ...how,
    });
  } catch (error) {
    throw error instanceof ConditionFailed ? error.about(readMember(op.key, op.key_b64)) : error;
  }
}

/** A large operation would delay the others. One that the server cannot parse would fail their request. */
function isGroupable(op: Op): boolean {
  const key = keyTextOf(op);
  const value = valueTextOf(op);
  if (key.length > LONGEST_KEY_IN_PATH || value.length > LONGEST_GROUPED_VALUE) return false;
  const version = op.if_version ?? 0;
  return Number.isSafeInteger(version) && version >= 0 && key.isWellFormed() && value.isWellFormed();
}

async function sendLargePut(transport: Transport, request: Request, key: KeyLike, ownKey?: string): Promise<number> {
  try {
    const reply = await transport.call<Exchange>({ request: () => request, isWrite: true, ownKey });
    const version = reply.header('kv-version');
    if (version) return Number(version);
  } catch (error) {
    addIndex(error, [...ERRORS_OF_A_KEY, ...ERRORS_OF_A_PUT]);
    throw error instanceof ConditionFailed ? error.about(keyBytes(key)) : error;
  }
  throw new OutcomeUnknown('outcome_unknown', 'the response has no KV-Version: check the address and any proxy');
}

/** Returns nothing for a put that is left to a batch. */
function largePut(path: string, key: KeyLike, value: Value, options: PutOptions): Request | undefined {
  const content = value instanceof Json ? value.text : value;
  if (content?.length * MOST_BYTES_PER_CHARACTER < LARGE_VALUE_BYTES) return undefined;
  const { ttlMs, ...condition } = options;
  const body = valueBytes(value);
  const binaryKey = toBinary(key);
  if (!fitsInPath(binaryKey) || body.length < LARGE_VALUE_BYTES || Object.keys(condition).length > 1) return undefined;
  checkCondition(condition);
  const { ifAbsent, ifExists, ifVersion } = condition;
  const headers: Record<string, string> = { 'content-type': 'application/octet-stream' };
  if (ifAbsent) headers['if-none-match'] = '*';
  if (ifExists) headers['if-match'] = '*';
  if (ifVersion !== undefined) {
    if (!Number.isSafeInteger(ifVersion) || ifVersion < 1) return undefined;
    headers['if-match'] = `"${ifVersion}"`;
  }
  let target = targetOf(path, binaryKey);
  if (value instanceof Json) target += '&type=json';
  if (ttlMs !== undefined) target += `&ttl=${duration(ttlMs)}`;
  // The caller may reuse its buffer.
  return { method: 'PUT', target, headers, body: body === value ? new Uint8Array(body) : body, isRaw: true };
}

function addIndex(error: unknown, codes: string[]): void {
  if (error instanceof FirnError && error.problem && codes.includes(error.code)) error.problem.index ??= 0;
}

function fitsInPath(binaryKey: string): boolean {
  return binaryKey.length > 0 && binaryKey.length <= LONGEST_KEY_IN_PATH;
}

function targetOf(path: string, binaryKey: string): string {
  const encoded = btoa(binaryKey).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  return `${path}/keys/${encoded}?key_enc=base64url`;
}
