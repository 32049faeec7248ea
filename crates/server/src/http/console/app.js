// Which page is shown, who is signed in, and whether all is well.

import { ask, isSignedIn, loadStatus, signIn, signOut, user } from './api.js';
import { hasDrafts, mayDiscard } from './drafts.js';
import { button, make, note, problemsOf } from './page.js';
import * as data from './data.js';
import * as range from './browse.js';
import * as indexes from './indexes.js';
import * as health from './health.js';
import * as cluster from './cluster.js';
import * as shards from './shards.js';
import * as users from './users.js';
import { Permissions } from './permissions.js';

const PAGES = { data, range, indexes, health, cluster, shards, users };
const LOOK_INTERVAL_MS = 3000;
const main = document.getElementById('main');
let leave = () => {};

function showUser() {
  const out = button('Sign out', () => {
    if (!mayDiscard()) return;
    signOut();
    show();
  });
  document.getElementById('user').replaceChildren(...(isSignedIn() ? [user || 'token', ' ', out] : []));
}

function signInForm(why, done) {
  const name = make('input', { name: 'username', autocomplete: 'username', placeholder: 'name' });
  const secret = make('input', { type: 'password', name: 'password', autocomplete: 'current-password', placeholder: 'password or token' });
  return make('form', { class: 'card sign-in', onsubmit: (event) => {
    event.preventDefault();
    if (signIn(name.value.trim(), secret.value)) done();
    else askWho('The token contains invalid characters.');
  } },
  make('h1', {}, 'Sign in'),
  why && note(why, 'bad'),
  make('div', { class: 'bar' }, make('label', {}, 'Name', name)),
  make('div', { class: 'bar' }, make('label', {}, 'Password', secret)),
  make('p', { class: 'faint' }, 'To sign in with a token, leave the name empty.'),
  make('button', { class: 'main' }, 'Sign in'));
}

// The form replaces the page, or covers it if that would drop typed text.
function askWho(why) {
  main.querySelector('dialog.sign-in')?.remove();
  if (hasDrafts()) {
    const form = signInForm(why, () => {
      dialog.close();
      showUser();
      isStatusRefused = false;
      look();
    });
    const dialog = make('dialog', { class: 'sign-in', 'aria-label': 'Sign in', onclose: () => dialog.remove() }, form);
    main.append(dialog);
    dialog.showModal();
  } else {
    leave();
    document.getElementById('dialog').close();
    main.replaceChildren(signInForm(why, show));
  }
  main.querySelector('[name=username]').focus();
}

// Every request that the server refuses for its credentials ends here, whichever page has sent it.
function unauthenticated(error) {
  if (!isSignedIn() && main.querySelector('.sign-in')) return;
  const why = isSignedIn() ? error.message : '';
  signOut();
  showUser();
  askWho(why);
}

export function failed(error) {
  if (error.name === 'AbortError' || error.status === 401) return;
  forget();
  const failure = note(error.message, 'bad');
  failure.dataset.failed = error.status === 0 ? 'unreachable' : 'refused';
  main.prepend(failure);
}

const forget = (selector = '[data-failed]') => main.querySelectorAll(selector).forEach((failure) => failure.remove());

async function show() {
  leave();
  leave = () => {};
  const [, name = 'data', ...rest] = location.hash.split('?')[0].split('/');
  const page = PAGES[name] || data;
  for (const link of document.querySelectorAll('nav a')) {
    if (link.hash === `#/${name}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  showUser();
  isStatusRefused = false;
  look();
  const permissions = Permissions.load();
  permissions.then(({ isAdmin }) => document.querySelectorAll('[data-admin]').forEach((link) => (link.hidden = !isAdmin)), () => {});
  // Each visit has its own element, so that a slow page cannot draw over the next one.
  const view = make('div', {}, make('p', { class: 'faint' }, 'Loading…'));
  main.replaceChildren(view);
  try {
    const stop = (await page.show(view, rest, failed, permissions)) || (() => {});
    if (view.isConnected) leave = stop;
    else stop();
  } catch (error) {
    if (!view.isConnected) return;
    view.replaceChildren();
    failed(error);
  }
}

// Set when /v1/status needs credentials, so that it is not asked again before somebody signs in.
let isStatusRefused = false;
let latestLook = 0;

// The first thing that somebody on call wants to know, on every page.
async function look() {
  const thisLook = ++latestLook;
  // A server that hangs must not stay green.
  const signal = AbortSignal.timeout(LOOK_INTERVAL_MS - 500);
  const [ready, status] = await Promise.all([
    ask('/readyz', { signal }).then(() => 200, (error) => error.status),
    isStatusRefused ? null : loadStatus({ signal }).catch((error) => ({ error })),
  ]);
  if (thisLook !== latestLook) return;
  if (status?.error?.status === 401) isStatusRefused = true;
  const isKnown = status && !status.error;
  const problems = isKnown ? problemsOf(status) : [];
  const cluster = isKnown && status.cluster;
  const verdict = document.getElementById('verdict');
  const say = (text, kind) => {
    verdict.textContent = `● ${text}`;
    verdict.className = kind;
  };
  if (ready === 200 && verdict.classList.contains('bad')) forget('[data-failed=unreachable]');
  const isUnreachable = ready !== 200 && ready !== 503;
  if (isUnreachable) dispatchEvent(new Event('unreachable'));
  if (isUnreachable) say('unreachable', 'bad');
  else if (ready === 503 && problems[0]?.kind !== 'bad') say('not ready: see Health', 'bad');
  else if (problems.length) say(problems[0].label, problems[0].kind);
  else if (cluster) say(`healthy: tolerates ${cluster.failures_tolerated} ${cluster.failures_tolerated === 1 ? 'failure' : 'failures'}`, 'good');
  else say('ready', isKnown ? 'good' : 'faint');
  if (!isKnown) showBanner([]);
}

// A clone has the keys and the users of its original, so nothing else tells their tabs apart.
function showClone(isClone) {
  document.getElementById('clone').hidden = !isClone;
  document.title = isClone ? 'FirnDB (clone)' : 'FirnDB';
}

function showBanner(problems) {
  const banner = document.getElementById('banner');
  const lines = problems.map(({ text, kind }) => make('p', { class: `note ${kind}` }, text));
  // Screen readers announce every change.
  if (banner.textContent !== lines.map((line) => line.textContent).join('')) banner.replaceChildren(...lines);
}

addEventListener('unauthenticated', (event) => unauthenticated(event.detail));
addEventListener('status', (event) => showBanner(problemsOf(event.detail)));
addEventListener('status', (event) => showClone(event.detail.is_clone));
addEventListener('hashchange', (event) => {
  // A page that sends this event itself has already asked about drafts.
  if (!event.isTrusted) show();
  else if (!mayDiscard()) history.pushState(null, '', event.oldURL);
  else if (!data.followLink()) show();
});
addEventListener('beforeunload', (event) => {
  if (hasDrafts()) event.preventDefault();
});
// The fragment holds the page and the key, so this link must not replace it.
document.querySelector('.skip').addEventListener('click', (event) => {
  event.preventDefault();
  main.focus();
});
addEventListener('keydown', (event) => {
  const box = document.querySelector('[data-search]');
  if (event.key === '/' && box && !/INPUT|TEXTAREA|SELECT/.test(event.target.tagName)) {
    event.preventDefault();
    box.focus();
    box.select();
  }
});
setInterval(look, LOOK_INTERVAL_MS);
show();
