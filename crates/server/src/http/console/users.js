// The page on which administrators manage users, their tokens, and roles.

import { ask, json, user as signedIn } from './api.js';
import { formDialog, labelled } from './forms.js';
import { grantsInput } from './grants.js';
import { button, make, note, table } from './page.js';

/**
 * @typedef {object} User
 * @property {string} name
 * @property {boolean} enabled
 * @property {boolean} nopass
 * @property {number} passwords
 * @property {string[]} tokens
 * @property {string[]} roles
 * @property {string[]} grants
 * @property {string[]} keys
 * @property {string[]} commands
 * @property {string[]} channels
 *
 * @typedef {Map<string, string[]>} Roles The permissions of each role.
 */

const NO_LISTS = { tokens: [], roles: [], grants: [], keys: [], commands: [], channels: [] };
const TOKEN_EXISTS = 'A token with this name already exists. If it was never shown, revoke it and create it again.';

/** @type {() => Promise<User[]>} */
const readUsers = async () => (await json('/v1/users')).users.map((/** @type {User} */ user) => ({ ...NO_LISTS, ...user }));

/** @type {() => Promise<Roles>} */
const readRoles = async () => new Map(Object.entries((await json('/v1/roles')).roles));

/** @type {(kind: 'users' | 'roles', name: string, body?: object) => Promise<Response>} Deletes if there is no body. */
function write(kind, name, body) {
  // Browsers take these for steps in the path.
  if (name === '.' || name === '..') throw new Error(`A browser cannot use the name "${name}". Use the firn command.`);
  const request = body ? { method: 'PUT', body: JSON.stringify(body), headers: { 'Content-Type': 'application/json' } } : { method: 'DELETE' };
  return ask(`/v1/${kind}/${encodeURIComponent(name)}`, request);
}

/** @type {(a: unknown, b: unknown) => boolean} */
const isSame = (a, b) => JSON.stringify(a) === JSON.stringify(b);

/** @type {(label: string, lines: string[], hint: string) => import('./forms.js').Input<string[]>} */
function linesInput(label, lines, hint) {
  /** @type {HTMLTextAreaElement} */
  const area = make('textarea', { rows: Math.max(2, lines.length + 1), spellcheck: 'false', autocapitalize: 'off', value: lines.join('\n') });
  return { node: labelled(label, area, hint), read: () => area.value.split('\n').map((line) => line.trim()).filter(Boolean) };
}

/** @type {(label: string, checked: boolean) => import('./forms.js').Input<boolean>} */
function checkbox(label, checked) {
  /** @type {HTMLInputElement} */
  const box = make('input', { type: 'checkbox', checked });
  return { node: make('label', {}, box, label), read: () => box.checked };
}

/** @type {() => HTMLInputElement} */
const nameInput = () => make('input', { required: true, autocomplete: 'off', autocapitalize: 'off' });

/** @type {(kind: string, isNew: boolean) => Error} */
const outdated = (kind, isNew) => new Error(isNew
  ? `A ${kind} with this name already exists.`
  : `The ${kind} has changed since this page was loaded. Nothing was saved. Cancel, and edit it again.`);

/** @type {(roles: Roles, old?: User) => Promise<boolean>} */
function editUser(roles, old) {
  const name = nameInput();
  /** @type {HTMLInputElement} */
  const password = make('input', { type: 'password', autocomplete: 'new-password' });
  const [enabled, nopass] = [checkbox('Enabled', old?.enabled ?? true), checkbox('Needs no password', old?.nopass ?? false)];
  const boxes = [...roles.keys()].map((role) => ({ role, ...checkbox(role, old?.roles.includes(role) ?? false) }));
  const hasRules = old && old.keys.length + old.commands.length > 0;
  const grants = grantsInput(old?.grants ?? [], hasRules ? 'A change also removes the ACL rules of this user.' : '');
  const channels = linesInput('Channels', old?.channels ?? [], 'One pub/sub channel pattern per line.');
  return formDialog(old ? `Edit user ${old.name}` : 'New user', [
    !old && labelled('Name', name),
    labelled('Password', password, old ? 'Leave empty to keep the password.' : 'Leave empty for a user with only tokens.'),
    make('div', { class: 'bar' }, enabled.node, nopass.node),
    boxes.length > 0 && make('fieldset', { class: 'bar' }, make('legend', {}, 'Roles'), boxes.map(({ node }) => node)),
    grants.node,
    channels.node,
  ], 'Save', async () => {
    if (nopass.read() && password.value) throw new Error('Either set a password or select "Needs no password".');
    const who = old?.name ?? name.value.trim();
    if (!isSame(old, (await readUsers()).find((user) => user.name === who))) throw outdated('user', !old);
    await write('users', who, {
      enabled: enabled.read(),
      nopass: nopass.read(),
      password: password.value || undefined,
      roles: boxes.filter(({ read }) => read()).map(({ role }) => role),
      // Sending permissions would remove the key patterns from ACL SETUSER.
      grants: isSame(grants.read(), old?.grants) ? undefined : grants.read(),
      channels: channels.read(),
    });
  });
}

/** @type {(old?: [string, string[]]) => Promise<boolean>} */
function editRole(old) {
  const name = nameInput();
  const grants = grantsInput(old?.[1] ?? []);
  return formDialog(old ? `Edit role ${old[0]}` : 'New role', [!old && labelled('Name', name), grants.node], 'Save', async () => {
    const role = old?.[0] ?? name.value.trim();
    if (!isSame(old?.[1], (await readRoles()).get(role))) throw outdated('role', !old);
    await write('roles', role, { grants: grants.read() });
  });
}

/** @param {string} name */
async function createToken(name) {
  const label = nameInput();
  let token = '';
  await formDialog(`New token for ${name}`, [labelled('Token name', label, 'For example, the application that uses it.')], 'Create', async () => {
    const user = (await readUsers()).find((other) => other.name === name);
    if (!user) throw outdated('user', false);
    // The server keeps only a token's hash, so an idempotency key could not bring back a lost reply.
    if (user.tokens.includes(label.value.trim())) throw new Error(TOKEN_EXISTS);
    ({ token } = await (await write('users', name, { new_token: label.value.trim() })).json());
  });
  if (!token) return;
  /** @type {HTMLTextAreaElement} */
  const shown = make('textarea', { readonly: true, rows: 2, value: token, onfocus: () => shown.select() });
  await formDialog(`New token for ${name}`, [labelled('Token', shown, 'Copy it now. It is not shown again.')], 'Done', async () => {}, 'main only');
}

/** @type {(title: string, effect: string, action: string, run: () => Promise<unknown>) => Promise<boolean>} */
const confirmed = (title, effect, action, run) => formDialog(title, [make('p', {}, effect)], action, run, 'danger');

/** @type {(texts: string[]) => HTMLElement | string} */
const lines = (texts) => (texts.length ? make('span', { class: 'fields' }, texts.map((text) => make('code', {}, text))) : '\u2013');

/**
 * @param {HTMLElement} main
 * @param {string[]} _path
 * @param {(error: unknown) => void} failed
 * @param {Promise<import('./permissions.js').Permissions>} permissions
 */
export async function show(main, _path, failed, permissions) {
  const may = await permissions;
  /** @type {HTMLElement} */
  const page = make('div', { class: 'users' });
  /** @type {(text: string, label: string, run: () => Promise<unknown>, kind?: string) => HTMLElement | false} */
  const action = (text, label, run, kind) => !may.areUsersInFile && button(text, async () => {
    await run();
    await load().catch(failed);
    [...page.querySelectorAll('button')].find((other) => other.ariaLabel === label)?.focus();
  }, { 'aria-label': label, class: kind });

  /** @type {(user: User, roles: Roles, isLast: boolean) => unknown[]} */
  const userRow = (user, roles, isLast) => {
    const { name } = user;
    const effects = ['Its passwords and tokens stop working, and its clients are disconnected.',
      name === signedIn && 'You are signed in as this user.',
      isLast && 'Without users, a server that listens only on loopback may allow anonymous access.'];
    const login = user.nopass ? 'needs no password' : user.passwords ? 'has a password' : 'has no password';
    const tokens = user.tokens.map((label) => make('span', { class: 'actions' }, make('code', {}, label),
      action('Revoke', `Revoke token ${label} of ${name}`, () => confirmed(`Revoke token ${label}?`,
        'Clients that use it are disconnected.', 'Revoke', () => write('users', name, { delete_token: label })), 'danger')));
    return [
      name,
      make('span', {}, user.enabled ? 'enabled' : make('span', { class: 'warn' }, 'disabled'), make('small', { class: 'faint' }, login)),
      lines(user.roles),
      lines([...user.grants, ...user.keys, ...(user.commands.length ? [user.commands.join(' ')] : []), ...user.channels.map((channel) => `&${channel}`)]),
      tokens.length ? make('span', { class: 'fields' }, tokens) : '\u2013',
      make('span', { class: 'actions' },
        action('Edit', `Edit user ${name}`, () => editUser(roles, user)),
        action('New token', `New token for ${name}`, () => createToken(name)),
        action('Delete', `Delete user ${name}`, () => confirmed(`Delete user ${name}?`,
          effects.filter(Boolean).join(' '), 'Delete', () => write('users', name)), 'danger')),
    ];
  };

  /** @type {(role: [string, string[]]) => unknown[]} */
  const roleRow = ([name, grants]) => [name, lines(grants), make('span', { class: 'actions' },
    action('Edit', `Edit role ${name}`, () => editRole([name, grants])),
    action('Delete', `Delete role ${name}`, () => confirmed(`Delete role ${name}?`,
      'Users who have it lose its permissions.', 'Delete', () => write('roles', name)), 'danger'))];

  const load = async () => {
    const [users, roles] = await Promise.all([readUsers(), readRoles()]);
    const columns = may.areUsersInFile ? -1 : Infinity;
    /** @type {(heads: string[], rows: unknown[][], empty: string) => HTMLElement} */
    const list = (heads, rows, empty) => table([...heads, '#Actions'].slice(0, columns), rows.map((row) => row.slice(0, columns)), empty, true);
    page.replaceChildren(
      make('div', { class: 'bar title' }, make('h1', {}, 'Users'), action('New user', 'New user', () => editUser(roles))),
      may.areUsersInFile ? note('Users and roles come from the users file. Edit that file and send SIGHUP to change them.') : '',
      list(['Name', 'State', 'Roles', 'Permissions', 'Tokens'], users.map((user) => userRow(user, roles, users.length === 1)),
        'No users. Once a user exists, every client must authenticate, so give the first one a password and the permissions read, write and admin.'),
      make('div', { class: 'bar title' }, make('h1', {}, 'Roles'), action('New role', 'New role', () => editRole())),
      list(['Name', 'Permissions'], [...roles].map(roleRow), 'No roles.'));
  };
  if (may.isAdmin) await load();
  else page.append(make('h1', {}, 'Users'), note('Managing users requires the permission admin.'));
  main.replaceChildren(page);
}
