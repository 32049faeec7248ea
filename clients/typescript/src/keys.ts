/**
 * Reads and puts keys.
 *
 * One key's value travels as the body, and the key in base64url, since `fetch` and proxies rewrite paths such as `..`.
 * `path` is that of the namespace.
 */

import { Batch, checkCondition, duration, type PutOptions } from './batch.js';
import { ConditionFailed, FirnError, hasCode, OutcomeUnknown } from './errors.js';
import type { Exchange } from './exchange.js';
import { post, type Request, type Transport } from './transport.js';
import { Entry, type EntryBody, entryOf, fromBinary, Json, type Key, toBinary, toBytes, type Value } from './values.js';

/** Proxies refuse long URLs. */
const LONGEST_KEY_IN_PATH = 1024;
const LARGE_VALUE_BYTES = 4096;
const MOST_BYTES_PER_CHARACTER = 3;
/** In a batch or a `multiGet`, these errors name their operation. */
const ERRORS_OF_A_KEY = ['key_too_large', 'permission_denied', 'wrong_type'];
const ERRORS_OF_A_PUT = ['condition_failed', 'invalid_argument', 'namespace_not_found', 'value_too_large'];
const ETAG = /^(?:W\/)?"(\d+)"$/;

export interface Source {
  /** A snapshot of the namespace. */
  at?: string;
  isUrgent?: boolean;
}

export async function get(transport: Transport, path: string, key: Key, source: Source = {}) {
  const binary = toBinary(key);
  let target = targetOf(path, binary);
  if (target) {
    if (source.at) target += `&at=${encodeURIComponent(source.at)}`;
    try {
      const reply = await transport.read<Exchange>({ method: 'GET', target, isRaw: true, isUrgent: source.isUrgent });
      const entry = entryIn(reply, binary);
      if (entry) return entry;
    } catch (error) {
      if (hasCode(error, ['not_found'])) return undefined;
      addIndex(error, ERRORS_OF_A_KEY);
      throw error;
    }
  }
  return (await multiGet(transport, path, [fromBinary(binary)], source))[0];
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

export async function multiGet(transport: Transport, path: string, keys: readonly Key[], source: Source = {}) {
  const target = source.at ? `${path}/mget?at=${encodeURIComponent(source.at)}` : `${path}/mget`;
  const request = post(target, { keys: keys.map((key) => ({ b64: btoa(toBinary(key)) })) }, source.isUrgent);
  return (await transport.read<{ entries: (EntryBody | null)[] }>(request)).entries.map(entryOf);
}

export async function put(
  transport: Transport,
  path: string,
  key: Key,
  value: Value,
  options: PutOptions,
  idempotencyKey?: string,
): Promise<number> {
  const request = largePut(path, key, value, options);
  if (!request) {
    const { versions } = await new Batch().put(key, value, options).send(transport, path, { idempotencyKey });
    return versions[0] ?? 0;
  }
  try {
    const version = (await transport.write<Exchange>(request, idempotencyKey)).header('kv-version');
    if (version) return Number(version);
  } catch (error) {
    addIndex(error, [...ERRORS_OF_A_KEY, ...ERRORS_OF_A_PUT]);
    throw error instanceof ConditionFailed ? error.about(toBytes(key)) : error;
  }
  throw new OutcomeUnknown('outcome_unknown', 'the response has no KV-Version: check the address and any proxy');
}

/** Returns nothing for a put that is left to a batch. */
function largePut(path: string, key: Key, value: Value, { ttlMs, ...condition }: PutOptions): Request | undefined {
  const content = value instanceof Json ? value.text : value;
  if (content?.length * MOST_BYTES_PER_CHARACTER < LARGE_VALUE_BYTES) return undefined;
  const body = toBytes(content);
  let target = targetOf(path, toBinary(key));
  if (!target || body.length < LARGE_VALUE_BYTES || Object.keys(condition).length > 1) return undefined;
  checkCondition(condition);
  const { ifAbsent, ifExists, ifVersion } = condition;
  const headers: Record<string, string> = { 'content-type': 'application/octet-stream' };
  if (ifAbsent) headers['if-none-match'] = '*';
  if (ifExists) headers['if-match'] = '*';
  if (ifVersion !== undefined) {
    if (!Number.isSafeInteger(ifVersion) || ifVersion < 1) return undefined;
    headers['if-match'] = `"${ifVersion}"`;
  }
  if (value instanceof Json) target += '&type=json';
  if (ttlMs !== undefined) target += `&ttl=${duration(ttlMs)}`;
  // The caller may reuse its buffer.
  return { method: 'PUT', target, headers, body: body === value ? new Uint8Array(body) : body, isRaw: true };
}

function addIndex(error: unknown, codes: string[]): void {
  if (error instanceof FirnError && error.problem && codes.includes(error.code)) error.problem.index ??= 0;
}

function targetOf(path: string, binaryKey: string): string | undefined {
  if (binaryKey.length === 0 || binaryKey.length > LONGEST_KEY_IN_PATH) return undefined;
  const encoded = btoa(binaryKey).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  return `${path}/keys/${encoded}?key_enc=base64url`;
}
