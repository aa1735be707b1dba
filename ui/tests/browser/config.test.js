/** The Configuration screen. */

import assert from 'node:assert/strict';
import { checkScreen, HOSTILE, suite, tableRows } from '../support/browser.js';
import { eventually } from '../support/node.js';
import { shop } from '../support/metrics.js';

const config = {
  enable_admin_api: true,
  limits: { ha_cluster_label: HOSTILE },
  overrides: { trial: { max_global_series_per_user: 25, retention: '30d' } },
};
const { node, pageTest } = suite((node) => Promise.all([node.write(shop(2)), node.write(shop(2), 'trial')]),
  { config, flags: ['--query-timeout', '45s'] });

pageTest('a changed setting stands first, with its default and origin', async (page) => {
  await page.goto('config');
  const changed = await tableRows(page, 'Changed');
  const valueOf = (/** @type {string} */ key) =>
    changed.find(([name]) => name.startsWith(`${key}\n`))?.[1].split(/\n+/);
  assert.deepEqual(valueOf('query.timeout'), ['45s', 'default: 2m', 'from flag']);
  assert.equal(valueOf('limits.ha_cluster_label')?.[0], HOSTILE);
  assert.equal(valueOf('query.max_samples'), undefined);
  await page.getByLabel('Search settings').fill('--query-');
  assert.deepEqual(await page.getByRole('main').getByRole('heading').allInnerTexts(), ['Changed', 'Unchanged']);
  await checkScreen(page, 'config');
  await page.getByLabel('Search settings').fill('METROLITH_QUERY_MAX_QUEUED');
  await page.getByRole('table', { name: 'Unchanged' }).getByText('query.max_queued').waitFor();
  await page.getByLabel('Only changed').check();
  await page.getByText('No setting matches').waitFor();
});

pageTest('the tenant nearest to a limit stands first', async (page) => {
  await eventually('the series are counted',
    async () => (await node.get('status/tenant', 'trial')).usage[0].used === 24);
  await page.goto('config?view=tenants');
  const [first, second] = await tableRows(page, 'Tenants');
  assert.deepEqual([first[0], first[1], first[3], second[0]], ['trial', '24 of 25', '30d', 'anonymous']);
  await page.getByRole('link', { name: 'trial' }).click();
  await page.getByText('max_global_series_per_user: 25').waitFor();
  await checkScreen(page, 'tenants');
});

pageTest('the build names its version and the functions that are off', async (page) => {
  await page.goto('config?view=build');
  const { applicationVersion } = await node.get('status/buildinfo');
  await page.getByRole('heading', { name: `Metrolith ${applicationVersion}` }).waitFor();
  await page.getByText('sort_by_label', { exact: true }).waitFor();
  await checkScreen(page, 'build');
});
