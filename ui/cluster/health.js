/**
 * Judges the status of a cluster: how many nodes may fail, and what draining or removing a node would do.
 *
 * *Invariants:* pure; judgements rest on the replicas that vote now, not on those that are planned; a failure is called
 * harmless only if every group has a leader and would keep a majority.
 * *Not here:* the node's own checks of a change, which have the last word.
 */

import { formatCount, formatDuration } from '../core/format.js';

/**
 * @typedef {Record<'uptimeSeconds' | 'cores' | 'load1' | 'memoryBytes' | 'memoryLimitBytes' | 'headBytes'
 *   | 'headLimitBytes' | 'logBytes' | 'diskBytes' | 'diskFreeBytes', number | null>} Resources
 * @typedef {{id: number, name: string, zone: string, grpc: string, http: string, status: 'active' | 'draining',
 *   answers: boolean, silentSeconds: number | null, clockOffsetSeconds: number | null, version: string,
 *   protocolLevel: number, replicas: number, leaders: number | null, resources: Resources | null}} Node
 * @typedef {{group: string, epoch: number | null, shard: number | null}} GroupId
 * @typedef {GroupId & {replicas: {node: number}[], learners: {node: number}[], preferred: number | null,
 *   leader: number | null}} Group
 * @typedef {GroupId & {from: number[], to: number[], bytesDone: number | null, bytesTotal: number | null,
 *   secondsLeft: number | null}} Move
 * @typedef {{bucket: string | null, epoch: number, shards: number, replication: number, protocolLevel: number,
 *   epochs: {epoch: number, shards: number}[], unavailable: string | null, seenFrom: number | null, nodes: Node[],
 *   groups: Group[], moves: Move[]}} Cluster
 * @typedef {{level: 'critical' | 'warning' | 'info' | 'well' | 'unknown', sentence: string, reason: string}} Verdict
 */

/** A node whose clock is further off leads no shard. */
export const MAX_CLOCK_OFFSET = 10;
/** With less free space, a node may be unable to extend its log, and so to vote. */
const MIN_FREE_BYTES = 64 * 2 ** 20;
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
 * The nodes that vote in a group: its placement, without an unfinished move.
 * @param {Cluster} cluster @param {Group} group
 */
export function votersOf(cluster, group) {
  const move = cluster.moves.find((other) => other.group === group.group);
  return [...group.replicas.map(({ node }) => node).filter((node) => !move?.to.includes(node)), ...move?.from ?? []];
}

/**
 * The number of voters that a group can lose; negative without a majority.
 * @param {Cluster} cluster @param {Group} group
 */
export function spareVoters(cluster, group) {
  const voters = votersOf(cluster, group);
  return nodesOf(cluster, voters).filter(({ answers }) => answers).length - (Math.floor(voters.length / 2) + 1);
}

/** `3 shards and meta`. @param {Cluster} cluster @param {Group[]} groups */
function listGroups(cluster, groups) {
  const shards = groups.filter(({ shard }) => shard !== null).length;
  const others = groups.filter(({ shard }) => shard === null).map((group) => `the ${groupName(cluster, group)} group`);
  return conjunction.format([...shards > 0 ? [formatCount(shards, 'shard')] : [], ...others]);
}

/**
 * The shards without a majority. `unavailable` cannot decide that, since it counts planned replicas, but it tells that
 * the shards of an old epoch are flushed and need none.
 * @param {Cluster} cluster
 */
export function lostShards(cluster) {
  return cluster.groups.filter((group) => group.shard !== null && spareVoters(cluster, group) < 0
    && (group.epoch === cluster.epoch || cluster.unavailable));
}

/** @param {Cluster} cluster @returns {Verdict | undefined} */
function outage(cluster) {
  const shards = lostShards(cluster);
  if (shards.length > 0) {
    const reason = `No majority answers for ${listGroups(cluster, shards)}, so requests for those series fail.`;
    return { level: 'critical', sentence: 'Writes and queries fail', reason };
  }
  const lost = cluster.groups.filter((group) => group.shard === null && spareVoters(cluster, group) < 0);
  if (lost.length === 0) return undefined;
  const stopped = lost.map(({ group }) => (group === '0' ? 'flushes and moves' : 'rules'));
  return {
    level: 'critical',
    sentence: `No majority answers for ${listGroups(cluster, lost)}`,
    reason: `Writes and queries continue, but not ${stopped.join(', nor ')}. Start the silent nodes.`,
  };
}

/** @param {Cluster} cluster @param {Group[]} fragile the groups without a spare voter @returns {Verdict} */
function fragility(cluster, fragile) {
  const answering = cluster.nodes.filter(({ answers }) => answers);
  const needed = nodesOf(cluster, fragile.flatMap((group) => votersOf(cluster, group)))
    .filter(({ answers }) => answers);
  const further = answering.length < cluster.nodes.length ? 'further ' : '';
  const isUnreplicated = fragile.every((group) => votersOf(cluster, group).length === 1);
  const active = cluster.nodes.filter(({ status }) => status === 'active').length;
  const remedy = active < 3 && cluster.replication >= 3 ? ' Replication needs three active nodes.' : '';
  return {
    level: 'warning',
    sentence: needed.length === answering.length
      ? `No ${further}node may fail`
      : `${listNames(needed)} must not fail now`,
    reason: isUnreplicated
      ? `There is only one replica of ${listGroups(cluster, fragile)}.${remedy}`
      : `No spare replica answers for ${listGroups(cluster, fragile)}.`,
  };
}

/** The sentence on top of the screen. @param {Cluster} cluster @returns {Verdict} */
export function verdict(cluster) {
  const { nodes, groups } = cluster;
  const failure = outage(cluster);
  if (failure) return failure;
  if (nodes.length === 1) {
    const isLocal = cluster.bucket?.startsWith('file:');
    const sentence = isLocal ? 'Everything is on one node' : 'Recent samples are on one disk';
    return { level: 'info', sentence, reason: 'Writes, queries and rules stop when this node stops.' };
  }
  const fragile = groups.filter((group) => spareVoters(cluster, group) <= 0);
  if (fragile.length > 0) return fragility(cluster, fragile);
  const full = nodes.filter(({ resources }) => (resources?.diskFreeBytes ?? Infinity) < MIN_FREE_BYTES);
  if (full.length > 0) {
    const reason = 'A node with a full disk cannot stand in for another. Free some space.';
    return { level: 'warning', sentence: `The disk is full on ${listNames(full)}`, reason };
  }
  const leaderless = groups.filter(({ leader }) => !nodesOf(cluster, [leader])[0]?.answers);
  if (leaderless.length > 0) {
    const reason = `No leader is known for ${listGroups(cluster, leaderless)}. An election takes a few seconds.`;
    return { level: 'unknown', sentence: 'Wait before you stop a node', reason };
  }
  const spare = groups.reduce((least, group) => Math.min(least, spareVoters(cluster, group)), nodes.length);
  const further = nodes.some(({ answers }) => !answers) ? 'further ' : '';
  return {
    level: further ? 'warning' : 'well',
    sentence: `Any ${spare === 1 ? `one ${further}node` : `${spare} ${further}nodes`} may fail now`,
    reason: 'Every shard would keep a majority of its replicas, so writes, queries and rules would continue.',
  };
}

/** Other things that an operator should know, one sentence each. @param {Cluster} cluster */
export function remarks({ nodes, epochs, shards, protocolLevel, bucket }) {
  const silent = nodes.filter(({ answers }) => !answers);
  const skewed = nodes.filter(({ clockOffsetSeconds }) => Math.abs(clockOffsetSeconds ?? 0) > MAX_CLOCK_OFFSET);
  const behind = nodes.filter((node) => node.protocolLevel === protocolLevel);
  return [
    silent.length > 0 && `${listNames(silent)} ${silent.length === 1 ? 'does' : 'do'} not answer.`,
    skewed.length > 0 && `The clock is more than ${formatDuration(MAX_CLOCK_OFFSET)} off on ${listNames(skewed)}.`,
    behind.length < nodes.length
      && `The protocol level stays at ${protocolLevel} until you upgrade ${listNames(behind)}.`,
    epochs.length > 1
      && `Series are moving to ${formatCount(shards, 'new shard')}; the old ones go once they are flushed.`,
    nodes.length > 1 && bucket?.startsWith('file:')
      && 'The bucket is a directory: history is as safe as its file system.',
  ].filter((remark) => typeof remark === 'string');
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

/** @typedef {'drain' | 'activate' | 'remove' | 'force'} Action */

/** The changes that the node would accept. @param {Cluster} cluster @param {Node} node @returns {Action[]} */
export function allowedActions(cluster, node) {
  // Meta commits every change.
  if (cluster.groups.some((group) => group.group === '0' && spareVoters(cluster, group) < 0)) return [];
  const { others } = withoutNode(cluster, node);
  const canTakeOver = others.length > 0 && others.every(({ answers }) => answers);
  const votes = cluster.groups.some((group) => votersOf(cluster, group).includes(node.id));
  const isAvailable = lostShards(cluster).length === 0;
  const isDraining = node.status === 'draining';
  /** @type {Record<Action, boolean>} */
  const allowed = {
    drain: !isDraining && node.answers && canTakeOver,
    activate: isDraining,
    remove: !votes && (isDraining || !node.answers) && isAvailable,
    force: votes && !node.answers && canTakeOver && isAvailable,
  };
  return /** @type {Action[]} */ (Object.keys(allowed)).filter((action) => allowed[action]);
}
