/**
 * The Cluster screen: the node's findings, then nodes, moves and shards.
 *
 * *Invariants:* the findings are withdrawn when the status cannot be refreshed.
 * *Not here:* the judgement itself, which the node makes.
 */

import { Fragment, h, useEffect, useRef } from '../vendor/libs.js';
import { call, session, useLoad } from '../core/api.js';
import { formatCount } from '../core/format.js';
import { minute, param } from '../core/state.js';
import { Restricted } from '../parts/actions.js';
import { loaded, Sign, Snippet, When } from '../parts/content.js';
import { classes } from '../parts/controls.js';
import { Card } from '../parts/figures.js';
import { growthCommands, nodesOf, remarks } from './health.js';
import { NodeDetails, NodeTable } from './nodes.js';
import { GroupDetails, Moves, ShardGrid } from './shards.js';

/** @typedef {import('./health.js').Cluster} Cluster */

/** The progress of a move causes no event. */
const MOVE_REFRESH_MS = 3000;
/** The status is loaded at least once a minute. */
const MAX_AGE_SECONDS = 90;

/**
 * @param {import('../parts/content.js').Level} level @param {string} title
 * @param {import('../parts/controls.js').Children[]} lines
 */
function verdict(level, title, ...lines) {
  return h('div', { class: `card verdict verdict-${level}` }, h(Sign, { level }),
    h('div', { class: 'grow' }, h('h2', null, title), lines.map((line) => h('p', null, line))));
}

/** @param {{cluster: Cluster, isOutdated: boolean}} props */
function Findings({ cluster, isOutdated }) {
  if (isOutdated || !cluster.verdict) {
    return verdict('unknown', 'The state of the cluster is unknown', 'Open this page on another node.');
  }
  const { problems, tolerance } = cluster.verdict;
  return [
    problems.length === 0 && verdict('well', 'No problem is known'),
    problems.map(({ severity, summary, action, alert }) => verdict(severity, summary,
      action.split('`').map((text, index) => (index % 2 ? h('code', null, text) : text)),
      alert && ['Runbook: ', h('a', { href: `../runbook#${alert.toLowerCase()}` }, alert)])),
    tolerance && verdict('info', tolerance, remarks(cluster)),
  ];
}

/** @param {{cluster: Cluster}} props */
function Growth({ cluster }) {
  /** @type {import('../core/api.js').Load<Record<string, string>>} */
  const flags = useLoad((signal) => call('status/flags', {}, { signal }), []);
  if (!flags.data && !flags.error) return null;
  const { secret, commands } = growthCommands(cluster, flags.data ?? {});
  return h(Card, { title: 'Add two nodes', remark: 'With three nodes, any one may fail' },
    h('div', { class: 'stack growth' },
      secret && h(Fragment, null,
        h('p', null, 'This node has logins, so only nodes that share a secret with it can join. Create one:'),
        h(Snippet, { text: secret.create }),
        h('p', null, 'Restart this node with ', h('code', null, secret.flag), ', and then start the others:')),
      commands.map((text) => h(Snippet, { text })),
      h('p', { class: 'muted' }, 'These commands start them on the same machine. Add any other flags and '
        + 'variables that this node has. On other machines, give each node the same files, addresses that the others '
        + 'can reach, and a bucket that all of them share.')));
}

/** @param {AbortSignal} signal @returns {Promise<Cluster>} with its nodes sorted by zone and name */
async function loadCluster(signal) {
  /** @type {Cluster} */
  const cluster = await call('cluster', { members: 'all' }, { signal });
  cluster.nodes.sort((a, b) => a.zone.localeCompare(b.zone) || a.name.localeCompare(b.name, 'en', { numeric: true }));
  return cluster;
}

function Status() {
  const load = useLoad(loadCluster, [], { live: 'cluster' });
  // The error is gone during the next attempt, and a hidden page makes none.
  const lastBeforeError = useRef(load.data);
  if (load.error) lastBeforeError.current = load.data;
  const isOutdated = load.data === lastBeforeError.current || minute.value - load.loadedAt > MAX_AGE_SECONDS;
  useEffect(() => {
    const timer = load.data?.moves.length && !load.loading ? setTimeout(load.reload, MOVE_REFRESH_MS) : undefined;
    return () => clearTimeout(timer);
  }, [load.data, load.loading]);
  const [node, shard] = [param('node'), param('shard')];
  return loaded(load, (cluster) => {
    const { nodes, seenFrom } = cluster;
    const observer = nodesOf(cluster, [seenFrom])[0]?.name ?? session.value?.node;
    const time = h(When, { time: load.loadedAt });
    const remark = [`${formatCount(nodes.length, 'node')}, seen from ${observer} at `, time];
    return h(Fragment, null,
      h('div', { class: 'stack', role: 'status' }, h(Findings, { cluster, isOutdated })),
      h('div', { class: classes((node || shard) && 'split') },
        h('div', { class: 'stack' },
          h(Card, { title: 'Nodes', remark }, h(NodeTable, { cluster, compact: Boolean(node || shard) })),
          h(Moves, { cluster }),
          h(ShardGrid, { cluster }),
          nodes.length === 1 && h(Growth, { cluster })),
        node && h(NodeDetails, { cluster, name: node, onChange: load.reload }),
        !node && shard && h(GroupDetails, { cluster, name: shard })));
  });
}

export function Screen() {
  return session.value?.allTenants ? h(Status, null) : h(Restricted, { subject: 'the cluster' });
}
