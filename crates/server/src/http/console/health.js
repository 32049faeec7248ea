// What is wrong, and the last hour.

import { ask, json } from './api.js';
import { count, duration, make, note, size, table, time } from './page.js';

const NS = 'http://www.w3.org/2000/svg';
const [WIDTH, HEIGHT] = [600, 100];

function drawn(name, given) {
  const node = document.createElementNS(NS, name);
  for (const [key, value] of Object.entries(given)) node.setAttribute(key, value);
  return node;
}

// Lines over the last hour. Each has a name, a class and a value for each sample.
function plot(title, samples, series, print) {
  const values = series.map(([, , of]) => samples.map(of));
  const most = Math.max(0, ...values.flat());
  // All there is, at most an hour.
  const now = Date.now();
  const from = Math.max(now - 3600e3, samples.length ? samples[0].at_ms : now - 1);
  const svg = drawn('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', role: 'img' });
  svg.setAttribute('aria-label', `${title}: now ${values.map((line) => print(line.at(-1) ?? 0)).join(', ')}`);
  for (const share of [0, 0.5, 1]) svg.append(drawn('line', { x1: 0, x2: WIDTH, y1: HEIGHT * share, y2: HEIGHT * share }));
  series.forEach(([, kind], nth) => {
    const points = samples.map((sample, at) => {
      const x = ((sample.at_ms - from) / (now - from)) * WIDTH;
      return `${x.toFixed(1)} ${(HEIGHT - 2 - (values[nth][at] / (most || 1)) * (HEIGHT - 4)).toFixed(1)}`;
    });
    if (points.length) svg.append(drawn('path', { d: `M${points.join('L')}`, class: kind }));
  });
  const latest = series.map(([name, kind], nth) => make('span', { class: kind }, `${name} ${print(values[nth].at(-1) ?? 0)}`));
  return make('figure', {}, make('figcaption', {}, title, latest), make('div', { class: 'axis' }, make('span', {}, print(most)), make('span', {}, 'max')),
    svg, make('div', { class: 'axis' }, make('span', {}, time(from)), make('span', {}, 'now')));
}

async function troubles() {
  try {
    await ask('/readyz?verbose');
    return [];
  } catch (error) {
    const reply = await fetch('/readyz?verbose', { credentials: 'omit' }).catch(() => null);
    const text = reply ? await reply.text() : error.message;
    return text.split('\n').filter((line) => line.startsWith('[-]')).map((line) => line.slice(3));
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
function backups({ backup }) {
  if (!backup) return make('p', { class: 'faint' }, 'Backups are disabled. Set backup.to to enable them.');
  if (!backup.sends) return make('p', { class: 'faint' }, 'The leader uploads the backups.');
  const ago = (ms) => (ms < 120e3 ? `${Math.ceil(ms / 1000)} s` : ms < 7200e3 ? `${Math.round(ms / 60e3)} min` : `${Math.round(ms / 3600e3)} h`);
  const files = backup.age_ms == null ? 'no files uploaded yet' : `files last uploaded ${ago(backup.age_ms)} ago`;
  return make('p', { class: backup.late ? 'bad' : 'good' }, `● Backup lag: ${ago(backup.lag_ms)}; ${files}.`);
}

function page(history, stats, wrong) {
  const { samples, every_ms } = history;
  const rate = (of) => (sample) => (of(sample) * 1000) / every_ms;
  const perSecond = (value) => `${value < 10 ? value.toFixed(1) : count(value)}/s`;
  const facts = [`version ${stats.server_version}`, `up since ${new Date(Date.now() - stats.uptime_ms).toLocaleString()}`,
    `${count(stats.connections)} connections`];
  const held = [['Memory budget', stats.memory.budget], ['· block cache', stats.memory.block_cache], ['· memtables', stats.memory.memtables], ['· indexes and filters', stats.memory.tables],
    ['Data files', stats.disk_bytes], ['· blob garbage', stats.blobs.garbage_bytes], ['Write-ahead log', stats.log.disk_bytes], ['Compaction debt', stats.compaction_debt_bytes]];
  return [
    make('h1', {}, 'Health'),
    wrong.length ? make('div', { class: 'note bad', role: 'alert' }, wrong.map((line) => make('p', {}, line))) : make('p', { class: 'good' }, '● All checks pass.'),
    backups(history),
    make('p', { class: 'faint' }, facts.join(' · ')),
    make('div', { class: 'plots' },
      plot('Requests', samples, [['total', 'one', rate((s) => s.requests)], ['failed', 'two-line', rate((s) => s.errors)]], perSecond),
      plot('Latency', samples, [['p50', 'one', (s) => s.p50_us], ['p99', 'two-line', (s) => s.p99_us]], duration),
      plot('WAL fsync latency', samples, [['mean', 'one', (s) => s.sync_us]], duration),
      plot('Memory', samples, [['in use', 'one', (s) => s.memory_bytes]], size),
      plot('Disk', samples, [['in use', 'one', (s) => s.disk_bytes]], size)),
    make('h2', {}, 'Events'),
    table(['Time', 'Event'], history.events.slice(0, 30).map((event) => [time(event.at_ms), make('span', { class: { error: 'bad', warning: 'warn' }[event.severity] }, event.text)]), 'No events.'),
    make('h2', {}, 'Slow requests'),
    table(['Time', '#Duration', 'Request', 'Status'], history.slow.slice(0, 30).map((slow) => [time(slow.at_ms), `${count(slow.took_ms)} ms`, `${slow.proto} ${slow.op} ${slow.path}`, slow.code])),
    make('h2', {}, 'LSM levels: size (files)'),
    treesOf(history),
    make('h2', {}, 'Memory and disk usage'),
    table(['', '#Size'], held.map(([name, bytes]) => [name, size(bytes)])),
  ];
}

export async function show(main, _, failed) {
  const load = async () => {
    const [history, stats, wrong] = await Promise.all([json('/v1/admin/history'), json('/v1/admin/stats'), troubles()]);
    main.replaceChildren(...page(history, stats, wrong));
  };
  try {
    await load();
  } catch (error) {
    if (error.status !== 403) throw error;
    const wrong = await troubles();
    main.replaceChildren(make('h1', {}, 'Health'), ...wrong.map((line) => note(line, 'bad')), note('Metrics and events require the admin permission.'));
    return () => {};
  }
  const timer = setInterval(() => {
    // What somebody reads or selects stays.
    if (!document.hidden && getSelection().isCollapsed) load().catch(failed);
  }, 5000);
  return () => clearInterval(timer);
}
