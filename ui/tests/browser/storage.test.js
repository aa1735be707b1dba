/** The screen Storage and cost. */

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { checkScreen, HOSTILE, suite, tableRows } from '../support/browser.js';
import { ODD_NAME, shop } from '../support/metrics.js';
import { eventually, samples } from '../support/node.js';

const DAY = 86_400;
/** The number of samples per series on each of the last four days. */
const HISTORY = [30, 40, 50, 20];
const RECENT = 10;
const PER_SERIES = HISTORY.reduce((sum, count) => sum + count, RECENT);
const start = Math.floor(Date.now() / 1000 / DAY) * DAY - HISTORY.length * DAY;

const config = {
  enable_admin_api: true,
  ui: { cost_per_gib_month: 0.023 },
  limits: {
    out_of_order_time_window: '30d', retention: '400d', retention_rules: [{ match: '{env="dev"}', keep: '30d' }],
  },
  overrides: { hourly: { retention_1h: '5y' } },
};
const { node, pageTest } = suite(async (node) => {
  for (const [day, count] of HISTORY.entries()) {
    await node.write(shop(count, { end: start + (day + 0.9) * DAY, interval: 1200 }));
  }
  await node.write(shop(RECENT));
  await node.write(shop(2), 'trial');
  await node.fetch('/api/v1/admin/flush', { method: 'POST' });
  await node.setRules('shop', { name: 'shop', interval: '1h', rules: [{ alert: 'Down', expr: 'up == 0' }] });
  await node.get('query?query=http_requests_total');
}, { config });

/** @param {string[][]} rows @param {number} column */
const numbers = (rows, column) => rows.map((row) => Number(row[column].replaceAll(',', '')));

pageTest('usage by metric, label and tenant adds up to what was written', async (page) => {
  await page.goto('storage?sort=samples');
  assert.deepEqual(numbers(await tableRows(page, 'Usage'), 3), [12, 5, 4, 2, 1].map((series) => series * PER_SERIES));
  await page.getByText(`for ${(24 * PER_SERIES).toLocaleString('en')} samples`).waitFor();
  await page.getByText('the bucket at $0.023 per GiB').waitFor();
  await page.getByRole('columnheader', { name: /≈.Bytes/ }).waitFor();
  await page.getByLabel('Compare with a week before').check();
  await page.getByRole('cell', { name: 'new' }).first().waitFor();
  await checkScreen(page, 'storage');

  await page.getByRole('button', { name: 'By tenant' }).click();
  await page.getByRole('link', { name: 'trial' }).waitFor();
  assert.deepEqual(numbers(await tableRows(page, 'Usage'), 3), [24 * PER_SERIES, 24 * 2]);
  await page.getByRole('button', { name: 'By label' }).click();
  await page.getByRole('link', { name: HOSTILE }).click();
  await page.getByRole('link', { name: ODD_NAME }).waitFor();
  assert.deepEqual(numbers(await tableRows(page, 'Usage'), 3), [PER_SERIES]);
});

pageTest('the CSV has the rows of all pages', async (page) => {
  await page.goto('storage?offset=3');
  assert.equal((await tableRows(page, 'Usage')).length, 2);
  const [csv] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'CSV' }).click()]);
  assert.equal(readFileSync(await csv.path(), 'utf8').trim().split('\r\n').length, 1 + 5);
});

pageTest('the CSV of tenants charges queries beside storage', async (page) => {
  await page.goto('storage?by=tenant');
  await page.getByRole('columnheader', { name: 'Query CPU' }).waitFor();
  const [csv] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'CSV' }).click()]);
  const [names, values] = readFileSync(await csv.path(), 'utf8').split('\r\n').map((line) => line.split(','));
  for (const name of ['bytes', 'queries', 'queryCpuSeconds']) assert.ok(Number(values[names.indexOf(name)]) > 0, name);
});

pageTest('a bar chooses its day', async (page) => {
  await page.goto('storage');
  await page.locator('.days a').nth(1).click();
  await page.getByText(`for ${24 * HISTORY[1]} samples`).waitFor();
  assert.equal(new URL(page.url()).searchParams.get('day'), new Date((start + DAY) * 1000).toISOString().slice(0, 10));
});

pageTest('unused metrics are those without a rule or a query, and a tick drops one', async (page) => {
  await page.goto('storage?view=unused');
  const names = (await tableRows(page, 'Unused metrics')).map(([name]) => name).sort();
  assert.deepEqual(names, ['http_request_duration_seconds_bucket', 'process_resident_memory_bytes', ODD_NAME]);
  await page.getByLabel(`Drop ${ODD_NAME}`).check();
  await page.getByText(String.raw`regex: "queue\\.length\\+\"ü\""`).waitFor();
  await page.getByText('For pushed series').waitFor();
  await checkScreen(page, 'unused');
});

pageTest('a label that no reader needs gets a proven rule, and a backfill before retention', async (page) => {
  await node.write(['1', '2', '3'].map((pod) =>
    ({ labels: { __name__: 'summed', job: 'a', pod }, samples: samples(2, () => 1) })), 'summing');
  await node.get('query?query=min(summed)by(job)', 'summing');
  const proposed = { record: 'summed:min', expr: 'min by (env, job) (summed)' };
  const check = { record: 'summed:samples_in_time', expr: 'sum by (env) (count_over_time(summed[5m] offset 1m))' };
  const rules = [proposed, check, { alert: 'Low', expr: 'min(summed) < 1' }];
  await node.setRules('sums', { name: 'sums', rules }, 'summing');
  await eventually('the rules are loaded', async () => (await node.get('alerting/rules', 'summing')).total === 3);
  await page.goto('storage?view=unused&t=summing');
  assert.deepEqual((await tableRows(page, 'Unread labels'))[0].slice(0, 2), ['summed: pod', '2']);
  await page.getByText('summed: pod').click();
  await page.getByText(check.expr).waitFor();
  await page.getByText('Come back after an hour').waitFor();
  assert.equal(await page.getByText(/retention_rules|→ min/).count(), 0);
  await node.write([{ labels: { __name__: check.record }, samples: samples(60, () => 6) }], 'summing');
  await page.reload();
  await page.getByText('summed: pod').click();
  await page.getByText(/expr: "min by \(env, job\) \(summed\)".*backfill --tenant.*retention/s).waitFor();
  await page.getByText('min … (summed) → min … (summed:min)').waitFor();
  assert.deepEqual(await page.locator('details dd a').allTextContents(), ['Low'], 'the proposed rule is not to move');
  await checkScreen(page, 'advice');
  await node.get('query?query=sum(ceil(summed))', 'summing');
  await page.reload();
  await page.getByText('No rule for summed: a reader needs its single series.').waitFor();
});

pageTest('the metrics that rules write are not called unused', async (page) => {
  const names = ['ALERTS', 'ALERTS_FOR_STATE', 'job:sent:sum', 'up', 'sent'];
  await node.write(names.map((name) => ({ labels: { __name__: name }, samples: samples(2, () => 1) })), 'ruled');
  await node.setRules('sums', { name: 'sums', rules: [{ record: 'job:sent:sum', expr: 'vector(1)' }] }, 'ruled');
  await eventually('the rule is loaded', async () => (await node.get('alerting/rules', 'ruled')).total === 1);
  await page.goto('storage?view=unused&t=ruled');
  assert.deepEqual((await tableRows(page, 'Unused metrics')).map(([name]) => name), ['sent']);
  await page.getByText('No rule and no known query reads them').waitFor();
});

pageTest('blocks are on a time axis, and name their files', async (page) => {
  await page.goto('storage?view=blocks');
  await page.getByRole('group', { name: 'Blocks on a time axis' }).getByRole('link').first().waitFor();
  await page.getByRole('table', { name: 'Blocks' }).getByRole('link').first().click();
  await page.getByRole('region', { name: 'Details of Block' }).getByText(/series.*\.parquet/).waitFor();
  await checkScreen(page, 'blocks');
});

pageTest('a retention rule without keep_1h keeps rollups as long as its tenant does', async (page) => {
  await page.goto('storage?view=retention&t=hourly');
  assert.deepEqual(await tableRows(page, 'Retention'), [['{env="dev"}', '30d', '5y'], ['All others', '400d', '5y']]);
});

pageTest('a dry run that has failed is tried again', async (page) => {
  await page.route('**/delete_series', (route) => route.abort(), { times: 1 });
  await page.goto('storage?view=retention&delete=up');
  await page.getByRole('dialog').getByRole('button', { name: 'Try again' }).click();
  await page.getByText('This deletes the samples of').waitFor();
}, { allow: [/net::ERR_/] });

pageTest('a delete says what it removes, and waits for the name of the tenant', async (page) => {
  const remaining = async () => (await node.get('series?match[]=up', 'trial')).length;
  await page.goto('storage?view=retention&t=trial');
  assert.deepEqual((await tableRows(page, 'Retention')).map(([series, kept]) => [series, kept]),
    [['{env="dev"}', '30d'], ['All others', '400d']]);
  await page.getByRole('button', { name: 'Delete series' }).click();
  await page.getByLabel('Selector').fill('up{job="db"}');
  await page.getByText('deletes the samples of 1 series of trial from the beginning').waitFor();
  const confirm = page.getByRole('button', { name: 'Delete', exact: true });
  assert(await confirm.isDisabled());
  await page.getByLabel('Type trial to confirm').fill('trial');
  await page.getByLabel('From').fill('yesterday');
  await page.getByRole('alert').getByText('“yesterday” is not a time').waitFor();
  assert(await confirm.isDisabled());
  await page.getByLabel('From').fill('now-1d');
  await page.getByText('deletes the samples of 1 series').waitFor();
  await checkScreen(page, 'delete');
  assert.equal(await remaining(), 2);
  await confirm.click();
  await page.getByRole('table', { name: 'Deletes' }).getByText('Hidden from queries').waitFor();
  assert.equal(await remaining(), 1);
  await checkScreen(page, 'retention');
});

pageTest('a delete among rollups names the whole hours that it removes', async (page) => {
  const expiredUpTo = start + 14 * 3600;
  await page.route('**/delete_series', async (route) => {
    const json = await (await route.fetch()).json();
    json.data.wholeHours = Date.parse(json.data.start) / 1000 < expiredUpTo;
    await route.fulfill({ json });
  });
  await page.goto('storage?view=retention&delete=up&tz=UTC');
  await page.getByLabel('From').fill(String(start + 13.25 * 3600));
  await page.getByLabel('To', { exact: true }).fill(String(start + 15.5 * 3600));
  await page.getByText(/from .* 13:00:00 .* to .* 15:30:00/).waitFor();
  await page.getByLabel('From').fill(String(start + 0.25 * 3600));
  await page.getByLabel('To', { exact: true }).fill(String(start + 13.95 * 3600));
  await page.getByText(/from .* 00:00:00 .* to .* 14:00:00/).waitFor();
  await page.getByRole('alert').getByText('is deleted whole').waitFor();
});
