/** Explore: its views, its editor, and the ways into it. */

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { checkScreen, copyLink, HOSTILE, settled, suite } from '../support/browser.js';
import { eventually, samples } from '../support/node.js';
import { shop } from '../support/shop.js';

/** @typedef {import('../support/browser.js').Page} Page */

const END = Math.floor(Date.now() / 60_000) * 60;
const REQUESTS = 'sum by (handler) (rate(http_requests_total{job="checkout"}[5m]))';
const LATENCY = 'histogram_quantile(0.99, sum by (region) (rate(http_request_duration_seconds{job="checkout"}[5m])))';
const BROKEN = 'avg by (node) (rate(node_cpu_seconds_total{mode!="idle"[5m]))';
const REFUSED = { allow: [/status of 400/] };

const { node, pageTest } = suite((node) => node.write([
  ...shop(END),
  {
    labels: { __name__: 'queue_bytes', name: HOSTILE }, help: HOSTILE, type: 'gauge',
    samples: samples(60, () => 2048, { end: END }),
  },
  { labels: { __name__: 'queue_bytes', name: '=1+1' }, samples: samples(60, () => 1536.5, { end: END }) },
]), { config: { ui: { trace_url: 'https://traces.example/{trace_id}' } } });

/**
 * Opens Explore on the last hour of the data.
 * @param {Page} page @param {string[]} queries @param {Record<string, string>} [others]
 */
async function open(page, queries, others = {}) {
  const query = new URLSearchParams({ from: String(END - 3600), to: String(END), ...others });
  queries.forEach((text) => query.append('q', text));
  await page.goto(`explore?${query}`);
  await page.locator('.cm-content').first().waitFor();
}

/** Asks the page, since `page.url()` lags behind it. @param {Page} page @param {string} name */
function inUrl(page, name) {
  return page.evaluate((key) => new URL(location.href).searchParams.getAll(key), name);
}

/** Types over the first query. @param {Page} page @param {string} text */
async function retype(page, text) {
  await page.locator('.cm-content').first().press('Control+a');
  await page.keyboard.type(text);
}

/** The text of the tooltip after some keys on the first graph. @param {Page} page @param {string[]} keys */
async function readGraph(page, ...keys) {
  await page.locator('.plot canvas').first().waitFor({ state: 'attached' });
  await settled(page);
  for (const key of keys) await page.locator('.graph').first().press(key);
  await settled(page);
  return (await page.locator('.tooltip').innerText()).replace(/\s+/g, ' ');
}

pageTest('draws one graph per unit, although one query is wrong', async (page) => {
  await open(page, [REQUESTS, LATENCY, BROKEN], { from: 'now-6h', to: 'now' });
  await page.getByText('Column 56: } is missing before [').waitFor();
  await page.getByRole('heading', { name: 'http_requests_total per second' }).waitFor();
  await page.getByText('4 exemplars').waitFor();
  assert.match(await page.getByRole('row', { name: 'eu-central' }).innerText(), /\d\sms.*\d\ss$/s);
  await page.getByText('1 query failed').waitFor();
  await checkScreen(page, 'explore');

  await page.getByText('4 exemplars').click();
  const trace = page.getByRole('link', { name: /^2\.9\ss .* open trace/ });
  assert.equal(await trace.getAttribute('href'), 'https://traces.example/trace%2F55');
  await page.keyboard.press('Escape');
  await page.getByRole('button', { name: 'Insert it' }).click();
  await page.getByText('No metric is called node_cpu_seconds_total').waitFor();
  await page.getByText('Complete').waitFor();
}, REFUSED);

pageTest('works with the keyboard alone', async (page) => {
  await open(page, []);
  await page.getByRole('link', { name: 'http_requests_total' }).waitFor();
  await checkScreen(page, 'explore empty');
  const choose = async (/** @type {string} */ typed, /** @type {string} */ option, /** @type {RegExp} */ expected) => {
    await page.keyboard.type(typed);
    await page.getByRole('option', { name: option, selected: true }).waitFor();
    // The editor ignores keys for a moment after its list changes.
    await eventually(`${option} is accepted`, async () => {
      await page.waitForTimeout(100);
      if (await page.getByRole('option').count() > 0) await page.keyboard.press('Enter');
      return expected.test(String(await inUrl(page, 'q')));
    });
  };
  await choose('http_requests_t', 'http_requests_total', /_total$/);
  await choose('{hand', 'handler', /handler/);
  await choose('="/sea', '/search', /search/);
  await page.keyboard.press('Control+Enter');
  await page.getByText('1 series ·').waitFor();
  assert.deepEqual(await inUrl(page, 'q'), ['http_requests_total{handler="/search"}']);

  const isOnGraph = () => page.evaluate(() => document.activeElement?.matches('.graph'));
  await page.locator('.plot canvas').waitFor({ state: 'attached' });
  for (let presses = 0; presses < 25 && !await isOnGraph(); presses += 1) await page.keyboard.press('Tab');
  await page.keyboard.press('ArrowLeft');
  assert.match(await page.locator('.tooltip').innerText(), /\(UTC\+\d\).*handler="\/search"/s);
  await page.keyboard.press('[');
  assert.equal(Date.parse(String(await inUrl(page, 'to'))) / 1000, END - 1800);
  await page.keyboard.press('Alt+1');
  await page.getByRole('region', { name: 'Result of A' }).getByText('handler=/search').waitFor();
});

pageTest('foreign text stays text', async (page) => {
  await open(page, ['queue_bytes']);
  await page.getByRole('button', { name: HOSTILE }).waitFor();
  assert.ok((await readGraph(page, 'ArrowLeft')).includes(`${HOSTILE} 2 KiB`));
  await page.locator('.cm-line').hover({ position: { x: 30, y: 10 } });
  await page.getByRole('tooltip').getByText(HOSTILE).waitFor();
  await page.mouse.move(0, 0);
  await page.getByRole('button', { name: 'Table' }).click();
  await page.getByRole('cell', { name: HOSTILE }).waitFor();
  await page.getByRole('cell', { name: /KiB\s1536\.5$/ }).waitFor();
  await checkScreen(page, 'explore table');
  assert.equal(await page.locator('main script, main img[src=x]').count(), 0);

  const [download] = await Promise.all([
    page.waitForEvent('download'), page.getByRole('button', { name: 'CSV' }).click(),
  ]);
  assert.match(readFileSync(await download.path(), 'utf8'), /^queue_bytes,'=1\+1,[\dT:-]+Z,1536\.5\r$/m);
});

pageTest('a link of Prometheus opens its queries and range', async (page) => {
  await page.goto(`${node.url}/graph?g0.expr=queue_bytes&g0.tab=0&g0.range_input=6h&g0.stacked=1&g1.expr=vector(1)`);
  await page.getByRole('region', { name: 'Graph of B' }).waitFor();
  await page.getByRole('button', { name: 'Last 6 hours' }).waitFor();
  await page.getByRole('button', { name: 'Stacked', pressed: true }).waitFor();
  assert.deepEqual(await inUrl(page, 'q'), ['queue_bytes', 'vector(1)']);
});

pageTest('draws heatmaps of classic and native histograms', async (page) => {
  await open(page, ['rate(disk_wait_seconds_bucket[5m])', LATENCY], { view: 'heatmap' });
  await page.getByRole('heading', { name: 'Distribution of http_request_duration_seconds' }).waitFor();
  await page.getByRole('heading', { name: 'Distribution of disk_wait_seconds_bucket' }).waitFor();
  assert.match(await readGraph(page, 'ArrowUp'), /100 ms to 1 s 4$/);
  assert.match(await readGraph(page, 'ArrowUp'), /1 s to \+Inf 2$/);
  await checkScreen(page, 'explore heatmap');
});

pageTest('a heatmap counts every bucket of more than 1,000 series, whatever their bounds', async (page) => {
  const bounds = [...Array.from({ length: 10 }, (_, index) => String(index + 1)), '+Inf'];
  await node.write(Array.from({ length: 130 }, (_, pod) => bounds.map((le, index) => ({
    labels: { __name__: 'size_bucket', pod: `pod-${pod}`, le },
    samples: samples(6, (minute) => 60 * minute * (index + 1), { end: END }),
  }))).flat(), 'buckets');
  await node.write([['a', '9', 1], ['a', '+Inf', 15], ['b', '10', 0], ['b', '+Inf', 2]].map(([pod, le, rate]) => ({
    labels: { __name__: 'size_bucket', pod: `${pod}`, le: `${le}` },
    samples: samples(6, (minute) => 60 * minute * Number(rate), { end: END }),
  })), 'buckets');
  for (const query of ['rate(size_bucket[5m]) # all', 'histogram_quantile(0.99, rate(size_bucket[5m]))']) {
    await open(page, [query], { t: 'buckets', view: 'heatmap' });
    await page.getByText('Complete').waitFor();
    assert.match(await readGraph(page, 'ArrowDown'), /10 to \+Inf 139$/);
    assert.match(await readGraph(page, 'ArrowDown'), /9 to 10 137$/);
  }
});

pageTest('a long range reaches its end, and the legend marks series that ended', async (page) => {
  const end = Math.floor(END / 21_600) * 21_600 - 1200;
  await node.write([
    { labels: { __name__: 'load', pod: 'old' }, samples: samples(400, () => 9, { end: end - 7200 }) },
    { labels: { __name__: 'load', pod: 'new' }, samples: samples(6, () => 2, { end }) },
  ], 'young');
  await open(page, ['load'], { t: 'young', from: String(end - 30 * 86_400), to: String(end), step: '2h' });
  assert.match(await readGraph(page, 'ArrowRight'), /:40:00 .* new 2$/);
  const rows = await page.locator('.legend tbody tr').allInnerTexts();
  assert.deepEqual(rows.map((row) => row.trim().replace(/\s+/g, ' ')), ['new 2 2 2', 'old ended 9 9']);
});

pageTest('Enter runs a name that is typed out, and completion quotes and escapes', async (page) => {
  const series = (/** @type {Record<string, string>} */ labels) =>
    ({ labels, samples: samples(5, () => 1, { end: END }) });
  await node.write([series({ __name__: 'up', note: 'two\n"lines\'' }), series({ __name__: 'http.server.größe' })],
    'names');
  await open(page, [], { t: 'names' });
  await retype(page, 'up');
  await page.getByRole('option', { name: 'up', exact: true, selected: true }).waitFor();
  // The editor ignores keys for a moment after its list changes, and would then run the query in any case.
  await page.waitForTimeout(200);
  await page.keyboard.press('Enter');
  await page.getByText('1 series ·').waitFor();
  for (const [typed, option, expected] of [
    ['http.ser', 'größe', '{"http.server.größe"}'],
    ['up{note="tw', 'lines', 'up{note="two\\n\\"lines\'"}'],
    ["up{note='tw", 'lines', "up{note='two\\n\"lines\\''}"],
  ]) {
    await page.locator('.cm-content').clear();
    await page.keyboard.type(typed);
    await page.getByRole('option', { name: option }).click();
    assert.equal(await page.locator('.cm-content').innerText(), expected);
  }
});

pageTest('dragging zooms, the legend chooses series, and Back undoes a run', async (page) => {
  await open(page, [REQUESTS]);
  await page.getByRole('button', { name: '/cart' }).click();
  await page.reload();
  assert.match(await readGraph(page, 'ArrowLeft'), /\) \/cart [\d.]+$/);
  const canvas = await page.locator('.plot canvas').boundingBox();
  assert.ok(canvas);
  // The labels take 64 px on the left, and the margin 16 px on the right.
  const box = { x: canvas.x + 64, y: canvas.y, width: canvas.width - 80 };
  await page.mouse.move(box.x + box.width / 4, box.y + 50);
  await page.mouse.down();
  await page.mouse.move(box.x + box.width / 2, box.y + 50);
  await page.mouse.up();
  const [from, to] = [...await inUrl(page, 'from'), ...await inUrl(page, 'to')]
    .map((time) => END - Date.parse(time) / 1000);
  assert.ok(Math.abs(from - 2700) < 15 && Math.abs(to - 1800) < 15, `zoomed to ${from} and ${to} s before the end`);

  await retype(page, 'vector(42)');
  await page.keyboard.press('Control+Enter');
  await page.getByRole('cell', { name: '42' }).first().waitFor();
  await page.goBack();
  await page.getByRole('button', { name: '/cart' }).waitFor();
  assert.equal(await page.locator('.cm-content').innerText(), REQUESTS);
});

pageTest('explains errors while typing, functions, empty results and warnings', async (page) => {
  await open(page, ['http_requests_total{job="shop"}', 'rate(queue_bytes[5m])', 'quantile(2, queue_bytes)']);
  await page.getByText('http_requests_total exists, but not with job="shop". Its values of job: checkout').waitFor();
  await page.getByText('might not be a counter').waitFor();
  await page.getByText('quantile value should be between 0 and 1').waitFor();
  await page.locator('.cm-line').nth(1).hover({ position: { x: 15, y: 10 } });
  await page.getByText('rate(range vector) → instant vector').waitFor();
  await retype(page, 'rate(queue_bytes)');
  await page.getByRole('alert').getByText(/^Column 6: expected type matrix/).waitFor();
});

pageTest('explains the meaning and cost of each expression', async (page) => {
  await open(page, [REQUESTS], { view: 'explain' });
  const rows = page.getByRole('table', { name: 'Expressions of A' }).getByRole('row');
  assert.match(await rows.last().innerText(), /^http_requests_total.*Fetched in .*\d head reads?/s);
  assert.equal(await rows.count(), 4);
  await checkScreen(page, 'explore explain');
});

pageTest('rows can be added, formatted, hidden, copied and removed', async (page) => {
  const choose = async (/** @type {string} */ letter, /** @type {string} */ item) => {
    await page.getByRole('button', { name: `More for ${letter}` }).click();
    await page.getByRole('button', { name: item, exact: true }).click();
  };
  await open(page, ['vector(1)']);
  await page.getByRole('button', { name: 'Add a query' }).click();
  await page.locator('.query:nth-child(2) .cm-focused').waitFor();
  await page.keyboard.type('1+2');
  await choose('B', 'Format');
  await page.getByRole('region', { name: 'Graph of A, B' }).waitFor();
  await choose('B', 'Copy as command');
  assert.match(await page.evaluate(() => navigator.clipboard.readText()), /^metrolith query .*--step 10s -- '1 \+ 2'$/);
  await page.getByRole('button', { name: 'Hide B' }).click();
  await page.getByRole('region', { name: 'Graph of A', exact: true }).waitFor();
  await choose('A', 'Remove');
  await page.getByRole('button', { name: 'Show A' }).click();
  await page.getByRole('cell', { name: '3', exact: true }).first().waitFor();
  assert.deepEqual(await inUrl(page, 'q'), ['1 + 2']);
}, { permissions: ['clipboard-read'], forcedColors: 'active', contrast: 'more', reducedMotion: 'reduce' });

pageTest('compares with the day before, and copies a link with absolute times', async (page) => {
  await page.goto('explore?q=vector(time())');
  await page.getByRole('button', { name: /^step/ }).click();
  await page.getByLabel('Compare with the day before').check();
  await page.keyboard.press('Escape');
  const last = async (/** @type {string} */ name) =>
    Number(await page.getByRole('row', { name }).first().locator('b').getAttribute('title'));
  const earlier = await last('1d earlier');
  assert.equal(await last('value') - earlier, 86_400);
  const link = new URL(await copyLink(page)).searchParams;
  assert.equal(Math.floor((Date.parse(link.get('to') ?? '') - Date.parse(link.get('from') ?? '')) / 60_000), 60);
  assert.deepEqual(['t', 'tz', 'cmp'].map((name) => link.get(name)), ['anonymous', 'Europe/Berlin', '1d']);
});

pageTest('bad parameters and extreme values get a message or a graph', async (page) => {
  await open(page, ['queue_bytes'], { from: 'yesterday' });
  await page.getByText('“yesterday” is not a time').waitFor();
  await open(page, ['queue_bytes'], { step: '1ms' });
  await page.getByRole('alert').getByText('11,000').waitFor();
  const extremes = [
    'vector(NaN)', 'vector(-Inf)', 'vector(1.7e308)', 'vector(-1.7e308)', 'rate(queue_bytes[5m]) * 5e-324',
  ];
  for (const log of ['', '1']) {
    await open(page, extremes, { log });
    await page.getByText('Complete').waitFor();
    assert.match(await readGraph(page, 'ArrowLeft'), /1\.70e\+308.* -Inf/);
    await page.getByRole('cell', { name: 'NaN' }).first().waitFor();
    await page.getByText(`Not drawn: ${log ? 5 : 2} series with only NaN`).waitFor();
  }
}, REFUSED);

pageTest('offers a partial result when shards are away, and marks it', async (page) => {
  await page.route('**/query_range', async (route) => {
    if (!route.request().postData()?.includes('partial_response=true')) {
      return route.fulfill({ status: 503, json: { status: 'error', error: 'shard 1 has no majority' } });
    }
    return route.fulfill({ json: { ...await (await route.fetch()).json(), warnings: ['shard 1 is missing'] } });
  });
  await open(page, ['queue_bytes']);
  await page.getByRole('link', { name: 'Ask for what is there' }).click();
  await page.getByText('shard 1 is missing').waitFor();
  await page.getByText('Partial', { exact: true }).waitFor();
}, { allow: [/status of 503/] });

pageTest('Stop ends the query on the node', async (page) => {
  const endless = 'quantile_over_time(0.5, sin(vector(time()))[30d:1s])';
  const isRunning = async () => JSON.stringify(await node.get('status/active_queries')).includes('quantile_over_time');
  await open(page, [endless], { step: '1s' });
  await eventually('the query runs', isRunning);
  await page.getByRole('button', { name: 'Stop' }).click();
  await page.getByText('Stopped.').waitFor();
  await eventually('the node has ended the query', async () => !await isRunning());
  await page.getByRole('button', { name: 'Run' }).waitFor();
});

pageTest('draws 1,000 series of 1,000 points, and says that there are more', async (page) => {
  const labels = (/** @type {number} */ index) => ({ __name__: 'pod_load', pod: `pod-${index}` });
  await node.write(Array.from({ length: 1001 }, (_, index) =>
    ({ labels: labels(index), samples: samples(5, () => index, { end: END, interval: 250 }) })), 'large');
  await page.addInitScript(() => {
    const stroke = CanvasRenderingContext2D.prototype.stroke;
    CanvasRenderingContext2D.prototype.stroke = function countStroke() {
      performance.mark('stroke');
      Reflect.apply(stroke, this, arguments);
    };
  });
  await open(page, ['pod_load + 20 * sin(pod_load + time() / 20)'],
    { t: 'large', from: String(END - 999), step: '1s' });
  await page.getByText('Only the first 1,000 series are shown').waitFor();
  await page.getByText('1,000 series, 1 M points').waitFor();
  await page.waitForFunction(() => performance.getEntriesByName('stroke').length >= 1000);
  await settled(page);
  const strokes = () => page.evaluate(() => performance.getEntriesByName('stroke').length);
  await page.locator('.graph').hover();
  await page.locator('.tooltip').waitFor();
  // The time depends on the machine, but not the work: each line is drawn once, and not again for the mouse.
  assert.ok(await strokes() < 1100, `${await strokes()} strokes`);
  assert.ok(await page.getByRole('row').count() < 20);
});

pageTest('the span of hourly resolution is shaded', async (page) => {
  await page.addInitScript(() => { CanvasRenderingContext2D.prototype.fillText = (text) => performance.mark(text); });
  const warnings = [`the result has hourly resolution up to ${new Date(1000 * (END - 1800)).toISOString()}.`];
  await page.route('**/query_range*', async (route) =>
    route.fulfill({ json: { ...await (await route.fetch()).json(), warnings } }));
  await open(page, ['vector(7)']);
  await page.getByText('Complete, with hourly resolution').waitFor();
  await page.waitForFunction(() => performance.getEntriesByName('Hourly resolution').length > 0);
});

pageTest('a refresh repeats the query that ran, and not the one that is being typed', async (page) => {
  await page.goto('explore?q=arriving&view=table&t=refreshed');
  await page.getByText('No metric is called arriving').waitFor();
  await retype(page, '1 +');
  await node.write([{ labels: { __name__: 'arriving' }, samples: samples(1, () => 42) }], 'refreshed');
  await page.getByRole('button', { name: 'Refresh: off' }).click();
  await page.getByRole('button', { name: 'Every 5s' }).click();
  await page.getByRole('cell', { name: '42' }).waitFor();
  assert.deepEqual(await inUrl(page, 'q'), ['1 +']);
});

pageTest('an aggregated result is split by a label of its series', async (page) => {
  await open(page, ['vector(1)', 'sum by (job) (rate(http_requests_total[5m])) / scalar(max(queue_bytes))']);
  await page.getByRole('button', { name: 'Split B by' }).press('Enter');
  await page.locator('.popover a:focus').waitFor();
  assert.deepEqual(await page.locator('.popover a').allInnerTexts(), ['handler']);
  await page.keyboard.press('Enter');
  await page.getByRole('button', { name: '/cart' }).waitFor();
  assert.deepEqual(await inUrl(page, 'q'),
    ['vector(1)', 'sum by (job, handler) (rate(http_requests_total[5m])) / scalar(max(queue_bytes))']);
  assert.equal(await page.getByRole('button', { name: 'Split A by' }).count(), 0);
});

pageTest('long numbers fit the axis and the legend', async (page) => {
  await page.addInitScript(() => {
    const { fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.fillText = function (text, x, y) {
      const excess = this.measureText(text).width - x;
      if (this.textAlign === 'right' && excess > 0) console.error(`${text} in ${this.font} lacks ${excess} pixels`);
      fillText.call(this, text, x, y);
    };
  });
  await open(page, ['vector(1e12 + (time() % 600) / 60)'], { y: 'fit' });
  await page.locator('.plot canvas').waitFor({ state: 'attached' });
  await checkScreen(page, 'explore long numbers');
  await open(page, ['1.7e308 * sin(vector(time() / 300))']);
  await page.locator('.plot canvas').waitFor({ state: 'attached' });
  assert.doesNotMatch(await page.locator('.legend').innerText(), /Inf|NaN/);
  await checkScreen(page, 'explore huge numbers');
});

pageTest('a single point is counted in the singular', async (page) => {
  await open(page, ['vector(1)'], { view: 'table' });
  await page.getByText('1 series, 1 point', { exact: true }).waitFor();
});
