// Who leads, who is behind, and what an operator may do about it.

import { json, post } from './api.js';
import { button, count, make, note, question, table, time } from './page.js';

// What can be done with a node, and what is asked before.
const CHANGES = {
  transfer: { text: 'Transfer leadership', ask: (node) => `Transfer leadership to node ${node}? Clients see only a brief delay.` },
  promote: { text: 'Promote', ask: (node) => `Promote node ${node} to a voter? It must have caught up with the leader.` },
  demote: { text: 'Demote', ask: (node) => `Demote node ${node} to a learner? It keeps replicating, but no longer counts toward the quorum.`, kind: 'danger' },
  remove: { text: 'Remove', ask: (node) => `Remove node ${node} permanently? Its ID and data directory cannot be reused.`, kind: 'danger', typed: true },
};

function changesOf(member) {
  if (member.role === 'learner') return ['promote', 'remove'];
  return member.role === 'leader' ? ['demote'] : ['transfer', 'demote', 'remove'];
}

async function change(name, node, again) {
  const { text, ask, kind, typed } = CHANGES[name];
  const number = make('input', { 'aria-label': 'Node ID', inputmode: 'numeric', size: '6' });
  const content = [make('p', {}, ask(node)), typed && make('label', {}, 'Type the node ID to confirm', number)].filter(Boolean);
  const answer = await question(text, content, [{ text, value: true, kind: kind || 'main' }]);
  if (!answer) return;
  if (typed && number.value.trim() !== String(node)) {
    again(`Node ${node} was not removed: the ID did not match.`);
    return;
  }
  try {
    await post(`/v1/cluster/${name}`, { node });
    again();
  } catch (error) {
    again(error.message);
  }
}

function page(cluster, events, again) {
  const rows = cluster.members.map((member) => {
    const isHere = member.node === cluster.node;
    // Only the leader knows, of the others.
    const isKnown = cluster.leader === cluster.node && !isHere;
    const late = isKnown && (member.heard_ms === null || member.heard_ms > 3000);
    const heard = member.heard_ms === null ? (late ? 'unreachable' : '–') : `${count(member.heard_ms)} ms ago`;
    const lag = member.lag === null ? '–' : count(member.lag);
    return [
      `${member.node}${isHere ? ' (this node)' : ''}`,
      make('span', { class: member.role === 'leader' ? 'good' : null }, member.role),
      member.http || member.peer,
      make('span', { class: member.lag > 1000 ? 'warn' : null }, lag),
      make('span', { class: late ? 'bad' : null }, heard),
      make('span', { class: 'bar' }, changesOf(member).map((name) => button(CHANGES[name].text, () => change(name, member.node, again), { class: CHANGES[name].kind }))),
    ];
  });
  const knows = cluster.members.map((member) => member.knows_level || 0);
  const canRise = Math.min(...knows) > cluster.level;
  const raise = async () => {
    const answer = await question('Upgrade the format version?', make('p', {}, 'Builds that do not support the new version can no longer run in this cluster. To roll back, you must restore an earlier checkpoint or backup.'),
      [{ text: 'Upgrade', value: true, kind: 'danger' }]);
    if (answer) await post('/v1/cluster/upgrade', {}).then(() => again(), (error) => again(error.message));
  };
  return [
    make('h1', {}, 'Cluster'),
    cluster.leader === null ? note('No leader: writes fail until a quorum of nodes is reachable.', 'bad') : make('p', { class: 'good' }, `● Node ${cluster.leader} is the leader (term ${cluster.term}).`),
    cluster.trouble && note(cluster.trouble, 'bad'),
    cluster.leader !== cluster.node && make('p', { class: 'faint' }, 'Open the console on the leader to see replication lag.'),
    table(['Node', 'Role', 'Address', '#Lag (entries)', '#Last contact', 'Actions'], rows),
    make('p', {}, `Format version: ${cluster.level}. `, canRise && button('Upgrade', raise)),
    make('h2', {}, 'Events'),
    table(['Time', 'Event'], events.filter((event) => /, term \d|joined|left/.test(event.text)).map((event) => [time(event.at_ms), event.text]), 'No events in the last hour.'),
  ].filter(Boolean);
}

export async function show(main, _, failed) {
  const load = async (trouble) => {
    const cluster = await json('/v1/cluster');
    const { events } = await json('/v1/admin/history').catch(() => ({ events: [] }));
    main.replaceChildren(...page(cluster, events, (text) => load(text).catch(failed)));
    if (trouble) main.prepend(note(trouble, 'bad'));
  };
  try {
    await load();
  } catch (error) {
    if (error.status !== 409 && error.status !== 403) throw error;
    main.replaceChildren(make('h1', {}, 'Cluster'), note(error.status === 409 ? 'This is a standalone server, not a cluster node.' : error.message));
    return () => {};
  }
  const timer = setInterval(() => {
    const isBusy = document.hidden || document.querySelector('dialog[open]') || main.contains(document.activeElement) && document.activeElement !== main;
    if (!isBusy) load().catch(failed);
  }, 2000);
  return () => clearInterval(timer);
}
