/** The Queries screen. */

import assert from 'node:assert/strict';
import { checkScreen, HOSTILE, suite, tableRows } from '../support/browser.js';
import { shop } from '../support/metrics.js';

const HOSTILE_QUERY = `up{job=${JSON.stringify(HOSTILE)}}`;
const FAILING_QUERY = 'up + on () http_requests_total';
const RANGE_QUERY = 'sum by (handler) (rate(http_requests_total[5m]))';
const end = Math.floor(Date.now() / 1000);

const { node, pageTest } = suite(async (node) => {
  await node.write(shop());
  const range = new URLSearchParams({ query: RANGE_QUERY, start: `${end - 3600}`, end: `${end}`, step: '60' });
  for (let run = 0; run < 3; run += 1) await node.get(`query_range?${range}`);
  await node.get(`query?query=${encodeURIComponent(HOSTILE_QUERY)}`);
  await node.get('query?query=other_tenants_metric', 'trial');
  await assert.rejects(node.get(`query?query=${encodeURIComponent(FAILING_QUERY)}`), /422/);
}, { config: { enable_admin_api: true } });

pageTest('finished queries are added up, sorted and opened in Explain', async (page) => {
  await page.goto('queries?sort=count');
  const rows = await tableRows(page, 'Finished queries');
  assert.deepEqual(rows.map((row) => [row[0].split('\n')[0], row[5], row[6]]).sort(),
    [[RANGE_QUERY, '3', '0'], [FAILING_QUERY, '1', '1'], [HOSTILE_QUERY, '1', '0']]);
  assert.equal(rows[0][5], '3');
  const link = new URL(await page.getByRole('link', { name: RANGE_QUERY }).getAttribute('href') ?? '', page.url());
  assert.deepEqual(['q', 'view', 'step'].map((name) => link.searchParams.get(name)), [RANGE_QUERY, 'explain', '1m']);
  await page.getByRole('button', { name: 'All tenants' }).click();
  assert.match(await page.getByRole('link', { name: 'other_tenants_metric' }).getAttribute('href') ?? '', /t=trial/);
});

pageTest('a finished query names each of its senders', async (page) => {
  for (const dashboard of ['pods', 'nodes']) {
    const headers = { 'X-Dashboard-Uid': dashboard, 'X-Panel-Id': '7' };
    await node.fetch('/api/v1/query?query=shared', { tenant: 'panels', headers });
  }
  await page.goto('queries?t=panels');
  const [[query]] = await tableRows(page, 'Finished queries');
  for (const sender of ['127.0.0.1 / pods / 7', '127.0.0.1 / nodes / 7']) assert.ok(query.includes(sender), query);
});

pageTest('a running query appears by itself and is stopped', async (page) => {
  await page.goto('queries');
  await page.getByText('No query is running').waitFor();
  // The query runs until its answer has been read, and this answer is too large for the sockets' buffers.
  const query = `label_replace(sqrt(http_requests_total @ ${end}), "copy", "1", "", "")`;
  const copies = [1, 2, 3, 4].map((copy) => query.replace('"1"', `"${copy}"`)).join(' or ');
  const range = new URLSearchParams({ query: copies, start: `${end - 10_000}`, end: `${end}`, step: '1' });
  const response = await node.fetch(`/api/v1/query_range?${range}`, { headers: { 'Accept-Encoding': 'identity' } });
  const stop = page.getByRole('table', { name: 'Running queries' }).getByRole('button', { name: 'Stop' });
  await stop.waitFor();
  await checkScreen(page, 'queries');
  await stop.click();
  const dialog = page.getByRole('dialog', { name: 'Stop this query' });
  await dialog.getByText('127.0.0.1 gets an error instead of a result').waitFor();
  assert.equal((await node.get('status/active_queries')).length, 1);
  await dialog.getByRole('button', { name: 'Stop' }).click();
  await dialog.waitFor({ state: 'detached' });
  await assert.rejects(response.arrayBuffer());
  await page.getByText('No query is running').waitFor();
});

pageTest('a query is blocked with a reason, and allowed again', async (page) => {
  await node.get('query?query=costly', 'blocking');
  await page.goto('queries?t=blocking');
  await page.getByRole('button', { name: 'Block…' }).click();
  await page.getByLabel('Reason').fill('too slow');
  await page.getByRole('button', { name: 'Block', exact: true }).click();
  await page.getByRole('button', { name: 'Lift…' }).click();
  await assert.rejects(node.get('query?query=costly', 'blocking'), /400/);
  await page.getByRole('button', { name: 'Lift', exact: true }).click();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await node.get('query?query=costly', 'blocking');
});

pageTest('under All tenants, a block names its tenant and is listed', async (page) => {
  await node.get('query?query=wasteful', 'neighbour');
  await page.goto('queries?scope=all');
  await page.getByRole('row', { name: 'wasteful' }).getByRole('button', { name: 'Block…' }).click();
  await page.getByRole('dialog', { name: 'Block this query of neighbour' }).getByLabel('Reason').fill('too slow');
  await page.getByRole('button', { name: 'Block', exact: true }).click();
  await page.getByRole('row', { name: 'neighbour · too slow' }).getByRole('button', { name: 'Lift…' }).click();
  await assert.rejects(node.get('query?query=wasteful', 'neighbour'), /400/);
  await page.getByRole('button', { name: 'Lift', exact: true }).click();
  await page.getByRole('dialog').waitFor({ state: 'detached' });
  await node.get('query?query=wasteful', 'neighbour');
});
