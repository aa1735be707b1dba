/** The Cluster screen, on a cluster that grows to three nodes and loses them again. The tests build on each other. */

import assert from 'node:assert/strict';
import { mkdtempSync, rmSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { checkScreen, suite, tableRows } from '../support/browser.js';
import { eventually, Node, samples } from '../support/node.js';

/** @typedef {import('../support/browser.js').Page} Page */

const bucket = mkdtempSync(join(tmpdir(), 'metrolith-ui-bucket-'));
const config = { bucket: `file://${bucket}`, shards: 4 };
const { node, pageTest } = suite(async () => {}, { config: { ...config, node_name: 'n1', enable_admin_api: true } });
const [spare, second, third] = [new Node(), new Node(), new Node()];
after(async () => {
  await Promise.all([node, spare, second, third].map((one) => one.stop()));
  rmSync(bucket, { recursive: true, force: true });
});

/** @param {Page} page @param {string} name */
const sentence = (page, name) => page.getByRole('heading', { name, exact: true }).waitFor();
/** @param {Page} page @param {string} name */
const replicas = (page, name) =>
  page.getByRole('table', { name: 'Replicas by node and shard' }).getByRole('img', { name }).count();
const write = () => node.write(Array.from({ length: 40 }, (_, index) =>
  ({ labels: { __name__: 'up', instance: `${index}` }, samples: samples(1, () => 1) })));

pageTest('one or two nodes survive no failure', async (page) => {
  await page.goto('cluster?node=n1');
  await sentence(page, 'Writes, queries and rules stop when this node stops');
  await page.getByText(`--join ${node.grpc}`).first().waitFor();
  assert.equal(await page.getByRole('button', { name: /Drain|Remove/ }).count(), 0);
  await spare.start({ config: { ...config, node_name: 'spare', join: node.grpc } });
  await page.getByRole('heading', { name: /^No node may fail|must not fail now$/ }).waitFor();
});

pageTest('one core is counted in the singular', async (page) => {
  await page.route('**/api/v1/cluster?*', async (route) => {
    const response = await route.fetch();
    await route.fulfill({ response, body: (await response.text()).replace(/"cores":[\d.]+/g, '"cores":1') });
  });
  await page.goto('cluster?node=n1');
  await page.getByText(/ on 1 core$/).waitFor();
});

pageTest('a node is drained, activated and removed', async (page) => {
  const change = async (/** @type {string} */ verb) => {
    await page.getByRole('button', { name: `${verb}…` }).click();
    await page.getByRole('dialog').getByRole('button', { name: verb }).click();
    await page.getByRole('dialog').waitFor({ state: 'detached' });
  };
  const status = async () => (await node.get('cluster')).nodes[1]?.status;
  await page.goto('cluster?node=spare');
  await change('Drain');
  assert.equal(await status(), 'draining');
  await change('Activate');
  assert.equal(await status(), 'active');
  await change('Drain');
  await eventually('its replicas have moved', async () => (await node.get('cluster?members=all')).settled);
  await change('Remove');
  await page.getByText('The cluster has no node of this name').waitFor();
  const { verdict } = await eventually('it knows of its removal', async () => {
    const own = await spare.get('cluster');
    return own.nodes.length === 1 && own;
  });
  assert.deepEqual([verdict.problems[0].summary, verdict.tolerance], ['This node was removed from its cluster.', null]);
  await spare.stop();
});

pageTest('with three nodes, any one may fail', async (page) => {
  await second.start({ config: { ...config, node_name: 'n2', join: node.grpc } });
  await third.start({ config: { ...config, node_name: 'n3', join: node.grpc, query: { timeout: '45s' } } });
  await eventually('all replicas are in place', async () => (await node.get('cluster?members=all')).settled);
  await page.goto('cluster');
  await sentence(page, 'Any one node may fail now');
  assert.deepEqual((await tableRows(page, 'Nodes')).map(([name, state, , , count]) => [name, state, count]),
    [['n1', 'Active', '4'], ['n2', 'Active', '4'], ['n3', 'Active', '4']]);
  await checkScreen(page, 'cluster');
});

pageTest('a node shows its fsync time and its round trips, the longest in the table', async (page) => {
  await page.route('**/api/v1/cluster?*', async (route) => {
    const json = await (await route.fetch()).json();
    const [own, near, far] = json.data.nodes;
    own.resources = { ...own.resources, fsyncSeconds: 1.9998, roundTripSeconds: { [near.id]: 0.012, [far.id]: 0.35 } };
    far.resources = null;
    await route.fulfill({ json });
  });
  await page.goto('cluster');
  const times = (await tableRows(page, 'Nodes')).map((cells) => cells.slice(-3, -1).join().replace(/\s/g, ' '));
  assert.deepEqual([times[0], times[2]], ['2 s,350 ms to n3', '–,–']);
  await page.goto('cluster?node=n1');
  await page.getByText(/^350\sms to n3, 12\sms to n2$/).waitFor();
});

pageTest('Configuration names the settings in which nodes differ', async (page) => {
  await page.goto('config');
  const rows = await tableRows(page, 'Different between nodes');
  assert.deepEqual(rows.map((cells) => cells.join(': ').replace(/\n+/g, '; ')).sort(),
    ['enable_admin_api: true on n1; false on n2, n3', 'query.timeout: 2m on n1, n2; 45s on n3']);
});

pageTest('the queries of all nodes are added up, and one is stopped through another node', async (page) => {
  await Promise.all([node, second, third].map((one) => one.get('query?query=everywhere')));
  // The query runs until its answer has been read, and this answer is too large for the sockets' buffers.
  const query = Array.from({ length: 60 }, (_, copy) => `absent(none{copy="${copy}"}) / 3`).join(' or ');
  const range = new URLSearchParams({ query, start: '0', end: '10000', step: '1' });
  const response = await second.fetch(`/api/v1/query_range?${range}`, { headers: { 'Accept-Encoding': 'identity' } });
  const [{ id }] = await node.get('status/active_queries?all_nodes=true');
  assert.deepEqual(await node.get('status/active_queries?all_nodes=true', 'other'), []);
  await assert.rejects(
    node.fetch(`/api/v1/status/active_queries/${id}?node=n2`, { method: 'DELETE', tenant: 'other' }), /404/);
  await page.goto('queries?sort=count');
  assert.equal((await tableRows(page, 'Finished queries'))[0][5], '3');
  await page.getByRole('row', { name: 'n2' }).getByRole('button', { name: 'Stop' }).click();
  await page.getByRole('dialog').getByRole('button', { name: 'Stop' }).click();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await assert.rejects(response.arrayBuffer());
});

pageTest('a drain warns of fewer replicas, and does nothing before it is confirmed', async (page) => {
  await page.goto('cluster?node=n3');
  await page.getByRole('button', { name: 'Drain…' }).click();
  const dialog = page.getByRole('dialog', { name: 'Drain: n3' });
  await dialog.getByText('Each shard is left with 1 replica instead of 3').waitFor();
  assert(await dialog.getByRole('button', { name: 'Drain' }).isDisabled());
  await dialog.getByRole('button', { name: 'Cancel' }).click();
  assert.equal((await node.get('cluster')).nodes[2].status, 'active');
});

pageTest('after one failure the cluster works, and no further node may fail', async (page) => {
  await page.goto('cluster?node=n3');
  await sentence(page, 'Any one node may fail now');
  await third.stop();
  await sentence(page, 'No further node may fail');
  await page.locator('.verdict', { hasText: 'MetrolithNodeUnreachable' }).getByRole('heading', { name: 'n3' })
    .waitFor();
  await page.getByRole('link', { name: /3 nodes, \d problem/ }).waitFor();
  const runbook = await page.getByRole('link', { name: 'MetrolithNodeUnreachable' }).evaluate((link) => String(link));
  assert.equal(runbook, `${node.url}/runbook#metrolithnodeunreachable`);
  // Four shards, meta and alerting.
  assert.equal(await replicas(page, 'missing'), 6);
  await eventually('a write succeeds', () => write().then(() => true, () => false));
  await checkScreen(page, 'cluster silent');
  await page.getByRole('button', { name: 'Remove by force…' }).click();
  await page.getByLabel('Accept fewer replicas').check();
  assert(await page.getByRole('button', { name: 'Remove by force', exact: true }).isDisabled());
  await page.getByLabel('Type n3 to confirm').waitFor();
  await page.goto('queries');
  await page.getByText('the queries of node n3 are out of reach').waitFor();
});

pageTest('after two failures it fails, and without the node the state is unknown', async (page) => {
  await second.stop();
  await page.goto('cluster?node=n2');
  await page.locator('.verdict').first().waitFor();
  const headings = await page.locator('.verdict').getByRole('heading').allInnerTexts();
  assert.match(headings[0], /^Writes and queries fail/, 'the first answer shows the outage');
  assert.doesNotMatch(headings.join(), /may fail/);
  assert.equal(await page.getByRole('button', { name: /Drain|Remove/ }).count(), 0);
  await assert.rejects(node.get('query?query=up'), /503/);
  await node.stop();
  await sentence(page, 'The state of the cluster is unknown');
}, { allow: [/status of 503/, /net::ERR_/] });
