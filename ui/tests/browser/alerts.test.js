/** The screen Alerts. */

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { checkScreen, HOSTILE, PHONE, settled, suite } from '../support/browser.js';
import { evaluateOnce, fakeAlertmanager, incidentConfig, startIncident, steady } from '../support/incident.js';
import { samples } from '../support/node.js';

/** @typedef {import('playwright-core').Page} Page */

const alertmanager = await fakeAlertmanager('odd');
const { node, pageTest } = suite(startIncident, { config: incidentConfig([alertmanager]) });

/** @param {Page} page @param {string} text */
const row = (page, text) => page.getByRole('row').filter({ hasText: text });
/** @param {Page} page */
const names = (page) => page.locator('.lead .row-link').allTextContents();

/** The names of the lines of the focused graph, read with the arrow keys. @param {Page} page */
async function readGraph(page) {
  await page.locator(':focus .plot canvas').waitFor();
  await page.keyboard.press('ArrowLeft');
  await page.locator('.tooltip li').first().waitFor();
  return page.locator('.tooltip li .grow').allTextContents();
}

pageTest('the list and an alert fit both sizes and themes', async (page) => {
  await page.goto(`alerts?show=ended&match=${encodeURIComponent('team=~"payments|platform"')}`);
  await row(page, 'PodRestartsOften').getByRole('img', { name: 'Fired in 4 periods' }).waitFor();
  await row(page, 'QueueBacklog').getByRole('img', { name: 'well' }).waitFor();
  await row(page, 'NodeDown').getByText('The query has no data now').waitFor();
  await row(page, 'CheckoutLatencyHigh').getByRole('cell', { name: alertmanager, exact: true }).waitFor();
  await page.getByRole('button', { name: /^1 pending next to fire: NodeMemoryHigh, in/ }).waitFor();
  assert.deepEqual((await names(page)).slice(0, 3),
    ['CheckoutLatencyHigh', 'PostgresReplicationLag', 'DiskFillsWithinADay']);
  await checkScreen(page, 'alerts');

  await page.getByRole('link', { name: 'CheckoutLatencyHigh' }).click();
  const panel = page.getByRole('region', { name: 'CheckoutLatencyHigh' });
  await panel.getByText('Firing: 3 alerts').waitFor();
  await panel.getByText(`Alertmanager ${alertmanager} took 3 alerts`).waitFor();
  await panel.getByText(/It fired on [12] days?/).waitFor();
  await row(page, 'handler=/cart').getByText(/^value 1\.\d+\ss, since/).waitFor();
  await row(page, 'handler=/payment').getByText(/, at most (1\.9|2)[\d.]*\ss$/).waitFor();
  assert.equal(await panel.getByRole('link', { name: 'Runbook' }).getAttribute('href'),
    'https://wiki.example/checkout');
  await checkScreen(page, 'alert');
});

pageTest('the keyboard alone leads from an alert to its graph and to Explore', async (page) => {
  await page.goto('alerts');
  await page.getByRole('link', { name: 'CheckoutLatencyHigh' }).waitFor();
  await page.keyboard.press('j');
  await page.keyboard.press('Enter');
  const graph = page.getByRole('group', { name: 'Graph of CheckoutLatencyHigh' });
  await graph.locator('.plot canvas').waitFor();
  const stops = ['Silence', 'Explore', 'What else changed?', 'Runbook', 'Copy as text', 'graph'];
  for (const _stop of stops) await page.keyboard.press('Tab');
  assert.deepEqual((await readGraph(page)).sort(), ['/cart', '/checkout', '/payment']);

  await page.getByRole('link', { name: 'handler=/cart' }).waitFor();
  await page.keyboard.press('j');
  assert.equal(await page.locator(':focus').textContent(), 'handler=/cart');
  await page.keyboard.press('Escape');
  await graph.waitFor({ state: 'detached' });
  assert.equal(await page.locator(':focus').textContent(), 'CheckoutLatencyHigh');
  await page.keyboard.press('Enter');
  await graph.waitFor();
  await page.keyboard.press('e');
  await page.waitForURL('**/explore?*');
  const { q, from, to } = Object.fromEntries(new URL(page.url()).searchParams);
  assert.equal(q, 'max by (job, region, handler) (\n  request_p99_seconds\n)');
  assert.equal(Date.parse(to) - Date.parse(from), 3_600_000);
});

pageTest('a link opens one alert, which is copied as text', async (page) => {
  const { alerts: [{ fingerprint }] } = await node.get('alerting/instances?search=/cart');
  await page.goto(`alerts?alert=${fingerprint}`);
  await page.getByRole('button', { name: 'Copy as text' }).click();
  const text = await page.evaluate(() => navigator.clipboard.readText());
  assert.match(text, /^CheckoutLatencyHigh\n.*handler="\/cart".* = 1\.\d+, firing, active since .*\(UTC\+\d\)/s);
  assert(text.includes(`${alertmanager} took it`) && text.endsWith(page.url()), text);
  await page.getByRole('group', { name: 'Graph of' }).focus();
  assert.equal((await readGraph(page)).length, 1);
  await page.locator('.actions a[href*="only="]').click();
  await page.getByRole('button', { name: '/checkout, hidden' }).waitFor();
  await page.getByRole('button', { name: '/cart', exact: true }).waitFor();
  await page.goBack();
  await page.getByRole('button', { name: 'Close' }).click();
  await page.getByRole('link', { name: 'KafkaConsumerLag' }).waitFor();
}, { viewport: PHONE, permissions: ['clipboard-read'] });

pageTest('the link in a notification leads on to the graph and to its alert', async (page) => {
  await page.goto(`${node.url}/graph?g0.expr=${encodeURIComponent('lag_seconds > 600')}&g0.tab=1`);
  await page.getByRole('link', { name: 'Show the graph' }).click();
  await page.getByRole('region', { name: 'Graph of A' }).waitFor();
  await page.goBack();
  await page.getByRole('link', { name: 'Open the alert PostgresReplicationLag' }).click();
  await page.getByRole('group', { name: 'Graph of PostgresReplicationLag' }).waitFor();
});

pageTest('counts, matchers and words filter, and a bad matcher shows no alerts', async (page) => {
  await page.goto('alerts');
  await page.getByRole('button', { name: '11 warning' }).click();
  await page.getByRole('link', { name: 'CheckoutLatencyHigh' }).waitFor({ state: 'detached' });
  await page.getByLabel('Filter alerts').fill('instance=web-03');
  await page.keyboard.press('Enter');
  await page.getByRole('link', { name: 'KafkaConsumerLag' }).waitFor({ state: 'detached' });
  await page.getByRole('button', { name: '2 warning' }).waitFor();
  assert.deepEqual(await names(page), ['DiskFillsWithinADay', 'PodRestartsOften']);
  await page.getByRole('button', { name: 'Group by rule' }).click();
  await page.getByRole('button', { name: 'No grouping' }).click();
  await row(page, 'PodRestartsOften').getByText('instance=web-03').waitFor();
  await page.getByLabel('Filter alerts').fill('no such word');
  await page.getByText(/^9 rules, last evaluated/).waitFor();
  await page.goto('alerts?match=team');
  await page.getByRole('alert').getByText('“team” is not a matcher').waitFor();
  assert.deepEqual(await names(page), []);
});

pageTest('single alerts have their sections, and the past of a row follows the search', async (page) => {
  await page.goto('alerts?by=none&show=ended');
  await row(page, 'QueueBacklog').getByRole('cell', { name: 'ended', exact: true }).waitFor();
  await page.getByRole('button', { name: '1 pending', expanded: false }).click();
  await row(page, 'NodeMemoryHigh').getByRole('img', { name: 'pending' }).waitFor();
  await page.goto('alerts?search=web-04');
  await page.getByRole('link', { name: 'PodRestartsOften' }).click();
  await page.getByText(/It fired on 1 day/).waitFor();
  assert.doesNotMatch(await page.locator('.events').first().innerText(), /\d alerts|web-0[0-3]/);
});

pageTest('rules are grouped by a label, and an opened row keeps to its value', async (page) => {
  await page.goto('alerts');
  await page.getByRole('button', { name: 'Group by rule' }).click();
  await page.getByRole('button', { name: 'Group by instance' }).click();
  await page.getByRole('heading', { name: 'instance=web-04' }).waitFor();
  const texts = await page.locator('.alerts :is(h2, .lead .row-link)').allTextContents();
  assert.deepEqual(texts.slice(0, 4),
    ['Without instance', 'CheckoutLatencyHigh', 'instance=web-00', 'PostgresReplicationLag']);
  assert.deepEqual(texts.slice(-2), ['instance=web-04', 'PodRestartsOften']);
  // Only web-00 has a past.
  await row(page, 'PodRestartsOften').first().getByRole('img', { name: 'Fired in 4 periods' }).waitFor();
  await row(page, 'PodRestartsOften').last().getByRole('img', { name: 'Fired in 1 period' }).waitFor();
  const calendar = page.waitForRequest((request) => /count_over_time.*86400s/.test(request.postData() ?? ''));
  await page.getByRole('link', { name: 'PodRestartsOften' }).last().click();
  await page.getByRole('region', { name: 'PodRestartsOften' }).getByText('instance=web-04').waitFor();
  assert.doesNotMatch(await page.locator('.events').first().innerText(), /\d alerts|web-0[0-3]/);
  assert.match(decodeURIComponent((await calendar).postData() ?? ''), /instance="web-04"/);
  await checkScreen(page, 'alerts by label');
  assert.deepEqual(await page.locator('.instance .row-link').allTextContents(), ['instance=web-04']);
});

pageTest('failing rules and notifications show, and foreign text stays text', async (page) => {
  await page.goto('alerts?t=odd');
  await page.getByText('There is no alerting rule').waitFor();
  await node.write([steady('odd', { [HOSTILE]: HOSTILE }, 2), steady('odd', { other: 'x' }, 0)], 'odd');
  const annotations = { summary: HOSTILE, [HOSTILE]: HOSTILE, runbook_url: 'javascript:console.log("run")' };
  const rules = [{ alert: HOSTILE, expr: 'odd > 1', annotations }, { alert: 'Broken', expr: 'odd / on () odd' }];
  await evaluateOnce(node, [[HOSTILE, { name: HOSTILE, rules }]],
    ({ firing, failing }) => firing + failing === 2, 'odd');

  await row(page, 'The rule fails, so its alerts are unknown: found duplicate')
    .getByRole('img', { name: 'unknown' }).waitFor();
  await page.getByRole('cell', { name: `${alertmanager} (1 failed)`, exact: true }).waitFor();
  await page.getByRole('link', { name: HOSTILE }).click();
  const panel = page.getByRole('region', { name: HOSTILE });
  await panel.getByText(`${HOSTILE}=${HOSTILE}`).waitFor();
  await panel.getByText(`Sending it to ${alertmanager} failed`).first().waitFor();
  await panel.getByText(annotations.runbook_url).waitFor();
  await panel.getByRole('group', { name: 'Graph of' }).focus();
  assert.equal((await readGraph(page)).length, 1);
  await settled(page);
  const silence = `[href^="http://${alertmanager}/#/silences/new?filter="]`;
  const { hash } = new URL(await panel.locator(silence).getAttribute('href') ?? '');
  assert(decodeURIComponent(hash).includes(`alertname=${JSON.stringify(HOSTILE)}`), hash);
  assert.equal(await page.locator(`main :is(script, img, a:not([href^="./"], ${silence}), [role=alert])`).count(), 0);

  await panel.getByRole('link', { name: `${HOSTILE} / ${HOSTILE}` }).click();
  await page.getByRole('table', { name: 'Rules' }).getByRole('link', { name: HOSTILE }).click();
  await panel.getByText(annotations.runbook_url).waitFor();
  assert.equal(await page.locator('main :is(script, img, a:not([href^="./"]))').count(), 0);
});

pageTest('an unknown severity stands before info, and an emergency first', async (page) => {
  const rules = [['A', 'info'], ['B', 'major'], ['C', 'warning'], ['D', 'emergency']]
    .map(([alert, severity]) => ({ alert, expr: 'vector(1)', labels: { severity } }));
  await evaluateOnce(node, [['a', { name: 'words', interval: '1h', rules }]], ({ firing }) => firing === 4, 'words');
  await page.goto('alerts?t=words');
  await page.getByRole('link', { name: 'D', exact: true }).click();
  await page.locator('.events .dot.critical').waitFor();
  assert.deepEqual(await names(page), ['D', 'C', 'B', 'A']);
});

pageTest('a rejected alert is told from the others of its group', async (page) => {
  const rules = [
    { alert: 'Rejected', expr: 'vector(1)', labels: { severity: 'emergency' } }, { alert: 'Taken', expr: 'later > 0' },
  ];
  await node.setRules('a', { name: 'both', interval: '1s', rules }, 'mixed');
  await page.goto('alerts?t=mixed');
  await page.getByRole('link', { name: 'Rejected' }).click();
  const panel = page.getByRole('region', { name: 'Rejected' });
  await panel.getByText(/^Sending it to .* failed: .*400/).waitFor();
  await panel.getByText('Emergency, firing for').waitFor();
  await row(page, 'Rejected').getByRole('img', { name: 'emergency' }).waitFor();
  await node.write([steady('later', {}, 1)], 'mixed');
  await row(page, 'Taken').getByRole('cell', { name: alertmanager, exact: true }).waitFor();
  await row(page, 'Rejected').locator('.wide .critical').getByText('(1 failed)').waitFor();
  await page.getByText(`Not sent to ${alertmanager}`).waitFor();
  assert.equal(await panel.getByText('took it').count(), 0);
});

pageTest('alerts that ended in the last hour are listed after the ruler has forgotten them', async (page) => {
  /** @param {string} alertname @param {number} minutes ago @returns {import('../support/write.js').TestSeries} */
  const ended = (alertname, minutes, isMarked = true) => {
    const end = Math.floor(Date.now() / 1000) - 60 * minutes;
    const marker = samples(Number(isMarked), () => /** @type {const} */ ('stale'), { end: end + 60 });
    return {
      labels: { __name__: 'ALERTS', alertstate: 'firing', alertname, queue: 'mail' },
      samples: [...samples(9, () => 1, { end }), ...marker],
    };
  };
  await node.write([
    ended('Recovered', 30), ended('Lost', 50), ended('Old', 70), ended('Rare', 30, false), ended('Deleted', 3),
    steady('queue_length', { queue: 'mail' }, 1),
  ], 'past');
  const rules = [{ alert: 'Recovered', expr: 'queue_length > 5' }, { alert: 'Lost', expr: 'gone > 5' }];
  await node.setRules('a', { name: 'past', interval: '1h', rules }, 'past');
  await page.goto('alerts?t=past');
  await page.getByRole('button', { name: '3 ended in the last hour' }).click();
  await row(page, 'Recovered').getByRole('img', { name: 'well' }).waitFor();
  await row(page, 'Lost').getByText('The query has no data now').waitFor();
  assert.deepEqual(await names(page), ['Deleted', 'Recovered', 'Lost']);
  await page.getByLabel('Filter alerts').fill('LOST');
  await page.getByRole('button', { name: '1 ended in the last hour' }).waitFor();
  await page.getByRole('link', { name: 'Lost' }).click();
  await page.getByRole('group', { name: 'Graph of Lost' }).waitFor();
});

pageTest('a new alert waits while the mouse moves over the list', async (page) => {
  const group = (/** @type {string} */ alert) =>
    ({ name: alert, interval: '1h', rules: [{ alert, expr: 'vector(1)' }] });
  await evaluateOnce(node, [['a', group('Old')]], ({ firing }) => firing === 1, 'calm');
  await page.goto('alerts?t=calm');
  await page.getByRole('link', { name: 'Old' }).waitFor();
  const mover = await page.evaluate(() => window.setInterval(() => document.querySelector('.alerts')
    ?.dispatchEvent(new PointerEvent('pointermove', { bubbles: true, pointerType: 'mouse' })), 50));
  await evaluateOnce(node, [['a', group('New')]], ({ firing }) => firing === 2, 'calm');
  await page.getByRole('status').getByText('1 new').waitFor();
  assert.deepEqual(await names(page), ['Old']);
  await page.evaluate((timer) => clearInterval(timer), mover);
  await page.getByRole('link', { name: 'New' }).waitFor();
});

pageTest('with 10,000 rules and 7,000 alerts the node pages and filters', async (page) => {
  const list = (/** @type {number} */ length) => Array.from({ length }, (_, index) => String(index).padStart(3, '0'));
  const group = (/** @type {string} */ name, /** @type {number} */ size, /** @type {object} */ rule) =>
    ({ name, interval: '1y', rules: list(size).map((id) => ({ alert: `${name}_${id}`, ...rule })) });
  await node.write(list(100).map((id) => steady('load', { id }, 1)), 'big');
  await evaluateOnce(node, [
    ['big', group('Firing', 70, { expr: 'load > 0' })], ['big', group('Pending', 30, { expr: 'vector(1)', for: '1y' })],
  ], ({ firing, pending }) => firing === 7000 && pending === 30, 'big');
  await Promise.all(list(55).map((id) => node.setRules('idle', group(`Idle${id}`, 180, { expr: 'none' }), 'big')));
  const checkRows = async () => {
    await settled(page);
    const count = await page.locator('main :is(tr, li)').count();
    assert(count >= 50 && count <= 200, `${count} rows`);
  };

  await page.goto('alerts?t=big&show=pending');
  await page.getByRole('button', { name: '7,000 other' }).waitFor();
  await page.getByRole('link', { name: 'Firing_000' }).click();
  await page.getByRole('button', { name: 'Next alerts of Firing_000' }).click();
  await page.getByRole('link', { name: 'id=039' }).waitFor();
  await page.getByText('The graph has the first 20 of 100 alerts').waitFor();
  await checkRows();
  await page.getByRole('button', { name: 'Next firing alerts' }).click();
  await page.getByRole('link', { name: 'Firing_069' }).waitFor();
  await page.goto('alerts?t=big&by=none');
  await page.getByText('1–50 of 7,000').waitFor();
  await checkRows();
  await page.getByLabel('Filter alerts').fill('firing_069');
  await page.getByText('1–50 of 100').waitFor();
  await page.getByLabel('Filter alerts').fill('firing_06');
  const [csv] = await Promise.all([page.waitForEvent('download'), page.getByRole('button', { name: 'CSV' }).click()]);
  assert.equal(readFileSync(await csv.path(), 'utf8').match(/^firing,/gm)?.length, 1000);

  await page.getByRole('link', { name: 'Rules' }).click();
  await page.getByText('10,000 rules in 57 groups').waitFor();
  await checkRows();
  await page.getByRole('button', { name: 'Alerting' }).click();
  await page.getByText('1–50 of 10,000').waitFor();
  await checkRows();
  await page.getByLabel('Search rules').fill('idle054_179');
  await page.getByRole('link', { name: 'Idle054_179' }).waitFor();
});
