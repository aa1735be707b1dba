/** The tolerance of clusters that are hard to bring about with real nodes. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { allowedActions, isDrained, tolerance, withoutNode } from '../../cluster/health.js';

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
    })),
  };
}

const THREE = [1, 2, 3];
const FIVE = [1, 2, 3, 4, 5];

test('the weakest group decides how many nodes may fail', () => {
  assert.equal(tolerance(cluster(5, [FIVE, FIVE])), 'Any 2 nodes may fail now');
  assert.equal(tolerance(cluster(5, [FIVE, FIVE], [5])), 'Any one further node may fail now');
  assert.equal(tolerance(cluster(5, [FIVE, THREE])), 'Any one node may fail now');
  assert.equal(tolerance(cluster(5, [FIVE, THREE, [1, 4, 5]], [5])), 'n1 and n4 must not fail now');
  assert.equal(tolerance(cluster(2, [[1], [1], [2]])), 'No node may fail');
  assert.equal(tolerance(cluster(5, [[3, 4, 5], THREE], [4, 5])), 'No further node may fail');
});

test('a replica that is only planned does not count', () => {
  const growing = cluster(3, [THREE, THREE]);
  const progress = { bytesDone: null, bytesTotal: null, secondsLeft: null };
  growing.moves = [{ ...growing.groups[1], from: [], to: [2, 3], ...progress }];
  assert.equal(tolerance(growing), 'n1 must not fail now');
  // The node reports planned replicas on nodes that are still starting as unavailable.
  Object.assign(growing, { nodes: cluster(3, [[1], [1]], [2, 3]).nodes, unavailable: 'shard 0: no majority' });
  growing.groups[0].replicas = [{ node: 1 }];
  assert.equal(tolerance(growing), 'No further node may fail');
});

test('a node that alone has a job must not fail', () => {
  const grown = cluster(3, [THREE, THREE]);
  grown.findings = [{ severity: 'warning', node: 'n1', summary: '', action: '', alert: 'MetrolithWorkUnshared' }];
  assert.equal(tolerance(grown), 'n1 must not fail now');
});

test('nothing is promised without a leader or with a full disk', () => {
  const [electing, full] = [cluster(3, [THREE, THREE]), cluster(3, [THREE, THREE])];
  electing.groups[1].leader = null;
  assert.equal(tolerance(electing), 'Wait before you stop a node');
  full.findings = [{ severity: 'critical', node: 'n2', summary: 'The disk is full.', action: '', alert: '' }];
  assert.equal(tolerance(full), 'Wait before you stop a node');
});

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
