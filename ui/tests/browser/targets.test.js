/** The Targets screen, on a node that scrapes a server of the test. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { checkScreen, HOSTILE, suite, tableRows } from '../support/browser.js';
import { eventually } from '../support/node.js';

const exporter = createServer(({ url }, response) =>
  response.writeHead(url === '/broken' ? 503 : 200, { 'Content-Type': 'text/plain' }).end('a 1\nb 2\n'));
await once(exporter.listen(0, '127.0.0.1').unref(), 'listening');
const address = `127.0.0.1:${/** @type {import('node:net').AddressInfo} */ (exporter.address()).port}`;

/** @param {string} name @param {object} labels */
function pod(name, labels) {
  return { targets: [address], labels: { __meta_kubernetes_pod_name: name, __meta_scrape: 'true', ...labels } };
}

const job = {
  job_name: 'pods', scrape_interval: '2s',
  static_configs: [
    pod('api', { note: HOSTILE }), pod('web', { __metrics_path__: '/broken' }),
    ...Array.from({ length: 60 }, (_, index) => pod(`batch-${index}`, { __meta_scrape: 'no' })),
  ],
  relabel_configs: [
    { source_labels: ['__meta_kubernetes_pod_name'], target_label: 'instance' },
    { source_labels: ['__meta_scrape'], regex: 'true', action: 'keep' },
    { regex: '__meta_scrape', action: 'labeldrop' },
  ],
};

const { pageTest } = suite((node) => eventually('both targets are scraped', async () => {
  const [pool] = (await node.get('status/targets')).pools;
  return pool?.up === 1 && pool.down === 1;
}), { config: { node_name: 'n1', scrape_configs: [job] } });

pageTest('a failing target comes first, and shows its relabelling', async (page) => {
  // On a busy machine, a scrape may time out.
  const rows = await eventually('the page shows a result of both targets', async () => {
    await page.goto('targets');
    const shown = await tableRows(page, 'Targets');
    return /503/.test(String(shown)) && shown.some(([health]) => health === 'Up') ? shown : undefined;
  });
  assert.deepEqual(rows.map(([health, target, node, samples]) => [health, target.split('\n')[0], node, samples]),
    [['Down', 'web', 'n1', '0'], ['Up', 'api', 'n1', '2']]);
  await page.getByRole('link', { name: 'web' }).click();
  await page.getByText('Sets instance=web').waitFor();
  await page.getByText('Removes __meta_scrape').waitFor();
  await checkScreen(page, 'targets');
});

pageTest('a dropped target is found, with the rule that dropped it', async (page) => {
  await page.goto('targets');
  await page.getByRole('button', { name: 'Dropped 60' }).click();
  await page.getByRole('button', { name: 'Next page' }).click();
  await page.getByText('51–60 of 60').waitFor();
  await page.getByLabel('Search targets').fill('BATCH-42');
  await page.getByRole('row').filter({ hasText: 'pod_name=batch-42' }).getByRole('link').click();
  await page.getByText('Drops the target. Its source value is "no"').waitFor();
  assert.equal(await page.getByText('3. labeldrop').count(), 0);
  await page.goto('targets?t=other');
  await page.getByText('Nothing is scraped for this tenant').waitFor();
  // An answer that has not come is no count of zero.
  await page.route('**/status/targets?*', () => {});
  await page.reload();
  await page.getByRole('button', { name: 'Down', exact: true }).waitFor();
});

pageTest('the rule that drops a scraped metric is given for its job', async (page) => {
  for (const path of ['storage?view=unused&drop=a', 'metrics?m=a']) {
    await page.goto(path);
    if (path.startsWith('metrics')) await page.getByText('Stop sending this metric').click();
    await page.getByText('Add this to the scrape job pods.').waitFor();
    assert.equal(await page.getByText('For pushed series').count(), 0);
  }
});
