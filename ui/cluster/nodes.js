/**
 * The nodes of the cluster: their table, the details of one, and the changes that an operator can make to it.
 *
 * *Invariants:* a change that lowers the number of replicas needs a tick of its own; data is never given up from here.
 * *Not here:* which changes are possible (health.js).
 */

import { Fragment, h, useState } from '../vendor/libs.js';
import { request } from '../core/api.js';
import { formatCount, formatDuration, formatNumber, formatRough, formatValue } from '../core/format.js';
import { hrefWith, param } from '../core/state.js';
import { adminRequirement, Confirm, isAdmin } from '../parts/actions.js';
import { Notice, RowLink, Sign, table } from '../parts/content.js';
import { Button, Checkbox } from '../parts/controls.js';
import { Facts, Inspector, Section, Utilisation } from '../parts/figures.js';
import { allowedActions, isDrained, listNames, withoutNode } from './health.js';

/** @typedef {import('./health.js').Action} Action */
/** @typedef {import('./health.js').Cluster} Cluster */
/** @typedef {import('./health.js').Node} Node */

/** @type {Record<Action, string>} */
const VERBS = { drain: 'Drain', activate: 'Activate', remove: 'Remove', force: 'Remove by force' };
const RETURNING = 'To return, it needs an empty data directory.';

/** @param {Cluster} cluster @param {Node} node */
function state(cluster, node) {
  const { answers, silentSeconds, status } = node;
  const duration = silentSeconds === null ? '' : ` for ${formatDuration(Math.round(silentSeconds))}`;
  if (!answers) return h(Sign, { level: 'unknown' }, `Silent${duration}`);
  if (status === 'draining') return h(Sign, { level: 'pending' }, isDrained(cluster, node) ? 'Drained' : 'Draining');
  return h(Sign, { level: 'well' }, 'Active');
}

/** @param {Node} node */
function leads({ answers, leaders }) {
  return formatValue(answers ? leaders : null);
}

/** @param {Node} node */
function memory({ resources }) {
  return h(Utilisation, { used: resources?.memoryBytes, limit: resources?.memoryLimitBytes, unit: 'bytes' });
}

/** @param {Node} node */
function disk({ resources }) {
  const { diskBytes = null, diskFreeBytes = null } = resources ?? {};
  const used = diskBytes === null || diskFreeBytes === null ? null : diskBytes - diskFreeBytes;
  return h(Utilisation, { used, limit: diskBytes, unit: 'bytes' });
}

/** @param {Node} node */
function clock({ answers, clockOffsetSeconds: offset }) {
  if (!answers || offset === null) return '–';
  return `${offset > 0 ? '+' : ''}${formatRough(offset, 'seconds')}`;
}

/** @param {Node} node */
function uptime({ resources }) {
  const seconds = resources?.uptimeSeconds;
  return formatValue(seconds && Math.round(seconds), 'seconds');
}

/** @param {Cluster} cluster @param {Node} node */
function roundTrips(cluster, { resources }) {
  const seconds = resources?.roundTripSeconds ?? {};
  return cluster.nodes.filter(({ id }) => seconds[id]).sort((a, b) => seconds[b.id] - seconds[a.id])
    .map(({ id, name }) => `${formatRough(seconds[id], 'seconds')} to ${name}`);
}

/** @param {{cluster: Cluster, compact: boolean}} props */
export function NodeTable({ cluster, compact }) {
  const rows = cluster.nodes;
  /** @type {(import('../parts/content.js').Column<Node> | false)[]} */
  const columns = [
    { title: 'Node', cell: ({ name }) => h(RowLink, { href: hrefWith({ node: name, shard: null }) }, name) },
    rows.some(({ zone }) => zone !== rows[0].zone) && { title: 'Zone', wide: true, cell: ({ zone }) => zone },
    { title: 'State', cell: (node) => state(cluster, node) },
    !compact && { title: 'Version', wide: true, cell: ({ version }) => version },
    !compact && { title: 'Uptime', wide: true, numeric: true, cell: uptime },
    { title: 'Replicas', numeric: true, cell: ({ replicas }) => formatNumber(replicas) },
    { title: 'Leads', numeric: true, cell: leads },
    { title: 'Memory', wide: true, cell: memory },
    { title: 'Disk (size − available)', wide: true, cell: disk },
    !compact && { title: 'Log', wide: true, numeric: true,
      cell: (node) => formatValue(node.resources?.logBytes, 'bytes') },
    !compact && { title: 'Fsync', wide: true, numeric: true,
      cell: (node) => formatRough(node.resources?.fsyncSeconds ?? undefined, 'seconds') },
    !compact && { title: 'Round trip', wide: true, numeric: true,
      cell: (node) => roundTrips(cluster, node)[0] ?? '–' },
    !compact && { title: 'Clock offset', wide: true, numeric: true, cell: clock },
  ];
  return table({
    label: 'Nodes', rows, columns: columns.filter((column) => column !== false),
    rowKey: ({ id }) => String(id), isSelected: ({ name }) => name === param('node'),
  });
}

/** @param {Action} action @param {Cluster} cluster @param {Node} node */
function consequence(action, cluster, node) {
  const { others, before, after } = withoutNode(cluster, node);
  const replicas = formatCount(node.replicas, 'replica');
  switch (action) {
    case 'drain':
      return `${node.name} gives up its ${replicas}, a few at a time, and gets no new ones. `
        + `${listNames(others)} will hold all shards. Writes and queries continue, and Activate undoes it.`;
    case 'activate':
      return `${node.name} accepts replicas again, and the cluster moves its share to it.`;
    case 'remove':
      return `${node.name} holds no replicas. It leaves the cluster but keeps running: stop it. ${RETURNING}`;
    default:
      return `${node.name} leaves the cluster for good, and its ${replicas} are discarded`
        + `${after >= before ? ` and rebuilt on ${listNames(others)}` : ''}. ${RETURNING}`;
  }
}

/** @param {{action: Action, cluster: Cluster, node: Node, onClose: () => void}} props */
function Change({ action, cluster, node, onClose }) {
  const [accepted, setAccepted] = useState(false);
  const { before, after } = withoutNode(cluster, node);
  const lowersCopies = (action === 'drain' || action === 'force') && after < before;
  const params = {
    node: node.id, force: action === 'force' && 'true', fewer_copies: lowersCopies && accepted && 'true',
  };
  const run = () => request(`admin/cluster/${action === 'force' ? 'remove' : action}`, params, { method: 'POST' });
  const survives = after > 1 ? `the loss of ${formatCount((after - 1) / 2, 'node')}` : 'no loss of a node';
  return h(Confirm, {
    title: `${VERBS[action]}: ${node.name}`, verb: VERBS[action], run, onClose, harmless: action === 'activate',
    word: action === 'force' ? node.name : '', disabled: lowersCopies && !accepted,
  },
  h('p', null, consequence(action, cluster, node)),
  lowersCopies && h(Fragment, null,
    h(Notice, { level: 'warning' }, `Each shard is left with ${formatCount(after, 'replica')} instead of ${before}. `
      + `The cluster then survives ${survives}. To avoid that, add a node first.`),
    h(Checkbox, { label: 'Accept fewer replicas', checked: accepted, onChange: setAccepted })));
}

/** @param {{cluster: Cluster, node: Node, onChange: () => void}} props */
function Changes({ cluster, node, onChange }) {
  const [action, setAction] = useState(/** @type {Action | undefined} */ (undefined));
  if (!isAdmin()) return h('p', { class: 'muted small' }, adminRequirement('Draining or removing a node'));
  const actions = allowedActions(cluster, node);
  const onClose = () => {
    setAction(undefined);
    onChange();
  };
  return h('div', { class: 'bar' },
    actions.map((name) =>
      h(Button, { kind: name === 'force' ? 'danger' : undefined, onClick: () => setAction(name) }, `${VERBS[name]}…`)),
    actions.length === 0 && h('p', { class: 'muted small' },
      'Draining or removing this node needs other active nodes, and all of them must answer.'),
    action && h(Change, { action, cluster, node, onClose }));
}

/** @param {{cluster: Cluster, name: string, onChange: () => void}} props */
export function NodeDetails({ cluster, name, onChange }) {
  const node = cluster.nodes.find((other) => other.name === name);
  if (!node) return h(Inspector, { title: name, param: 'node' }, h('p', null, 'The cluster has no node of this name.'));
  const { resources } = node;
  return h(Inspector, { title: name, param: 'node' },
    h('div', null, state(cluster, node)),
    h(Changes, { cluster, node, onChange, key: node.id }),
    h(Facts, { facts: [
      ['Zone', node.zone],
      ['HTTP', h('code', null, node.http)],
      ['gRPC', h('code', null, node.grpc)],
      ['Version', `${node.version}, protocol level ${node.protocolLevel}`],
      ['Replicas', formatNumber(node.replicas)],
      ['Leads', leads(node)],
      ['Clock offset', node.answers && clock(node)],
    ] }),
    resources && h(Section, { title: 'Resources' }, h(Facts, { facts: [
      ['Uptime', uptime(node)],
      ['Load', `${formatValue(resources.load1)} on ${formatValue(resources.cores)} `
        + (resources.cores === 1 ? 'core' : 'cores')],
      ['Memory', memory(node)],
      ['Heads', h(Utilisation, { used: resources.headBytes, limit: resources.headLimitBytes, unit: 'bytes' })],
      ['File system', disk(node)],
      ['Log', formatValue(resources.logBytes, 'bytes')],
      ['Fsync', formatRough(resources.fsyncSeconds ?? undefined, 'seconds')],
      ['Round trip', roundTrips(cluster, node).join(', ')],
    ] })));
}
