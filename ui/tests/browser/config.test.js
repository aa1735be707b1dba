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

pageTest('a limit is changed, refused and reset, and the others stay', async (page) => {
  const apiLimits = async () => (await node.get('admin/tenants/trial/limits')).apiLimits;
  const save = async (/** @type {string} */ text) => {
    await page.getByRole('dialog').getByLabel('max_global_series_per_user').fill(text);
    await page.getByRole('button', { name: 'Save' }).click();
  };
  await page.goto('config?view=tenants&tenant=trial');
  await page.getByRole('button', { name: 'Change max_global_series_per_user: 25' }).click();
  assert.equal(await page.getByRole('button', { name: 'Change retention' }).count(), 0);
  await node.fetch('/api/v1/admin/tenants/trial/limits',
    { method: 'PUT', headers: { 'Content-Type': 'application/json' }, body: '{"request_rate": 70}' });
  await save('many');
  await page.getByRole('dialog').getByRole('alert').getByText('max_global_series_per_user').waitFor();
  await save('500');
  await page.getByRole('table', { name: 'Tenants' }).getByText('of 500').waitFor();
  assert.deepEqual(await apiLimits(), { max_global_series_per_user: '500', request_rate: '70' });
  await page.getByRole('button', { name: 'Change max_global_series_per_user: 500' }).waitFor();
  await page.getByText(/overrides:.*max_global_series_per_user: 500/s).waitFor();
  await page.getByText('A value from the API wins over the file.').waitFor();
  await page.getByRole('button', { name: 'Change max_global_series_per_user: 500' }).click();
  await page.getByText('return to the configured value, 25.').waitFor();
  await save('');
  await page.getByRole('button', { name: 'Change max_global_series_per_user: 25' }).waitFor();
  assert.deepEqual(await apiLimits(), { request_rate: '70' });
}, { allow: [/status of 400/] });

pageTest('a limit that a colleague has changed while its dialog was open stays', async (page) => {
  await page.goto('config?view=tenants&tenant=contested');
  await page.getByRole('button', { name: 'Change request_rate' }).click();
  await page.getByRole('dialog').getByLabel('request_rate').fill('5');
  await node.fetch('/api/v1/admin/tenants/contested/limits',
    { method: 'PUT', headers: { 'Content-Type': 'application/json' }, body: '{"request_rate": 70}' });
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('dialog').getByRole('alert').getByText('in the meantime').waitFor();
  assert.deepEqual((await node.get('admin/tenants/contested/limits')).apiLimits, { request_rate: '70' });
  await node.fetch('/api/v1/admin/tenants/contested/limits', { method: 'DELETE' });
}, { allow: [/status of 409/] });

pageTest('a tenant without data is opened by its name', async (page) => {
  await page.goto('config?view=tenants&search=newcomer');
  await page.getByRole('link', { name: 'Open the limits of newcomer' }).click();
  await page.getByRole('button', { name: 'Change max_global_series_per_user' }).waitFor();
});

pageTest('the build names its version and the functions that are off', async (page) => {
  await page.goto('config?view=build');
  const { applicationVersion } = await node.get('status/buildinfo');
  await page.getByRole('heading', { name: `Metrolith ${applicationVersion}` }).waitFor();
  await page.getByText('sort_by_label', { exact: true }).waitFor();
  await checkScreen(page, 'build');
});
