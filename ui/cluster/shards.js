/**
 * The groups of the cluster: a grid of nodes and shards, the details of one group, and the moves under way.
 *
 * *Invariants:* the grid shows the replicas that vote now; a replica that is only planned is a learner.
 * *Not here:* nodes (nodes.js).
 */

import { h } from '../vendor/libs.js';
import { formatCount, formatValue } from '../core/format.js';
import { hrefWith, param } from '../core/state.js';
import { Sign, table } from '../parts/content.js';
import { classes } from '../parts/controls.js';
import { Card, Facts, Footnote, Inspector, Utilisation } from '../parts/figures.js';
import { offset, Pages } from '../parts/params.js';
import { groupName, listNames, nodesOf } from './health.js';

/** @typedef {import('./health.js').Cluster} Cluster */
/** @typedef {import('./health.js').Group} Group */

const GRID_COLUMNS = 34;
const MAX_MOVES = 20;
const ROLES = /** @type {const} */ (['leader', 'follower', 'learner', 'missing']);

/** The value of `shard` in the URL. @param {Cluster} cluster @param {import('./health.js').GroupId} group */
function groupKey(cluster, group) {
  return groupName(cluster, group).replace('shard ', '').replace(' of epoch ', '@');
}

/** @param {Group} group @param {import('./health.js').Node} node */
function roleOf(group, { id, answers }) {
  if (group.voters.includes(id)) return !answers ? 'missing' : group.leader === id ? 'leader' : 'follower';
  return [...group.replicas, ...group.learners].some(({ node }) => node === id) ? 'learner' : undefined;
}

/** @param {typeof ROLES[number]} role */
function mark(role) {
  return h('span', { class: `replica replica-${role}`, role: 'img', 'aria-label': role, title: role },
    role === 'missing' && '×');
}

/** @param {{cluster: Cluster}} props */
export function ShardGrid({ cluster }) {
  const groups = cluster.groups.slice(offset(), offset() + GRID_COLUMNS);
  const cellClass = (/** @type {Group} */ group) => classes(groupKey(cluster, group) === param('shard') && 'chosen');
  const head = groups.map((group) => h('th', { scope: 'col', class: cellClass(group) },
    h('a', { href: hrefWith({ shard: groupKey(cluster, group), node: null }), title: groupName(cluster, group) },
      groupKey(cluster, group))));
  const rows = cluster.nodes.map((node) => h('tr', { key: node.id }, h('th', { scope: 'row' }, node.name),
    groups.map((group) => {
      const role = roleOf(group, node);
      return h('td', { class: cellClass(group) }, role && mark(role));
    })));
  const legend = h('ul', { class: 'bar muted small' }, ROLES.map((role) =>
    h('li', { class: 'sign' }, h('span', { 'aria-hidden': true }, mark(role)), role)));
  const remark = `${formatCount(cluster.shards, 'shard')} in epoch ${cluster.epoch}, `
    + `up to ${formatCount(cluster.replication, 'replica')} each`;
  return h(Card, { title: 'Shards', remark, controls: legend },
    h('div', { class: 'shard-grid' }, h('table', { 'aria-label': 'Replicas by node and shard' },
      h('thead', null, h('tr', null, h('td', null), head)), h('tbody', null, rows))),
    h(Pages, { total: cluster.groups.length, size: GRID_COLUMNS }));
}

/** @param {{cluster: Cluster}} props */
export function Moves({ cluster }) {
  const { moves } = cluster;
  if (moves.length === 0) return null;
  const names = (/** @type {number[]} */ ids) => listNames(nodesOf(cluster, ids)) || '–';
  const rows = moves.toSorted((a, b) => (b.bytesTotal ?? 0) - (a.bytesTotal ?? 0)).slice(0, MAX_MOVES);
  return h(Card, { title: 'Moves', remark: `${formatCount(moves.length, 'group is', 'groups are')} changing replicas` },
    table({ label: 'Moves', rows, rowKey: ({ group }) => group, columns: [
      { title: 'Group', cell: (move) => groupName(cluster, move) },
      { title: 'From', cell: ({ from }) => names(from) },
      { title: 'To', cell: ({ to }) => names(to) },
      { title: 'Snapshot sent', cell: (move) =>
        h(Utilisation, { used: move.bytesDone, limit: move.bytesTotal, unit: 'bytes', isProgress: true }) },
      { title: 'Time left, estimated', wide: true, numeric: true,
        cell: (move) => formatValue(move.secondsLeft, 'seconds') },
    ] }),
    moves.length > MAX_MOVES && h(Footnote, null, `Only ${MAX_MOVES} are listed.`));
}

/** @param {number | null} spare */
function tolerance(spare) {
  if (spare === null) return h(Sign, { level: 'critical' }, 'No majority answers');
  if (spare === 0) return h(Sign, { level: 'warning' }, 'No replica may fail');
  return h(Sign, { level: 'well' }, `${formatCount(spare, 'replica')} may fail`);
}

/** @param {{cluster: Cluster, name: string}} props */
export function GroupDetails({ cluster, name }) {
  const group = cluster.groups.find((other) => groupKey(cluster, other) === name);
  if (!group) return h(Inspector, { title: name, param: 'shard' }, h('p', null, 'The cluster has no such shard.'));
  const having = (/** @type {string} */ role) =>
    listNames(cluster.nodes.filter((node) => roleOf(group, node) === role));
  const title = groupName(cluster, group).replace(/^./, (first) => first.toUpperCase());
  return h(Inspector, { title, param: 'shard' },
    h('div', null, tolerance(group.spareVoters)),
    h(Facts, { facts: [
      ['Leader', having('leader') || 'none known'],
      ['Preferred leader', listNames(nodesOf(cluster, [group.preferred]))],
      ['Followers', having('follower')],
      ['Learners', having('learner')],
      ['Missing', having('missing')],
      ['Group id', h('code', null, group.group)],
    ] }));
}
