/** The screens of a tenant whose queries are limited in time. */

import { checkScreen, suite } from '../support/browser.js';
import { samples } from '../support/node.js';

const overrides = { short: { max_total_query_length: '30d' }, recent: { max_query_lookback: '1h' } };
const { pageTest } = suite(async (node) => {
  for (const tenant of Object.keys(overrides)) {
    await node.write([{ labels: { __name__: 'up' }, samples: samples(30, () => 1) }], tenant);
    await node.setRules('shop', { name: 'targets', rules: [{ alert: 'Down', expr: 'up == 0' }] }, tenant);
  }
}, { config: { overrides } });

pageTest('the calendar shows the days that the limits allow', async (page) => {
  for (const [tenant, limit] of [['short', '30d (the limit max_total'], ['recent', '1h (the limit max_query']]) {
    await page.goto(`rules?t=${tenant}&search=Down`);
    await page.getByRole('link', { name: 'Down', exact: true }).click();
    await page.getByText(`The calendar covers only ${limit}`).waitFor();
  }
});

pageTest('Explore names the limit that hides a part of the range', async (page) => {
  const note = 'The limit max_query_lookback hides samples older than 1h.';
  await page.goto('explore?t=recent&q=up&from=now-6h&to=now');
  await page.locator('.facts').getByText(note).waitFor();
  await checkScreen(page, 'explore lookback');
  await page.goto('explore?t=recent&q=up&from=now-6h&to=now-3h');
  await page.getByText(`No result. ${note}`).waitFor();
  await page.goto('explore?t=recent&q=absent_metric&from=now-30m&to=now');
  await page.getByText('No metric is called absent_metric').waitFor();
  await page.getByText('Complete', { exact: true }).waitFor();
});
