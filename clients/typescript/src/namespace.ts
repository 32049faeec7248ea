/** A lone request names its namespace in its path, and an operation of a group in its member `ns`. */

const PREFIX = '/v1/ns/';
export const DEFAULT_PATH = `${PREFIX}default`;

export function pathOf(namespace: string): string {
  if (['', '.', '..'].includes(namespace)) throw new TypeError(`a URL cannot name the namespace "${namespace}"`);
  return PREFIX + encodeURIComponent(namespace);
}

export function nameOf(path: string): string {
  return decodeURIComponent(path.slice(PREFIX.length));
}

/** Returns nothing for the default namespace, which an operation need not name. */
export function namespaceOf(path: string): string | undefined {
  return path === DEFAULT_PATH ? undefined : nameOf(path);
}
