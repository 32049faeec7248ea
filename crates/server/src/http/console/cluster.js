// Who leads, who is behind, and what an operator may do about it.

import { json, loadStatus, post } from './api.js';
import { LivePage } from './live.js';
import { button, count, make, note, question, span, STATE_CLASSES, table, time } from './page.js';
import { redraw } from './redraw.js';

const REFRESH_MS = 2000;

// What can be done with a node, and what is asked before.
const CHANGES = {
  transfer: { text: 'Transfer leadership', ask: (node) => `Transfer leadership to node ${node}? Clients see only a brief delay.` },
  promote: { text: 'Promote', ask: (node) => `Promote node ${node} to a voter? It must have caught up with the leader.` },
  demote: { text: 'Demote', ask: (node) => `Demote node ${node} to a learner? It keeps replicating, but no longer counts toward the quorum.`, kind: 'danger' },
  remove: { text: 'Remove', ask: (node) => `Remove node ${node} permanently? Its ID and data directory cannot be reused.`, kind: 'danger', typed: true },
};

function changesOf(member, state, isStandby) {
  if (isStandby) return ['remove'];
  if (state !== 'live') return member.role === 'learner' ? ['remove'] : ['demote', 'remove'];
  if (member.role === 'learner') return ['promote', 'remove'];
  return member.role === 'leader' ? ['demote'] : ['transfer', 'demote', 'remove'];
}

async function change(name, { node, http, peer }, attempt) {
  const { text, ask, kind, typed } = CHANGES[name];
  const number = make('input', { 'aria-label': 'Node ID', inputmode: 'numeric', size: '6' });
  const content = [make('p', {}, ask(`${node} (${http || peer})`)), typed && make('label', {}, 'Type the node ID to confirm', number)].filter(Boolean);
  const answer = await question(text, content, [{ text, value: true, kind: kind || 'main' }]);
  if (!answer) return;
  await attempt(async () => {
    if (typed && number.value.trim() !== String(node)) {
      throw new Error(`Node ${node} was not removed: the ID did not match.`);
    }
    await post(`/v1/cluster/${name}`, { node });
  });
}

const stateOf = ({ state, reason }) =>
  make('span', { class: STATE_CLASSES[state] }, `● ${state}`, reason && make('small', {}, reason));

function page(cluster, health, events, attempt) {
  const hasLeader = cluster.leader !== null && ['healthy', 'degraded'].includes(health.state);
  const rows = cluster.members.map((member) => {
    const isHere = member.node === cluster.node;
    const { state = 'unknown', reason, silent_ms: silent, lag, version, standby, standby_lag_ms: behind } = health.members.find(({ node }) => node === member.node) || {};
    const heard = isHere || silent == null ? '–' : `${silent < 1000 ? `${silent} ms` : span(silent - (silent % 1000))} ago`;
    // A node remembers its last leader until there is a new one.
    const role = member.role === 'leader' && !hasLeader ? 'voter' : member.role;
    return [
      `${member.node}${isHere ? ' (this node)' : ''}`,
      stateOf({ state, reason }),
      standby ? make('span', {}, 'standby', behind != null && make('small', {}, `${(behind / 1000).toFixed(1)} s behind`)) : role,
      member.http || member.peer,
      version || (state === 'live' ? 'older release' : '–'),
      make('span', { class: lag > 1000 ? 'warn' : null }, lag == null ? '–' : count(lag)),
      heard,
      make('span', { class: 'bar' }, changesOf(member, state, standby).map((name) => button(CHANGES[name].text,
        () => change(name, member, attempt), { id: `${name}-${member.node}`, class: CHANGES[name].kind }))),
    ];
  });
  const knows = cluster.members.map((member) => member.knows_level || 0);
  const canRise = Math.min(...knows) > cluster.level;
  const raise = async () => {
    const answer = await question('Upgrade the format version?', make('p', {}, 'Builds that do not support the new version can no longer run in this cluster. To roll back, you must restore an earlier checkpoint or backup.'),
      [{ text: 'Upgrade', value: true, kind: 'danger' }]);
    if (answer) await attempt(() => post('/v1/cluster/upgrade', {}));
  };
  const compare = () => attempt(() => post('/v1/cluster/check', {}));
  return [
    make('h1', {}, 'Cluster'),
    health.state === 'healthy' && make('p', { class: 'good' }, `● ${health.summary}`),
    make('p', {}, hasLeader ? `Node ${cluster.leader} is the leader (term ${cluster.term}).` : 'This node has no leader.'),
    cluster.trouble && note(`This node is not ready: ${cluster.trouble}`, 'bad'),
    table(['Node', 'State', 'Role', 'Address', 'Version', '#Lag (entries)', '#Last contact', 'Actions'], rows, 'None.', true),
    health.replicas && make('p', { class: health.replicas.state === 'different' ? 'bad' : null }, `Replicas: ${health.replicas.summary} `,
      health.replicas.running ? `Comparing: ${count(health.replicas.running.entries)} entries so far.` : health.replicas.state !== 'single' && button('Compare now', compare, { id: 'compare' })),
    make('p', {}, `Format version: ${cluster.level}. `, canRise && button('Upgrade', raise, { id: 'upgrade' })),
    make('h2', {}, 'Events'),
    table(['Time', 'Event'], events.filter((event) => /, term \d|joined|left/.test(event.text)).map((event) => [time(event.at_ms), event.text]), 'No events in the last hour.'),
  ].filter(Boolean);
}

function explain(error) {
  if (error.status === 409) return ['This is a standalone server, not a cluster node.'];
  return error.status === 403 ? [error.message] : null;
}

export async function show(main) {
  let known = null;
  const attempt = (action) => live.attempt(action);
  const draw = (status) => redraw(live.content, page(known.cluster, status.cluster, known.events, attempt));
  const load = async (signal) => {
    const [cluster, { events }, status] = await Promise.all([
      json('/v1/cluster', { signal }),
      json('/v1/admin/history', { signal }).catch(() => ({ events: [] })),
      loadStatus({ signal }),
    ]);
    return () => {
      known = { cluster, events };
      draw(status);
    };
  };
  const live = new LivePage(main, { title: 'Cluster', intervalMs: REFRESH_MS, load, explain });
  const stop = await live.start();
  // The table agrees with the banner, whoever has asked for the status.
  const showStates = (event) => known && draw(event.detail);
  addEventListener('status', showStates);
  return () => {
    stop();
    removeEventListener('status', showStates);
  };
}
