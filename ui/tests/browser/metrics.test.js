/** The Metrics screen. */

import assert from 'node:assert/strict';
import { checkScreen, HOSTILE, paste, settled, suite, tableRows, typeSlowly } from '../support/browser.js';
import { samples } from '../support/node.js';
import { ODD_NAME, shop } from '../support/metrics.js';

const { node, pageTest } = suite(async (node) => {
  const retired = { labels: { __name__: 'retired' }, samples: samples(3, () => 1, { end: Date.now() / 1000 - 7200 }) };
  await node.write([...shop(), retired]);
  await node.fetch('/api/v1/admin/flush', { method: 'POST' });
  await node.setRules('shop', { name: 'shop', interval: '1h', rules: [{ alert: 'Down', expr: 'up == 0' }] });
  await node.get('query?query=http_requests_total');
  await node.write(Array.from({ length: 120 }, (_, index) =>
    ({ labels: { __name__: `metric_${index}` }, samples: samples(1, () => 1) })), 'many');
  await node.write([
    ['node_memory_MemAvailable_bytes', 'node', ''], ['node_memory_MemFree_bytes', 'node', ''],
    ['node_filesystem_avail_bytes', 'node', 'Filesystem space available to non-root users in bytes.'],
    ['node_load1', 'node', '1m load average.'], ['node_load1', 'other', ''], ['app_queue_depth', 'app', ''],
  ].map(([name, job, help]) =>
    ({ labels: { __name__: name, job }, type: 'gauge', help, samples: samples(1, () => 1) })), 'host');
}, { config: { enable_admin_api: true, ui: { cost_per_gib_month: 0.02 } } });

/** @param {import('../support/browser.js').Page} page @param {string} count */
async function namesOf(page, count) {
  await page.getByText(count, { exact: true }).waitFor();
  return (await tableRows(page, 'Metrics')).map(([cell]) => cell.split('\n')[0]);
}

pageTest('metrics are found by name, help, type and labels', async (page) => {
  await page.goto('metrics');
  const rows = await tableRows(page, 'Metrics');
  assert.deepEqual(rows.map((row) => row[2]), ['12', '5', '4', '2', '1']);
  assert.deepEqual(rows.map((row) => row[5]), ['–', '–', '–', '1', '–']);
  assert.deepEqual(rows.map((row) => row[6].endsWith('ago')), [true, false, false, false, false]);
  for (const row of rows) assert.match(row[3], /^[\d.,]+\s(Ki)?B\s+<\s\$0\.01 a month$/);
  const field = page.getByLabel('Search metrics');
  await field.fill('HTTP');
  assert.deepEqual(await namesOf(page, '2 metrics'), ['http_requests_total', 'http_request_duration_seconds_bucket']);
  await field.fill('last byte');
  assert.deepEqual(await namesOf(page, '1 metric'), ['http_request_duration_seconds_bucket']);
  await field.fill('job!=api');
  await field.press('Enter');
  assert.deepEqual(await namesOf(page, '3 metrics'), ['process_resident_memory_bytes', ODD_NAME, 'up']);
  await page.goto('metrics?type=counter');
  assert.deepEqual(await namesOf(page, '1 metric'), ['http_requests_total']);
});

pageTest('each word of a search may stand anywhere in the name or the help', async (page) => {
  for (const [words, name] of [
    ['available memory', 'node_memory_MemAvailable_bytes'], ['queue  depth ', 'app_queue_depth'],
    ['Space avail_bytes', 'node_filesystem_avail_bytes'],
  ]) {
    await page.goto('metrics?t=host');
    await page.getByLabel('Search metrics').focus();
    await typeSlowly(page, words);
    assert.deepEqual(await namesOf(page, '1 metric'), [name]);
  }
  await page.getByLabel('Search metrics').fill('queue memory');
  await page.getByText('No metric matches in this range').waitFor();
  await page.goto('metrics?t=many&search=1+metric&sort=alpha&offset=38');
  assert.deepEqual(await namesOf(page, '39 metrics'), ['metric_91']);
});

pageTest('a pasted selector finds its metric, and counts only its series', async (page) => {
  await page.goto('metrics?t=host');
  await page.getByLabel('Search metrics').focus();
  await paste(page, '    node_load1{job="node"}\n');
  await page.keyboard.press('Enter');
  assert.deepEqual(await namesOf(page, '1 metric'), ['node_load1']);
  await page.getByRole('link', { name: 'node_load1' }).click();
  await page.getByText('gauge · 1 series').waitFor();

  // This field has no search for words.
  await page.goto('storage?t=host&by=metric');
  await page.getByLabel('Count only some series').focus();
  await paste(page, 'node_load1{job="node"}');
  await page.keyboard.press('Enter');
  await page.getByRole('button', { name: 'Remove __name__="node_load1"' }).waitFor();
  await page.getByRole('button', { name: 'Remove job="node"' }).waitFor();
});

pageTest('an empty list says what to do, and a long one has pages', async (page) => {
  await page.goto('metrics?search=http_reqeusts_total');
  await page.getByRole('link', { name: 'http_requests_total' }).waitFor();
  await page.getByLabel('Search metrics').fill('retired');
  await page.getByRole('link', { name: 'Search the last year' }).click();
  assert.deepEqual(await namesOf(page, '1 metric'), ['retired']);
  const names = Array.from({ length: 120 }, (_, index) => `metric_${index}`).sort();
  for (const sort of ['series', 'alpha']) {
    await page.goto(`metrics?t=many&sort=${sort}&offset=50`);
    assert.deepEqual(await namesOf(page, '120 metrics'), names.slice(50, 100));
  }
  await page.getByRole('button', { name: 'Next page' }).click();
  assert.deepEqual(await namesOf(page, '101–120 of 120'), names.slice(100));
  await page.getByLabel('Search metrics').fill('job=~"("');
  await page.keyboard.press('Enter');
  await page.getByRole('alert').waitFor();
  assert.equal(await page.getByRole('table').count(), 0, 'the answer to another filter stays');
  await page.goto('metrics?match=job');
  await page.getByRole('alert').getByText('“job” is not a matcher').waitFor();
}, { allow: [/status of 400/] });

pageTest('an opened metric shows its graph and labels, and a value narrows it', async (page) => {
  await page.goto('metrics');
  await page.getByRole('link', { name: 'http_requests_total' }).click();
  const details = page.getByRole('region', { name: 'Details of http_requests_total' });
  await details.getByRole('link', { name: '4 values' }).waitFor();
  await details.getByRole('group', { name: 'Rate per second' }).waitFor();
  await checkScreen(page, 'metrics');
  await details.getByRole('link', { name: '/cart', exact: true }).click();
  await details.getByText('counter · 3 series').waitFor();
  const link = new URL(await details.getByRole('link', { name: 'Explore' }).getAttribute('href') ?? '', page.url());
  assert.equal(link.searchParams.get('q'), 'sum(rate(http_requests_total{handler="/cart"}[5m]))');
  await page.keyboard.press('Escape');
  await details.waitFor({ state: 'detached' });
  assert.equal(await page.locator(':focus').innerText(), 'http_requests_total');
});

pageTest('foreign text stays text, and looking at a metric is not a use of it', async (page) => {
  await page.goto(`metrics?m=${encodeURIComponent(ODD_NAME)}`);
  const details = page.getByRole('region', { name: `Details of ${ODD_NAME}` });
  await details.getByRole('paragraph').getByText(HOSTILE, { exact: true }).waitFor();
  await details.getByRole('link', { name: HOSTILE }).click();
  await page.getByText('1 metric', { exact: true }).waitFor();
  await details.getByRole('group', { name: 'Values' }).waitFor();
  await settled(page);
  assert.equal(await details.getByText('no result').count(), 0);
  const found = await node.fetch('/api/v1/search/metric_names?include_stats=true&search[]=queue.');
  assert.match(await found.text(), /"last_queried":null/);
});
