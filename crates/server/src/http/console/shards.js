// The page of a sharded store: its shards, the balancer, the move jobs, and which shard owns which keys.

import { json, post } from './api.js';
import { LivePage } from './live.js';
import { button, count, make, question, restorePoint, size, span, table } from './page.js';
import { bound, NamespaceView, owner, spanOf } from './ranges.js';
import { redraw } from './redraw.js';

/**
 * @typedef {import('./ranges.js').Bounds} Bounds
 *
 * @typedef {{ used_bytes: number, free_bytes: number, capacity_bytes: number }} Disk
 * @typedef {{ sends: boolean, lag_ms: number, age_ms: number | null, late: boolean }} Backup
 * @typedef {{ restorable_until_ms: number | null, shard_behind: number | null, late: boolean }} RestorePoint
 * @typedef {{ state: string, summary: string, failures_tolerated: number, fullest_disk: Disk | null,
 *   backup: Backup | null, restore_point?: RestorePoint }} Health
 *
 * @typedef {object} Shard
 * @property {number} shard
 * @property {string} state
 * @property {{ node: number, address: string, http: string }[]} members
 * @property {string | null} error
 * @property {number | null} leader
 * @property {(Bounds & { approximate_bytes: number })[]} ranges
 * @property {number} approximate_keys
 * @property {number} bytes
 * @property {number} writes_per_second
 * @property {boolean} drained
 * @property {boolean} counted
 * @property {Health} [health]
 *
 * @typedef {Bounds & { id: number, from: number | null, to: number, reason: string, state: string, detail: string | null,
 *   moved_keys: number, moved_bytes: number }} Job
 * @typedef {{ enabled: boolean, state: string, detail: string }} Balancer
 * @typedef {{ shards: Shard[], jobs: Job[], balancer: Balancer }} Status
 * @typedef {(title: string, text: string, route: string, body: object) => Promise<void>} Change Asks, and then posts.
 */

const REFRESH_MS = 2000;
const SHOWN_JOBS = 10;
const SHOWN_NAMESPACES = 20;
/** The share of a disk below which its free space is marked, as in the alert FirnDiskFilling. */
const LOW_SPACE = 0.1;
const UNKNOWN = '\u2013';
/** @type {Record<string, string>} */
const CLASSES = { active: 'good', running: 'good', resting: 'good', moving: 'good', down: 'bad', failed: 'bad', suspended: 'bad', paused: 'warn', waiting: 'warn', unknown: 'warn' };
/** @type {Record<string, string>} */
const REASONS = { operator: 'operator', size: 'balancer (size)', load: 'balancer (load)' };

/** @type {(job: Job) => boolean} */
const isFinished = ({ state }) => ['done', 'failed', 'cancelled'].includes(state);

/** @type {(state: string, detail?: string | null) => HTMLElement} */
const stateOf = (state, detail) => make('span', {}, make('span', { class: CLASSES[state] ?? 'faint' }, `\u25cf\u00a0${state}`), detail ? make('small', {}, detail) : null);

/** @type {(disk: Disk | null) => HTMLElement | string} */
function diskOf(disk) {
  if (!disk) return UNKNOWN;
  const isLow = disk.free_bytes < LOW_SPACE * disk.capacity_bytes;
  return make('span', {}, make('span', { class: isLow && 'bad' }, `${size(disk.free_bytes)} free`),
    make('small', {}, `of ${size(disk.capacity_bytes)}; the node uses ${size(disk.used_bytes)}`));
}

/** @type {(backup: Backup | null) => HTMLElement} */
function backupOf(backup) {
  if (!backup) return make('span', { class: 'faint' }, 'off');
  if (backup.late) return make('span', { class: 'bad' }, `late: lag ${span(backup.lag_ms)}`);
  if (!backup.sends || backup.age_ms === null) return make('span', { class: 'warn' }, 'starting');
  return make('span', {}, `lag ${span(backup.lag_ms)}`);
}

/** @type {(shards: Shard[]) => Node[]} */
function healthTable(shards) {
  const rows = shards.map(({ shard, health }) => {
    if (!health) return [owner(shard), UNKNOWN, UNKNOWN, UNKNOWN];
    const { failures_tolerated: tolerated, state, summary } = health;
    const isHealthy = state === 'healthy';
    const text = make('span', { class: !isHealthy && 'warn' }, `${tolerated} ${tolerated === 1 ? 'failure' : 'failures'}`);
    const tolerance = make('span', {}, text, !isHealthy && make('small', {}, summary));
    return [owner(shard), tolerance, diskOf(health.fullest_disk), backupOf(health.backup)];
  });
  const points = shards.flatMap(({ health }) => health?.restore_point ?? []);
  const sentences = points.map((point) => make('p', { class: point.late && 'bad' }, restorePoint(point)));
  return [table(['Shard', 'Tolerates', 'Fullest disk', 'Backups'], rows, 'None.', true), ...sentences];
}

/** @param {Shard[]} shards */
function shardTable(shards) {
  const largest = Math.max(1, ...shards.map(({ bytes }) => bytes));
  const rows = shards.map((shard) => {
    const leader = shard.members.find(({ node }) => node === shard.leader);
    const drain = shard.ranges.length ? 'draining' : 'drained';
    const state = shard.error ? 'down' : shard.state === 'active' && shard.drained ? drain : shard.state;
    const meter = make('meter', { max: largest, 'aria-hidden': 'true' });
    meter.value = shard.bytes;
    const figures = [
      count(shard.ranges.length),
      count(shard.approximate_keys),
      count(shard.writes_per_second),
      make('span', {}, `${shard.counted ? '' : 'about '}${size(shard.bytes)}`, meter),
    ];
    return [
      owner(shard.shard),
      stateOf(state),
      leader ? leader.http || leader.address : UNKNOWN,
      count(shard.members.length),
      ...figures.map((figure) => (shard.error ? UNKNOWN : figure)),
    ];
  });
  return [
    ...shards.filter(({ error }) => error).map(({ shard, error }) => make('p', { class: 'note bad' }, `Shard ${shard} is down, and its ranges are not shown: ${error}`)),
    table(['Shard', 'State', 'Leader', '#Nodes', '#Ranges', '#Keys', '#Writes/s', '#Size'], rows, 'None.', true),
  ];
}

/** @type {(balancer: Balancer, change: Change) => Node[]} */
function balancerLine({ enabled, state, detail }, change) {
  const [title, text] = enabled
    ? ['Turn the balancer off', 'Ranges will move only when you move them.']
    : ['Turn the balancer on', 'The balancer will move ranges until the shards have similar sizes and loads.'];
  const toggle = button(enabled ? 'Turn off' : 'Turn on', () => change(title, text, 'balance', { enabled: !enabled }), { id: 'balancer' });
  return [make('div', { class: 'bar' }, stateOf(state), make('span', {}, detail), toggle)];
}

/** @type {(jobs: Job[], empty: string, change: Change) => Node[]} */
function jobTable(jobs, empty, change) {
  const rows = jobs.slice(0, SHOWN_JOBS).map((job) => {
    const { start, end } = spanOf(job);
    const cancel = () => change(`Cancel job ${job.id}`, 'The keys that it has moved stay with their new owner.', 'cancel', { job: job.id });
    return [
      String(job.id),
      stateOf(job.state, job.detail),
      make('span', { class: 'key' }, job.namespace),
      make('span', {}, bound(start, 'first key'), ' \u2026 ', bound(end, 'no end')),
      make('span', {}, job.from !== null && owner(job.from), ' \u2192\u00a0', owner(job.to)),
      REASONS[job.reason] ?? job.reason,
      `${count(job.moved_keys)} ${job.moved_keys === 1 ? 'key' : 'keys'}, ${size(job.moved_bytes)}`,
      isFinished(job) ? '' : button('Stop', cancel, { id: `job-${job.id}`, 'aria-label': `Stop job ${job.id}` }),
    ];
  });
  const more = jobs.length > SHOWN_JOBS ? [make('p', { class: 'faint' }, `And ${count(jobs.length - SHOWN_JOBS)} more, which "firn shards status" lists.`)] : [];
  return [table(['Job', 'State', 'Namespace', 'Keys', 'Shards', 'Started by', '#Moved', 'Actions'], rows, empty, true), ...more];
}

class ShardsPage {
  /** @param {Change} change */
  constructor(change) {
    this.change = change;
    /** @type {Status | null} */
    this.status = null;
    /** @type {Map<string, NamespaceView>} */
    this.views = new Map();
    const part = () => /** @type {HTMLElement} */ (make('div'));
    this.parts = { shards: part(), health: part(), balancer: part(), jobs: part(), failed: part(), finished: part(), namespaces: part(), more: part() };
    /** @type {HTMLInputElement} */
    this.filter = make('input', { type: 'search', autocapitalize: 'off', 'data-search': true, oninput: () => this.drawNamespaces() });
    /** @type {HTMLElement} */
    this.filterBar = make('div', { class: 'bar' }, make('label', {}, 'Namespace', this.filter));
    /** @type {HTMLElement} */
    this.node = make('div', { class: 'shards' },
      make('h1', {}, 'Shards'), this.parts.shards,
      make('h2', {}, 'Health'), this.parts.health,
      make('h2', {}, 'Balancer'), this.parts.balancer,
      make('h2', {}, 'Moves'), this.parts.jobs, this.parts.failed,
      make('details', {}, make('summary', {}, 'Finished moves'), this.parts.finished),
      make('h2', {}, 'Ranges'),
      make('p', { class: 'faint' }, 'Each box is a range, in key order, with the number of its shard. A larger range has a wider box.'),
      this.filterBar, this.parts.namespaces, this.parts.more);
  }

  /** @param {Status} status */
  update(status) {
    this.status = status;
    const unfinished = status.jobs.filter((job) => !isFinished(job));
    unfinished.sort((a, b) => Number(a.state === 'queued') - Number(b.state === 'queued'));
    redraw(this.parts.shards, shardTable(status.shards));
    redraw(this.parts.health, healthTable(status.shards));
    redraw(this.parts.balancer, balancerLine(status.balancer, this.change));
    redraw(this.parts.jobs, jobTable(unfinished, 'No range is moving.', this.change));
    const finished = status.jobs.filter(isFinished).reverse();
    const failed = finished.filter(({ state }) => state === 'failed');
    redraw(this.parts.failed, failed.length ? [make('h2', { class: 'bad' }, 'Failed moves'), ...jobTable(failed, '', this.change)] : []);
    redraw(this.parts.finished, jobTable(finished.filter((job) => !failed.includes(job)), 'None.', this.change));
    this.drawNamespaces();
  }

  drawNamespaces() {
    /** @type {Map<string, import('./ranges.js').Range[]>} */
    const all = new Map([['default', []]]);
    for (const { shard, ranges } of this.status?.shards ?? []) {
      for (const range of ranges) {
        if (!all.has(range.namespace)) all.set(range.namespace, []);
        all.get(range.namespace)?.push({ ...spanOf(range), shard, bytes: range.approximate_bytes });
      }
    }
    this.filterBar.hidden = all.size <= SHOWN_NAMESPACES && !this.filter.value;
    const matching = [...all.keys()].filter((name) => name.includes(this.filter.value)).sort();
    const shown = matching.slice(0, SHOWN_NAMESPACES);
    // The views stay in the document, which keeps their open tables and scroll positions.
    for (const [name, view] of this.views) {
      if (!shown.includes(name)) {
        view.node.remove();
        this.views.delete(name);
      }
    }
    const running = this.status?.jobs.filter(({ state }) => state === 'running') ?? [];
    shown.forEach((name, at) => {
      const view = this.views.get(name) ?? new NamespaceView(name);
      if (!this.views.has(name)) this.parts.namespaces.insertBefore(view.node, this.parts.namespaces.children[at] ?? null);
      this.views.set(name, view);
      const moves = running.filter(({ namespace }) => namespace === name);
      view.update(all.get(name) ?? [], moves.map((job) => ({ ...spanOf(job), to: job.to, from: job.from })));
    });
    const rest = matching.length - shown.length;
    const more = rest ? `And ${count(rest)} more. Type a part of a name to find them.` : 'No namespace matches.';
    redraw(this.parts.more, rest || !shown.length ? [make('p', { class: 'faint' }, more)] : []);
  }
}

/** @type {import('./live.js').Source['explain']} */
function explain(error) {
  if (error.status === 403) return [`This page requires the permission admin: ${error.message}`];
  return error.status === 409 ? [`There are no shards to show: ${error.message}`] : null;
}

/** @type {(main: HTMLElement) => Promise<() => void>} */
export function show(main) {
  const page = new ShardsPage(async (title, text, route, body) => {
    if (!await question(title, make('p', {}, text), [{ text: title, value: true, kind: 'main' }])) return;
    await live.attempt(() => post(`/v1/shards/${route}`, body));
  });
  /** @type {import('./live.js').Source['load']} */
  const load = async (signal) => {
    const status = await json('/v1/shards', { signal });
    return () => {
      page.update(status);
      if (!page.node.parentNode) live.content.append(page.node);
    };
  };
  const live = new LivePage(main, { title: 'Shards', intervalMs: REFRESH_MS, load, explain });
  return live.start();
}
