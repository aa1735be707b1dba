/** The changes that are offered for clusters that are hard to bring about with real nodes. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { allowedActions, isDrained, withoutNode } from '../../cluster/health.js';

/**
 * A cluster of nodes n1, n2, … The first placement is meta's, the others are shards; the first answering node leads.
 * @param {number} size @param {number[][]} placements @param {number[]} [silent]
 * @returns {import('../../cluster/health.js').Cluster}
 */
function cluster(size, placements, silent = []) {
  return {
    bucket: 's3://metrics', epoch: 1, shards: placements.length - 1, replication: placements[1].length,
    protocolLevel: 8,
    epochs: [{ epoch: 1, shards: placements.length - 1 }], unavailable: null, seenFrom: 1, moves: [],
    nodes: Array.from({ length: size }, (_, index) => ({
      id: index + 1, name: `n${index + 1}`, zone: '', grpc: '', http: '', status: 'active', version: '0.1.0',
      answers: !silent.includes(index + 1), silentSeconds: null, clockOffsetSeconds: 0, protocolLevel: 8, replicas: 0,
      leaders: 0, resources: null,
    })),
    groups: placements.map((nodes, index) => ({
      group: `${index}`, epoch: index === 0 ? null : 1, shard: index === 0 ? null : index - 1, learners: [],
      replicas: nodes.map((node) => ({ node })), members: nodes.map((node) => ({ node })), preferred: null,
      leader: nodes.find((id) => !silent.includes(id)) ?? null,
      voters: nodes, spareVoters: nodes.some((id) => silent.includes(id)) ? 0 : 1,
    })),
  };
}

const THREE = [1, 2, 3];

test('a change is offered only if the other nodes can take over', () => {
  const actions = (/** @type {ReturnType<typeof cluster>} */ all) =>
    all.nodes.map((node) => allowedActions(all, node).join());
  assert.deepEqual(actions(cluster(3, [THREE, THREE])), ['drain', 'drain', 'drain']);
  assert.deepEqual(actions(cluster(3, [THREE, THREE], [3])), ['', '', 'force']);
  assert.deepEqual(actions(cluster(4, [THREE, THREE], [4])), ['', '', '', 'remove']);
  const four = cluster(4, [THREE, THREE]);
  assert.equal(withoutNode(four, four.nodes[0]).after, 3);
  four.nodes[3].status = 'draining';
  assert.equal(actions(four)[3], 'activate,remove');
  assert.equal(withoutNode(four, four.nodes[0]).after, 1);
});

test('a node is drained only once every group is known to do without it', () => {
  const fourth = [{ node: 4 }];
  for (const change of [{ members: fourth }, { replicas: fourth }, { members: null }]) {
    for (const group of [0, 1]) {
      const four = cluster(4, [THREE, THREE]);
      four.nodes[3].status = 'draining';
      assert.equal(isDrained(four, four.nodes[3]), true);
      Object.assign(four.groups[group], change);
      assert.equal(isDrained(four, four.nodes[3]), false);
      assert.deepEqual(allowedActions(four, four.nodes[3]), ['activate']);
    }
  }
});
