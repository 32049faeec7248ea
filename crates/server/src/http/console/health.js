// What is wrong, and the last hour.

import { ask, json, loadStatus, prose } from './api.js';
import { LivePage } from './live.js';
import {
  count, duration, make, note, problemsOf, restorePoint, size, span, STATE_CLASSES, table, time,
} from './page.js';
import { redraw } from './redraw.js';
import { loadTop, topTables } from './top.js';

const NS = 'http://www.w3.org/2000/svg';
const REFRESH_MS = 5000;
const [WIDTH, HEIGHT] = [600, 100];
const SLOW_HEADS = ['Time', '#Duration', 'User', 'Address', 'Request', 'Status'];

// The time of the sample that is selected in each chart, so that it survives a redraw.
const selections = new Map();
let isRedrawing = false;

function drawn(name, given) {
  const node = document.createElementNS(NS, name);
  for (const [key, value] of Object.entries(given)) node.setAttribute(key, value);
  return node;
}

// Lines over the last hour. Each has a name, a class and a value for each sample; null leaves a gap.
function plot(title, samples, series, print) {
  const values = series.map(([, , of]) => samples.map(of));
  const most = Math.max(0, ...values.flat());
  const label = (value) => (value == null ? '–' : print(value));
  // All there is, at most an hour.
  const now = Date.now();
  const from = Math.max(now - 3600e3, samples.length ? samples[0].at_ms : now - 1);
  const xOf = (sample) => ((sample.at_ms - from) / (now - from)) * WIDTH;
  const svg = drawn('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img', tabindex: 0, id: `plot-${title.replaceAll(' ', '-')}` });
  svg.setAttribute('aria-label', `${title}: now ${values.map((line) => label(line.at(-1))).join(', ')}`);
  for (const share of [0, 0.5, 1]) svg.append(drawn('line', { x1: 0, x2: WIDTH, y1: HEIGHT * share, y2: HEIGHT * share }));
  series.forEach(([, kind], nth) => {
    const points = samples.map((sample, at) => {
      const value = values[nth][at];
      if (value === null) return '';
      const point = `${xOf(sample).toFixed(1)} ${(HEIGHT - 2 - (value / (most || 1)) * (HEIGHT - 4)).toFixed(1)}`;
      return values[nth][at - 1] == null ? `M${point}h0` : `L${point}`;
    });
    if (points.some(Boolean)) svg.append(drawn('path', { d: points.join(''), class: kind }));
  });
  const cursor = drawn('line', { class: 'cursor', y1: 0, y2: HEIGHT, visibility: 'hidden' });
  svg.append(cursor);
  const readout = make('span', { class: 'readout', 'aria-live': 'polite' });
  let selected = -1;
  // Shows the values of one sample, or the latest values for -1.
  const select = (at) => {
    selected = at;
    const sample = samples[at];
    if (sample) selections.set(title, sample.at_ms);
    else selections.delete(title);
    cursor.setAttribute('visibility', sample ? 'visible' : 'hidden');
    for (const end of ['x1', 'x2']) cursor.setAttribute(end, sample ? xOf(sample) : 0);
    const labels = series.map(([name, kind], nth) => make('span', { class: kind }, `${name} ${label(values[nth].at(at))}`));
    readout.replaceChildren(...labels, make('span', { class: 'faint' }, sample ? `at ${time(sample.at_ms)}` : 'now'));
  };
  const point = (event) => {
    const { left, width } = svg.getBoundingClientRect();
    const distances = samples.map((sample) => Math.abs(xOf(sample) - ((event.clientX - left) / width) * WIDTH));
    select(distances.indexOf(Math.min(...distances)));
  };
  svg.addEventListener('pointermove', point);
  svg.addEventListener('pointerdown', point);
  // After a touch, the values stay until the chart loses the focus.
  svg.addEventListener('pointerleave', (event) => event.pointerType === 'mouse' && select(-1));
  svg.addEventListener('focus', () => selected < 0 && select(samples.length - 1));
  svg.addEventListener('blur', () => !isRedrawing && select(-1));
  svg.addEventListener('keydown', (event) => {
    const at = { ArrowLeft: selected - 1, ArrowRight: selected + 1, Home: 0, End: samples.length - 1 }[event.key];
    if (at === undefined) return;
    event.preventDefault();
    select(Math.min(Math.max(at, 0), samples.length - 1));
  });
  select(samples.findIndex((sample) => sample.at_ms === selections.get(title)));
  return make('figure', {}, make('figcaption', {}, title, readout), make('div', { class: 'axis' }, make('span', {}, print(most)), make('span', {}, 'max')),
    svg, make('div', { class: 'axis' }, make('span', {}, time(from)), make('span', {}, 'now')));
}

async function troubles(signal) {
  try {
    await ask('/readyz?verbose', { signal });
    return [];
  } catch (error) {
    const reply = await fetch('/readyz?verbose', { credentials: 'omit', signal }).catch(() => null);
    const text = reply ? await reply.text() : error.message;
    return text.split('\n').filter((line) => line.startsWith('[-]')).map((line) => prose(line.slice(3)));
  }
}

function treesOf({ trees, merges }) {
  const depth = Math.max(1, ...trees.map(({ levels }) => 1 + levels.findLastIndex(({ files }) => files > 0)));
  const rows = trees.filter(({ name }) => !name.startsWith('\u0001') || depth > 0).map(({ id, name, levels }) => {
    const busy = merges.filter((merge) => merge.namespace === id).map((merge) => `L${merge.from} → L${merge.to}, ${size(merge.bytes)}`);
    const cells = levels.slice(0, depth).map(({ files, bytes }) => (files ? `${size(bytes)} (${count(files)})` : '–'));
    return [name.replaceAll('\u0001', '(internal) '), ...cells, busy.join('; ') || '–'];
  });
  return table(['Namespace', ...Array.from({ length: depth }, (_, level) => `#L${level}`), 'Running compactions'], rows);
}

// One line: whether the store could be lost with this machine.
function backups({ backup, restore_point: point, protected_until_ms: locked }) {
  if (!backup) return make('p', { class: 'faint' }, 'Backups are disabled. Set backup.to to enable them.');
  if (!backup.sends) return make('p', { class: 'faint' }, 'The leader uploads the backups.');
  const files = backup.age_ms == null ? 'no files uploaded yet' : `files last uploaded ${span(backup.age_ms)} ago`;
  const lines = [`● Backup lag: ${span(backup.lag_ms)}; ${files}.`];
  if (point) lines.push(restorePoint(point));
  if (locked === 0) lines.push('A part of the newest backup has no lock.');
  if (locked > 0) lines.push(`Protected until ${new Date(locked).toLocaleString()}.`);
  return make('p', { class: backup.late || point?.late || locked === 0 ? 'bad' : 'good' }, lines.join(' '));
}

function tasksOf({ tasks }) {
  const isNotable = ({ state, failures }) => state !== 'ok' || failures > 0;
  const rows = tasks.filter(isNotable).map(({ name, state, failures, failing_ms: ms, last_error: error }) => (
    [name, make('span', { class: STATE_CLASSES[state] }, `● ${state}${ms === null ? '' : ` for ${span(ms)}`}`), count(failures), error || '–']));
  const others = tasks.filter((task) => !isNotable(task)).map(({ name }) => name);
  return make('div', {}, rows.length > 0 && table(['Task', 'State', '#Failures', 'Last error'], rows, '', true),
    others.length > 0 && make('p', { class: 'faint' }, `No failures since the server started: ${others.join(', ')}.`));
}

// The banner above the page has the details of the cluster and of tasks.
function verdict(history, status, wrong) {
  if (wrong.length) return make('div', { class: 'note bad', role: 'alert' }, wrong.map((line) => make('p', {}, line)));
  const labels = new Set(problemsOf(status).map(({ label }) => label));
  if (history.backup?.late) labels.add('backups late');
  if (history.restore_point?.late) labels.add('restore point old');
  if (labels.size) return make('p', { class: 'warn' }, `● This server is ready, but needs attention: ${[...labels].join(', ')}.`);
  return make('p', { class: 'good' }, `● All checks pass. ${status.cluster?.summary ?? ''}`);
}

function slowRow({ at_ms: at, took_ms: took, user, address, proto, request, code }) {
  const requestCell = make('span', { class: 'key' }, make('span', { class: 'faint' }, `${proto} `), request);
  return [time(at), `${count(took)} ms`, user || '–', address || '–', requestCell, code];
}

function page(history, stats, status, wrong, top) {
  const { every_ms } = history;
  const samples = history.samples.map((sample, at) => ({ ...sample, ...history.resources[at], ...history.cache[at] }));
  const { resident_bytes: resident, disk_free_bytes: free, index_and_filter_bytes: whole } = samples.at(-1) ?? {};
  const log = status.cluster ? 'Raft log' : 'Write-ahead log';
  const rate = (of) => (sample) => (of(sample) * 1000) / every_ms;
  const perSecond = (value) => `${value < 10 ? value.toFixed(1) : count(value)}/s`;
  const percent = (share) => `${(share * 100).toFixed(1)} %`;
  const facts = [`version ${stats.server_version}`, `up since ${new Date(Date.now() - stats.uptime_ms).toLocaleString()}`,
    `${count(stats.connections)} connections`];
  const held = [['Resident memory', resident], ['Memory budget', stats.memory.budget], ['· block cache', stats.memory.block_cache], ['· memtables', stats.memory.memtables], ['· indexes and filters', stats.memory.tables],
    ['Indexes and filters, if all were in memory', whole],
    ['Data files', stats.disk_bytes], ['· blob garbage', stats.blobs.garbage_bytes], [log, stats.log.disk_bytes], ['Free disk space', free], ['Compaction debt', stats.compaction_debt_bytes]];
  return [
    make('h1', {}, 'Health'),
    verdict(history, status, wrong),
    backups(history),
    make('p', { class: 'faint' }, facts.join(' · ')),
    make('div', { class: 'plots' },
      plot('Requests', samples, [['total', 'one', rate((s) => s.requests)], ['failed', 'two-line', rate((s) => s.errors)]], perSecond),
      plot('Latency', samples, [['p50', 'one', (s) => s.p50_us], ['p99', 'two-line', (s) => s.p99_us]], duration),
      plot('Wait for a CPU', samples, [['oldest large request', 'one', (s) => s.queue_delay_us ?? 0]], duration),
      plot(`${log} fsync latency`, samples, [['mean', 'one', (s) => s.sync_us]], duration),
      plot('Memory', samples, [resident !== null && ['resident', 'one', (s) => s.resident_bytes ?? 0], ['engine', 'two-line', (s) => s.memory_bytes]].filter(Boolean), size),
      plot('Cache hit rates', samples, [['data', 'one', (s) => s.data_hit_rate], ['indexes', 'two-line', (s) => s.index_hit_rate], ['filters', 'three', (s) => s.filter_hit_rate]], percent),
      plot('Disk', samples, [['in use', 'one', (s) => s.disk_bytes]], size),
      free !== null && plot('Free disk space', samples, [['free', 'one', (s) => s.disk_free_bytes ?? 0]], size)),
    make('h2', {}, 'Background tasks'),
    tasksOf(status),
    make('h2', {}, 'Events'),
    table(['Time', 'Event'], history.events.slice(0, 30).map((event) => [time(event.at_ms), make('span', { class: { error: 'bad', warning: 'warn' }[event.severity] }, event.text)]), 'No events.'),
    make('h2', {}, 'Slow requests'),
    table(SLOW_HEADS, history.slow.slice(0, 30).map(slowRow), 'None.', true),
    topTables(top),
    make('h2', {}, 'LSM levels: size (files)'),
    treesOf(history),
    make('h2', {}, 'Memory and disk usage'),
    table(['', '#Size'], held.map(([name, bytes]) => [name, bytes == null ? '–' : size(bytes)])),
  ];
}

async function loadAdminPage(signal) {
  const replies = await Promise.all([
    json('/v1/admin/history', { signal }),
    json('/v1/admin/stats', { signal }),
    loadStatus({ signal }),
    troubles(signal),
    loadTop(signal),
  ]);
  return () => page(...replies);
}

async function loadUserPage(signal) {
  const [wrong, top] = await Promise.all([troubles(signal), loadTop(signal)]);
  const notes = [...wrong, 'Metrics and events require the admin permission.'];
  return () => [make('h1', {}, 'Health'), ...notes.map((text) => note(text)), topTables(top)];
}

export function show(main) {
  const load = async (signal) => {
    const content = await loadAdminPage(signal).catch((error) => {
      if (error.status !== 403) throw error;
      return loadUserPage(signal);
    });
    return () => {
      isRedrawing = true;
      redraw(live.content, content());
      isRedrawing = false;
    };
  };
  const explain = (error) => (error.status === 403 ? [error.message] : null);
  const live = new LivePage(main, { title: 'Health', intervalMs: REFRESH_MS, load, explain });
  selections.clear();
  return live.start();
}
