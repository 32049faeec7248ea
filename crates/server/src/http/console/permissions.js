// What the signed-in user may do. The console uses it to decide what to offer; the server checks every request.

import { command, json, Refused } from './api.js';
import { compare, startsWith } from './bytes.js';

/** @typedef {{ right: string, namespace: string | null, prefix: number[] }} Grant */

export class Permissions {
  /** @param {{ admin: boolean, grants: Grant[], denied_commands: string[], users_in_file: boolean }} reply */
  constructor(reply) {
    this.isAdmin = reply.admin;
    this.areUsersInFile = reply.users_in_file;
    this.grants = reply.grants;
    this.denied = new Set(reply.denied_commands);
    /** @type {boolean | undefined} */
    this.areScriptsOn = undefined;
  }

  static async load() {
    return new Permissions(await json('/ui/permissions'));
  }

  /**
   * The prefixes of the permitted keys that start with `within`. They are sorted and do not overlap.
   * @param {'read' | 'write'} right
   * @param {string} ns
   * @param {Uint8Array} within
   */
  prefixes(right, ns, within) {
    const all = this.grants.filter((grant) => grant.right === right && (grant.namespace ?? ns) === ns)
      .map((grant) => Uint8Array.from(grant.prefix)).sort(compare);
    if (all.some((prefix) => startsWith(within, prefix))) return [within];
    const inside = all.filter((prefix) => startsWith(prefix, within));
    return inside.filter((prefix, at) => inside.findIndex((other) => startsWith(prefix, other)) === at);
  }

  /** @type {(ns: string, key: Uint8Array) => boolean} */
  canWrite = (ns, key) => this.prefixes('write', ns, key).includes(key);

  /** @type {(...names: string[]) => boolean} */
  canRun = (...names) => names.every((name) => !this.denied.has(name.toLowerCase()));

  /**
   * Whether the user may run scripts, and the server has not turned them off.
   * @param {string} ns
   */
  async canRunScripts(ns) {
    if (!this.canRun('EVAL')) return false;
    this.areScriptsOn ??= await command(ns, 'EVAL', 'return 1', 0).then(() => true, (error) => {
      if (error instanceof Refused && error.status === 403) return false;
      throw error;
    });
    return this.areScriptsOn;
  }
}
