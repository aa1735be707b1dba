/** The first screen and the grid of graphs, with a real node exporter and with jobs that are written remotely. */

import assert from 'node:assert/strict';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { checkScreen, DESKTOP, HOSTILE, PHONE, settled, suite } from '../support/browser.js';
import { ALERT_START, CHANGED, fleet } from '../support/fleet.js';
import { legend, startExporter, tile } from '../support/hosts.js';
import { evaluateOnce, steady } from '../support/incident.js';
import { eventually, samples } from '../support/node.js';

/** @typedef {import('playwright-core').Page} Page */

const host = await startExporter();
const directory = mkdtempSync(join(tmpdir(), 'metrolith-ui-jobs-'));
after(() => rmSync(directory, { recursive: true }));
const alertmanager = { config_file: join(directory, 'alertmanager.yml') };
writeFileSync(alertmanager.config_file, JSON.stringify({ route: { receiver: 'none' }, receivers: [{ name: 'none' }] }));

const { node, pageTest } = suite(async (node) => {
  const series = fleet();
  await node.write(series);
  await node.write(series.filter(({ labels }) => labels.job === 'workers'), 'limited');
  const query = 'rate(node_cpu_seconds_total[5m] offset 5s)';
  await eventually('a step has two scrapes', async () => (await node.get(`query?query=${query}`)).result.length > 0);
}, {
  config: {
    alertmanager,
    scrape_configs: [{ job_name: 'node', scrape_interval: '3s', static_configs: [{ targets: [host] }] }],
    overrides: { limited: { max_fetched_series_per_query: 150 } },
  },
});

/** @param {Page} page */
async function titles(page) {
  await page.locator('.tile canvas').first().waitFor();
  return page.locator('.tile h3').allTextContents();
}

/** @param {Page} page */
async function jobs(page) {
  await page.getByRole('list', { name: 'Jobs' }).waitFor();
  await settled(page);
  return (await page.locator('.job').allInnerTexts()).map((text) => text.trim().replace(/\n+/g, ': '));
}

pageTest('the first screen has the jobs and their health, trouble first', async (page) => {
  await page.goto(node.url);
  assert.deepEqual(await jobs(page), [
    'postgres: 1 of 1 target down', 'edge: No longer reports', 'workers: 1 of 150 targets down',
    `${HOSTILE}: Health unknown without “up”`, 'checkout: 1 target up', 'node: 1 target up',
  ]);
  await checkScreen(page, 'jobs');
  await page.getByRole('link', { name: HOSTILE }).click();
  assert.deepEqual(await legend(page, 'a.b'), ['last 7']);
  await page.goto('?t=new');
  await page.getByText('No job of yours').waitFor();
  await page.goto('?q=1');
  await page.waitForURL('**/explore?q=1');
});

for (const viewport of [DESKTOP, PHONE]) {
  pageTest(`a host's graphs are two clicks from the first screen, at ${viewport.width} px`, async (page) => {
    await page.goto(node.url);
    await page.getByRole('link', { name: 'node', exact: true }).click();
    await page.getByRole('link', { name: `up ${host}` }).click();
    await page.getByRole('heading', { name: `Jobs / node / ${host}` }).waitFor();
    // Not every machine has a block device.
    assert.deepEqual((await titles(page)).filter((title) => title !== 'Disk activity').slice(0, 5),
      ['CPU', 'Memory', 'Disk space', 'Network received', 'Network sent']);
    assert.match((await legend(page, 'Network sent')).join(), /lo [\d.]+ .?B\/s/);
    assert.match((await legend(page, 'Disk space')).join(), /\d %/);
    assert.match((await legend(page, 'Memory')).join(), /^last \d\d?(\.\d+)? %$/);
    assert.match((await legend(page, 'CPU')).join(), /total \d.*user \d/);
    if (viewport === DESKTOP) await checkScreen(page, 'host');
  }, { viewport });
}

for (const count of [3, 50]) {
  pageTest(`one failing probe of ${count} shows without a click`, async (page) => {
    const now = Date.now() / 1000;
    await node.write(Array.from({ length: count }, (_, index) => Object.entries({
      up: 1, probe_success: Number(index !== 1), probe_http_status_code: index === 1 ? 503 : 200,
      probe_ssl_earliest_cert_expiry: now + (index === 1 ? 3 : 80) * 86_400 + 900,
    }).map(([name, value]) => steady(name, { job: 'sites', instance: `site-${index}` }, value))).flat(), `p${count}`);
    await page.goto(`?t=p${count}`);
    assert.deepEqual(await jobs(page), [`sites: 1 of ${count} targets down`]);
    await page.getByRole('link', { name: 'sites' }).click();
    await page.getByRole('link', { name: 'down site-1', exact: true }).waitFor();
    assert.deepEqual((await titles(page)).slice(0, 2), ['probe_success', 'probe_http_status_code']);
    const codes = await legend(page, 'probe_http_status_code');
    assert.deepEqual(codes, count === 3 ? ['site-1 503', 'site-0 200', 'site-2 200']
      : ['site-1 503', 'highest 503', 'lowest 200']);
    assert.match((await legend(page, 'probe_ssl_earliest_cert_expiry')).join(), /site-1 3(\.01)? d/);
    await checkScreen(page, `probes ${count}`);
  });
}

pageTest('a job that is scraped every 15 minutes is up and has graphs, until it stops', async (page) => {
  const end = Math.floor(Date.now() / 1000) - 420;
  const rare = (/** @type {string} */ name, /** @type {string} */ job, rise = 0, ago = 0) => ({
    labels: { __name__: name, job },
    samples: samples(121, (minute) => 1 + 60 * minute * rise, { end: end - ago }).filter((_, at) => at % 15 === 0),
  });
  await node.write([rare('up', 'slow'), rare('orders_total', 'slow', 7), rare('up', 'stopped', 0, 1800)], 'slow');
  await page.goto('?t=slow');
  await page.getByText('1 target up').waitFor();
  assert.deepEqual(await jobs(page), ['stopped: No longer reports', 'slow: 1 target up']);
  await page.getByRole('link', { name: 'slow', exact: true }).click();
  assert.deepEqual([await legend(page, 'orders_total'), await legend(page, 'up')], [['last 7'], ['last 1']]);
});

pageTest('a new job shows its first sample, and its graphs fill by themselves', async (page) => {
  const write = (/** @type {number} */ value) => node.write(['up', 'depth'].map((name) => ({
    labels: { __name__: name, job: 'new' }, samples: samples(1, () => value, { end: Date.now() / 1000 - 0.001 }),
  })), 'young');
  await write(1);
  await page.goto('?t=young');
  await page.getByRole('link', { name: 'new', exact: true }).click();
  assert.deepEqual(await legend(page, 'depth'), ['last 1']);
  await write(900);
  await tile(page, 'depth').getByRole('listitem').getByText('900').waitFor();
});

pageTest('a link to a job waits for its first sample, and then follows it', async (page) => {
  await page.goto('jobs?t=awaited&match=job="new"');
  await page.getByText('Waiting for the first sample').waitFor();
  for (const value of [1, 900]) {
    const now = samples(1, () => value, { end: Date.now() / 1000 - 0.001 });
    await node.write([{ labels: { __name__: 'depth', job: 'new' }, samples: now }], 'awaited');
    await tile(page, 'depth').getByRole('listitem').getByText(String(value)).waitFor();
  }
});

pageTest('a link with a range waits for the first sample too, and outlasts a failure', async (page) => {
  await page.clock.install();
  await page.goto('jobs?t=patient&match=job="new"&from=now-15m');
  await page.getByText('Waiting for the first sample').waitFor();
  const pass = (/** @type {import('playwright-core').Locator} */ shown) => eventually('the page has asked again',
    () => page.clock.fastForward(1000).then(() => shown.isVisible()));
  await page.route('**/search/metric_names?*', (route) => route.fulfill({ status: 503, body: 'not ready' }));
  await pass(page.getByText('not ready'));
  await node.write([steady('depth', { job: 'new' }, 7)], 'patient');
  await page.unroute('**/search/metric_names?*');
  await pass(tile(page, 'depth'));
}, { allow: [/status of 503/] });

pageTest('a target that goes down loses its tick, although the graphs are not refreshed', async (page) => {
  const write = (/** @type {number} */ value, /** @type {number} */ age) => node.write([{
    labels: { __name__: 'up', job: 'api', instance: 'api-1' }, samples: [[Date.now() / 1000 - age, value]],
  }], 'watched');
  await write(1, 60);
  await page.clock.install();
  await page.goto('jobs?t=watched&match=job="api"&from=now-1h');
  await page.getByRole('link', { name: 'up api-1' }).waitFor();
  await write(0, 30);
  await page.clock.fastForward(15_000);
  await page.getByRole('link', { name: 'down api-1' }).waitFor();
});

pageTest('a target that has gone quiet is missing, unlike one that was removed', async (page) => {
  const up = (/** @type {string} */ instance, value = 1) => steady('up', { job: 'hosts', instance }, value);
  const past = samples(30, () => 1, { end: Date.now() / 1000 - 600 });
  await node.write([
    up('fine'), up('failing', 0), { ...up('quiet'), samples: past },
    { ...up('removed'), samples: [...past, [Date.now() / 1000 - 540, 'stale']] },
  ], 'pushed');
  await page.goto('?t=pushed');
  assert.deepEqual(await jobs(page), ['hosts: 1 of 3 targets down, 1 missing']);
  await page.goto('jobs?t=pushed&match=job="hosts"&from=now-5m');
  await page.getByRole('link', { name: 'missing quiet' }).waitFor();
  assert.equal(await page.getByRole('link', { name: 'missing removed' }).count(), 0);
});

pageTest('a guessed unit never hides the value', async (page) => {
  const start = Math.floor(Date.now() / 1000) - 3 * 86_400 - 1000;
  const values = {
    application_started_time_seconds: 4.2, backup_last_run_time_seconds: 95.5, app_uptime_ms: 1.5e9,
    process_runtime_go_mem_heap_alloc: 1.5e9, process_start_time_seconds: start,
  };
  await node.write(Object.entries(values).map(([name, value]) => steady(name, { job: 'app' }, value)), 'units');
  await page.goto('jobs?t=units&match=job="app"');
  const shown = [];
  for (const name of Object.keys(values)) shown.push(...await legend(page, name));
  assert.deepEqual(shown, ['last 4.2', 'last 95.5', 'last 1.5 G', 'last 1.5 G', 'last 3.01 d']);
  await tile(page, 'process_start_time_seconds').getByRole('button', { name: 'Value' }).click();
  await page.reload();
  assert.deepEqual(await legend(page, 'process_start_time_seconds'), [`last ${start.toLocaleString('en-US')}`]);
});

pageTest('a disk is as full as df says', async (page) => {
  await node.write(Object.entries({ size: 1000, free: 910, avail: 270 }).map(([name, value]) =>
    steady(`node_filesystem_${name}_bytes`, { job: 'node', mountpoint: '/' }, value)), 'reserved');
  await page.goto('jobs?t=reserved&match=job="node"');
  assert.deepEqual(await legend(page, 'Disk space'), ['/ 25 %']);
});

pageTest('a long name is shown whole', async (page) => {
  const pods = ['x7k2p', 'm9q4z'].map((end) => `payments-checkout-reconciliation-worker-canary-7d9f8b6c54-${end}`);
  await node.write(pods.map((instance) => steady('up', { job: 'pods', instance }, 1)), 'long');
  await page.goto('jobs?t=long&match=job="pods"');
  await legend(page, 'up');
  const isWhole = await page.getByText(pods[0]).evaluateAll((names) =>
    names.map((name) => name.scrollWidth <= name.clientWidth && name.getBoundingClientRect().right <= innerWidth));
  assert.deepEqual(isWhole, [true, true]);
}, { viewport: PHONE });

pageTest('the lines of one target are named by the labels that differ', async (page) => {
  const depths = [10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 0, 900];
  await node.write(depths.map((depth) => steady('depth', { job: 'mq', instance: 'mq-1', queue: `q${depth}` }, depth)),
    'queues');
  await page.goto('jobs?t=queues&match=job="mq"');
  const lines = await legend(page, 'depth');
  assert.deepEqual([lines[0], lines.at(-1)], ['q900 900', 'q0 0']);
});

pageTest('a new target of an old job leaves the range alone', async (page) => {
  const young = { labels: { __name__: 'a', job: 'old' }, samples: samples(2, () => 1, { end: Date.now() / 1000 - 1 }) };
  await node.write([young, steady('up', { job: 'old' }, 1)], 'grown');
  await page.goto('jobs?t=grown&match=job="old"');
  await legend(page, 'a');
  assert.doesNotMatch(page.url(), /from=/);
});

pageTest('a job of three minutes has its true rate', async (page) => {
  await node.write(['up', 'orders_total'].map((name) => ({
    labels: { __name__: name, job: 'new' },
    samples: samples(4, (minute) => (name === 'up' ? 1 : 1e6 + 420 * minute), { end: Date.now() / 1000 - 0.001 }),
  })), 'minutes');
  await page.goto('?t=minutes');
  await page.getByRole('link', { name: 'new', exact: true }).click();
  assert.deepEqual(await legend(page, 'orders_total'), ['last 7']);
});

pageTest('a gauge that is named like a histogram has its value', async (page) => {
  const job = 'limiter';
  await node.write([steady('tokens_in_bucket', { job }, 7), steady('wait_bucket', { job, le: '+Inf' }, 1)], 'lone');
  await page.goto('jobs?t=lone&match=job="limiter"');
  assert.deepEqual(await legend(page, 'tokens_in_bucket'), ['last 7']);
  await tile(page, 'wait_bucket').getByText('99th percentile').waitFor();
});

pageTest('only the graphs in view are queried, also for another range', async (page) => {
  const queried = new Set();
  page.on('request', (request) => {
    const query = new URLSearchParams(request.postData() ?? '').get('query');
    if (query) queried.add(/(\w+)\{/.exec(query)?.[1]);
  });
  const expectOnlyThoseInView = async () => {
    const inView = () => page.locator('.tile').evaluateAll((tiles) => tiles.filter((element) => {
      const { top, bottom } = element.getBoundingClientRect();
      return bottom >= 0 && top <= innerHeight;
    }).map((element) => element.ariaLabel));
    await eventually('they are queried', async () => (await inView()).every((title) => queried.has(title)));
    await settled(page);
    assert.deepEqual([...queried].sort(), await inView());
    queried.clear();
  };
  await page.goto('jobs?match=job="checkout"');
  await page.getByText('1–120 of 500').waitFor();
  await expectOnlyThoseInView();
  await page.evaluate(() => scrollTo(0, 5000));
  await expectOnlyThoseInView();
  await page.keyboard.press('[');
  await expectOnlyThoseInView();
});

pageTest('of 500 metrics, the three that changed with an alert come first, and none counts as used', async (page) => {
  const labels = { alertname: 'CheckoutFails', job: 'checkout', instance: 'web-1:8080', severity: 'critical' };
  const body = JSON.stringify([{ labels, startsAt: new Date(1000 * ALERT_START) }]);
  await node.fetch('/alertmanager/api/v2/alerts',
    { method: 'POST', headers: { 'Content-Type': 'application/json' }, body });
  await page.goto('alerts?view=received');
  await page.getByRole('link', { name: 'CheckoutFails' }).click();
  await page.getByRole('link', { name: 'What else changed?' }).click();
  await page.getByText('of 500 graphs changed clearly around the start of CheckoutFails').waitFor();
  const first = (await titles(page)).slice(0, 10);
  assert.deepEqual(first.filter((title) => CHANGED.includes(title)).sort(), CHANGED, first.join());
  await tile(page, 'web_requests_total').getByText(/^Rose from 0\.\d+ to 2\d.* for code=500$/).waitFor();
  await tile(page, 'web_request_duration_seconds').getByText('99th percentile').waitFor();
  await checkScreen(page, 'changes');
  const found = await node.fetch('/api/v1/search/metric_names?include_stats=true&match[]={job="checkout"}&limit=500');
  assert.equal((await found.text()).match(/"last_queried":null/g)?.length, 500);
});

pageTest('the alert of a rule that names no job asks for one', async (page) => {
  await node.write([steady('up', { job: 'mail' }, 1), steady('up', { job: 'api' }, 1)], 'ruled');
  const rules = [{ alert: 'Anywhere', expr: 'sum(up)' }, { alert: 'InMail', expr: 'up{job="mail"}' }];
  await evaluateOnce(node, [['test', { name: 'test', interval: '1m', rules }]], ({ firing }) => firing === 2, 'ruled');
  await eventually('ALERTS is written', async () => (await node.get('query?query=ALERTS', 'ruled')).result[1]);
  await page.goto('alerts?t=ruled');
  await page.getByRole('link', { name: 'Anywhere' }).click();
  await page.getByRole('link', { name: 'What else changed?' }).click();
  assert.deepEqual(await jobs(page), ['mail: 1 target up: 1 alert', 'api: 1 target up']);
  await page.getByRole('link', { name: 'mail' }).click();
  await page.getByText(/0 of 1 graph changed clearly.*covers only the first/).waitFor();
});

pageTest('one click breaks a large job down, the link keeps that, and another opens Explore', async (page) => {
  await page.goto('jobs?match=job="workers"');
  assert.deepEqual(await legend(page, 'backlog'), ['highest 149', 'mean 74.5', 'lowest 0']);
  assert.match(await page.getByRole('group', { name: 'Targets' }).getByRole('link').first().innerText(), /worker-77/);
  await tile(page, 'backlog').getByRole('button', { name: 'instance' }).click();
  await page.getByText('The 8 lines that differ most').waitFor();
  await page.reload();
  assert.deepEqual(await legend(page, 'backlog'), [149, 148, 147, 146, 3, 2, 1, 0].map((n) => `worker-${n} ${n}`));
  await page.getByRole('button', { name: '150 targets' }).click();
  await page.getByLabel('Search targets').fill('-99');
  await page.getByRole('link', { name: 'worker-99' }).click();
  await page.getByRole('link', { name: 'Open backlog in Explore' }).click();
  await page.getByText('Complete').waitFor();
  assert.equal(new URL(page.url()).searchParams.get('q'),
    'avg by (instance) (backlog{job="workers", instance="worker-99"})');
});

pageTest('a comparison that exceeds a limit is divided, and names what is still too large', async (page) => {
  await node.write([steady('backlog', { job: 'workers', instance: 'one too many' }, 1)], 'limited');
  await page.goto(`jobs?t=limited&match=job="workers"&at=${ALERT_START}`);
  await page.getByText('1 graph was not compared').waitFor();
  await page.getByText('of 2 graphs changed clearly').waitFor();
  await tile(page, 'backlog').getByText('Not compared').waitFor();
  await page.getByText('Reasons').click();
  await page.getByText(/backlog: .*max_fetched_series_per_query/).waitFor();
  assert.equal((await titles(page))[0], 'leaders');
}, { allow: [/status of 422/] });

pageTest('a comparison that fails, is stopped or gets a warning says so, and goes on', async (page) => {
  let queries = 0;
  await page.route('**/query_range', async (route) => {
    if (!route.request().postData()?.includes('label_replace')) return route.continue();
    queries += 1;
    if (queries === 2) return route.fulfill({ status: 503, json: { error: 'the bucket does not respond' } });
    if (queries === 4) return page.getByRole('button', { name: 'Stop here' }).click();
    if (queries !== 5) return route.continue();
    return route.fulfill({ json: { ...await (await route.fetch()).json(), warnings: ['an import is running'] } });
  });
  await page.goto(`jobs?match=job="checkout"&match=__name__=~"(db|tax)_.*"&at=${ALERT_START}`);
  await page.getByText(/103 graphs were not compared.*bucket does not respond/).waitFor();
  await page.getByText('of 25 graphs changed clearly').waitFor();
  await page.getByRole('button', { name: 'Compare the rest' }).click();
  await page.getByText('78 graphs were not compared. Stopped.').waitFor();
  assert.equal(await page.getByText('The order may be wrong').count(), 0);
  await page.getByRole('button', { name: 'Compare the rest' }).click();
  await page.getByText('of 128 graphs changed clearly').waitFor();
  await page.getByText('The order may be wrong: an import is running').waitFor();
  assert.equal(await page.getByText('not compared').count(), 0);
}, { allow: [/status of 503/], viewport: PHONE });

pageTest('the first screen shows warnings, and does not wait for a slow past', async (page) => {
  await page.route('**/query_range?*', () => {});
  await page.route('**/query?*', async (route) =>
    route.fulfill({ json: { ...await (await route.fetch()).json(), warnings: ['the answer may be incomplete'] } }));
  await page.goto(node.url);
  for (const text of ['1 of 150 targets down', 'Jobs may be missing', 'the answer may be incomplete']) {
    await page.getByText(text).waitFor();
  }
});

pageTest('a caller whom a gateway restricts gets its own jobs and graphs', async (page) => {
  await page.goto(node.url);
  assert.deepEqual(await jobs(page), ['checkout: 1 target up']);
  await page.getByRole('link', { name: 'checkout' }).click();
  await page.getByLabel('Search graphs').fill('web requests');
  await tile(page, 'web_requests_total').getByRole('button', { name: 'code' }).click();
  assert.match((await legend(page, 'web_requests_total')).join(), /^code=200 [\d.]+,code=500 [\d.]+$/);
  await page.goto('jobs?match=job="workers"');
  await page.getByText('Waiting for the first sample').waitFor();
  assert.deepEqual(await page.locator('.side .item').allInnerTexts(), ['Jobs', 'Explore']);
}, {
  extraHTTPHeaders: { 'X-Prom-Label-Policy': `anonymous:${encodeURIComponent('{team="payments"}')}` },
});
