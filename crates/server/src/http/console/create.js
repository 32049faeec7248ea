// The dialog that creates a key of any type. It never replaces a key that exists.

import { keyPath, Refused } from './api.js';
import { EMPTY } from './bytes.js';
import { ttlInput } from './expiry.js';
import { bytesInput, formDialog, labelled } from './forms.js';
import { elementInputs } from './inputs.js';
import { keyInput } from './keyinput.js';
import { make } from './page.js';
import { callOn, TYPES } from './types.js';

const EXISTS = 'The key already exists.';
const CREATE = `if redis.call('EXISTS', KEYS[1]) == 1 then return 'exists' end
redis.call(ARGV[2], KEYS[1], unpack(ARGV, 3))
if ARGV[1] ~= '' then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end`;

/**
 * Resolves to the new key, or to null if the user cancels.
 * @param {string} ns
 * @param {Uint8Array} prefix The start of the key's name.
 * @param {import('./permissions.js').Permissions} may
 */
export async function createKey(ns, prefix, may) {
  const hasScripts = may.canRun('EXISTS') && await may.canRunScripts(ns);
  const offered = [...TYPES].filter(([, type]) => hasScripts && may.canRun(type.addCommand));
  /** @type {HTMLSelectElement} */
  const kind = make('select', {}, make('option', {}, 'string'), may.canRun('FIRN.SETJSON') && make('option', { value: 'json' }, 'JSON'),
    offered.map(([value, { title }]) => make('option', { value }, title)));
  const name = keyInput('Key', prefix);
  const value = bytesInput('Value', EMPTY, 5);
  const ttl = ttlInput('never');
  // Each type keeps what was typed for it.
  const elements = new Map([...TYPES.keys()].map((type) => [type, elementInputs(type)]));
  /** @type {HTMLElement} */
  const content = make('div', {}, value.node);
  kind.onchange = () => content.replaceChildren((elements.get(kind.value) ?? value).node);
  const isCreated = await formDialog('New key', [name.node, labelled('Type', kind), content, ttl.node], 'Create', async (send) => {
    const [key, ms, type] = [name.read().bytes, ttl.read(), TYPES.get(kind.value)];
    const element = elements.get(kind.value);
    if (type && element) {
      if (await callOn(ns, key, send)('EVAL', CREATE, ms ?? '', ...type.add(element.read())) === 'exists') throw new Error(EXISTS);
      return;
    }
    const request = { method: 'PUT', body: value.read(), headers: { 'If-None-Match': '*' } };
    await send(`${keyPath(ns, key)}${kind.value === 'json' ? '&type=json' : ''}` + (ms ? `&ttl=${ms}ms` : ''), request).catch((error) => {
      throw error instanceof Refused && error.status === 412 ? new Error(EXISTS) : error;
    });
  });
  return isCreated ? name.read().bytes : null;
}
