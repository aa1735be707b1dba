/**
 * What adding, draining or removing a node takes.
 *
 * *Invariants:* pure.
 * *Not here:* the node's verdict and quorums, and its own checks of a change, which have the last word.
 */

import { formatCount, shellQuote } from '../core/format.js';

/**
 * @typedef {Record<'uptimeSeconds' | 'cores' | 'load1' | 'memoryBytes' | 'memoryLimitBytes' | 'headBytes'
 *   | 'headLimitBytes' | 'logBytes' | 'diskBytes' | 'diskFreeBytes' | 'fsyncSeconds', number | null>
 *   & {roundTripSeconds: Record<number, number>}} Resources
 * @typedef {{id: number, name: string, zone: string, grpc: string, http: string, status: 'active' | 'draining',
 *   answers: boolean, silentSeconds: number | null, clockOffsetSeconds: number | null, version: string,
 *   protocolLevel: number, replicas: number, leaders: number | null, resources: Resources | null}} Node
 * @typedef {{group: string, epoch: number | null, shard: number | null}} GroupId
 * @typedef {GroupId & {replicas: {node: number}[], learners: {node: number}[], preferred: number | null,
 *   members: {node: number}[] | null, leader: number | null, voters: number[], spareVoters: number | null}} Group
 * @typedef {GroupId & {from: number[], to: number[], bytesDone: number | null, bytesTotal: number | null,
 *   secondsLeft: number | null}} Move
 * @typedef {{bucket: string | null, epoch: number, shards: number, replication: number, protocolLevel: number,
 *   epochs: {epoch: number, shards: number}[], unavailable: string | null, seenFrom: number | null, nodes: Node[],
 *   groups: Group[], moves: Move[], verdict?: {problems: Finding[], tolerance: string | null} | null,
 *   nodeAuthentication?: 'none' | 'secret' | 'tls' | 'closed'}} Cluster
 * @typedef {{severity: 'critical' | 'warning', node: string | null, summary: string, action: string,
 *   alert: string}} Finding
 */

const MAX_LISTED_NAMES = 5;
const conjunction = new Intl.ListFormat('en-GB');

/** `n1, n2 and n3`. @param {Node[]} nodes */
export function listNames(nodes) {
  const names = nodes.slice(0, MAX_LISTED_NAMES).map(({ name }) => name);
  const rest = nodes.length - names.length;
  return conjunction.format(rest > 0 ? [...names, formatCount(rest, 'other')] : names);
}

/** @param {Cluster} cluster @param {(number | null)[]} ids */
export function nodesOf(cluster, ids) {
  return cluster.nodes.filter(({ id }) => ids.includes(id));
}

/**
 * `meta`, `alerting`, `shard 3`, or `shard 3 of epoch 1` in an old epoch.
 * @param {Cluster} cluster @param {GroupId} id
 */
export function groupName(cluster, { group, epoch, shard }) {
  if (shard === null) return group === '0' ? 'meta' : 'alerting';
  return epoch === cluster.epoch ? `shard ${shard}` : `shard ${shard} of epoch ${epoch}`;
}

/**
 * The shards without a majority. `unavailable` cannot decide that, since it counts planned replicas, but it tells that
 * the shards of an old epoch are flushed and need none.
 * @param {Cluster} cluster
 */
function lostShards(cluster) {
  return cluster.groups.filter((group) => group.shard !== null && group.spareVoters === null
    && (group.epoch === cluster.epoch || cluster.unavailable));
}

/** Other things that an operator should know, one sentence each. @param {Cluster} cluster */
export function remarks({ epochs, shards, bucket }) {
  return [
    epochs.length > 1
      && `Series are moving to ${formatCount(shards, 'new shard')}; the old ones go once they are flushed. `,
    bucket?.startsWith('file:') && 'The bucket is a directory: history is as safe as its file system.',
  ];
}

/**
 * The outcome of taking a node out of service: the nodes that remain, and the replicas per shard before and after.
 * @param {Cluster} cluster @param {Node} node
 */
export function withoutNode(cluster, node) {
  const others = cluster.nodes.filter(({ id, status }) => id !== node.id && status === 'active');
  const before = Math.max(...cluster.groups.map(({ shard, replicas }) => (shard === null ? 0 : replicas.length)));
  const possible = Math.min(cluster.replication, others.filter(({ answers }) => answers).length);
  // A group always has an odd number of voters.
  return { others, before, after: Math.max(0, possible % 2 === 0 ? possible - 1 : possible) };
}

/**
 * Whether no group needs the node, as for `cluster drain --wait`. A placement changes before its replica moves, and a
 * group that does not answer may have any members.
 * @param {Cluster} cluster @param {Node} node
 */
export function isDrained({ groups, moves }, { id }) {
  return groups.every(({ replicas, members }) => members && ![...replicas, ...members].some(({ node }) => node === id))
    && !moves.some(({ from }) => from.includes(id));
}

/** @typedef {'drain' | 'activate' | 'remove' | 'force'} Action */

/** The changes that the node would accept. @param {Cluster} cluster @param {Node} node @returns {Action[]} */
export function allowedActions(cluster, node) {
  // Meta commits every change.
  if (cluster.groups.some((group) => group.group === '0' && group.spareVoters === null)) return [];
  const { others } = withoutNode(cluster, node);
  const canTakeOver = others.length > 0 && others.every(({ answers }) => answers);
  const votes = cluster.groups.some(({ voters }) => voters.includes(node.id));
  const isAvailable = lostShards(cluster).length === 0;
  const isDraining = node.status === 'draining';
  /** @type {Record<Action, boolean>} */
  const allowed = {
    drain: !isDraining && node.answers && canTakeOver,
    activate: isDraining,
    remove: (node.answers ? isDraining && isDrained(cluster, node) : !votes) && isAvailable,
    force: votes && !node.answers && canTakeOver && isAvailable,
  };
  return /** @type {Action[]} */ (Object.keys(allowed)).filter((action) => allowed[action]);
}

/** The flags that decide who may do what, with the values that need no mention. */
const INHERITED = {
  'web-config-file': '', 'cluster-secret-file': '', 'grpc-tls-cert-file': '', 'grpc-tls-key-file': '',
  'grpc-tls-ca-file': '', 'grpc-tls-server-name': '', 'enable-push-api': 'true', 'enable-otlp-api': 'true',
  'enable-rule-api': 'true', 'enable-reload-api': 'true',
};
const NEW_SECRET = {
  create: '(umask 077; set -C; openssl rand -hex 32 >"$HOME/metrolith-secret")',
  flag: '--cluster-secret-file "$HOME/metrolith-secret"',
};

/**
 * The commands that add two nodes to a single one, and let no client do more than there. `secret` is set if
 * the first node needs one before others can join.
 * @param {Cluster} cluster @param {Record<string, string>} flags those of the first node
 */
export function growthCommands({ nodes: [first], nodeAuthentication }, flags) {
  const secret = nodeAuthentication === 'closed' ? NEW_SECRET : undefined;
  const shared = [
    `--join ${shellQuote(first.grpc)}`,
    flags['config.file'] && `--config ${shellQuote(flags['config.file'])}`,
    ...Object.entries(INHERITED).map(([name, usual]) =>
      (flags[name] ?? usual) !== usual && `--${name}=${shellQuote(flags[name])}`),
    secret?.flag,
  ].filter(Boolean).join(' ');
  const commands = [2, 3, 4].filter((number) => `n${number}` !== first.name).slice(0, 2).map((number) =>
    `metrolith serve --data-dir n${number} --node-name n${number} `
    + `--http 127.0.0.1:${9008 + number} --grpc 127.0.0.1:${9094 + number} ${shared}`);
  return { secret, commands };
}
