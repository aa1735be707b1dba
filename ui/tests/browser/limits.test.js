/** The screens of a tenant whose queries are limited in time. */

import { suite } from '../support/browser.js';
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
