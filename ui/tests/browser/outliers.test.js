/** A job's page names the target that is broken, and none of a healthy fleet. */

import assert from 'node:assert/strict';
import { checkScreen, DESKTOP, HOSTILE, PHONE, suite } from '../support/browser.js';
import { AHEAD, hosts, legend, scrape, startExporter, tile } from '../support/hosts.js';
import { steady } from '../support/incident.js';

/**
 * @typedef {import('playwright-core').Page} Page
 * @typedef {import('../support/hosts.js').Fault} Fault
 * @typedef {import('../support/hosts.js').Level} Level
 */

const FLEETS = [3, 50];
const GIB = 2 ** 30;
/** The exporter's metrics that the fleets have. A number replaces a value that depends on this machine. */
const REAL = new Map(Object.entries({
  node_load1: 2, node_filesystem_readonly: 0, node_filesystem_size_bytes: 100 * GIB,
  node_filesystem_avail_bytes: 60 * GIB, go_gc_duration_seconds: 0.001, process_open_fds: undefined,
  process_start_time_seconds: undefined, process_resident_memory_bytes: undefined,
}));
const CONSTANT = /readonly|size|start_time/;

/** @type {(name: string, type: Level['type'], value: number, labels?: Record<string, string>) => Level} */
const level = (name, type, value, labels) => ({ labels: { __name__: name, ...labels }, type, value });
const UP = level('up', 'gauge', 1);
const APPLICATION = [
  ...['a', 'b', 'c'].map((backend) => level('backend_up', 'gauge', 1, { backend })),
  ...['200', '500'].map((code) => ({ ...level('requests_total', 'counter', 600, { code }), varies: true })),
  ...['0.1', '1', '+Inf'].map((le) => level('wait_seconds_bucket', 'histogram', 600, { le })),
];

/**
 * By the metric that it changes: a fault, and the graphs that name its host with what they say.
 * @type {Record<string, [Fault, Record<string, RegExp>]>}
 */
const FAULTS = {
  backend_up: [() => 0, { backend_up: /has 0 for backend=.\. The median is 1\.$/ }],
  node_filesystem_readonly: [() => 1, { node_filesystem_readonly: /has 1 for .*mountpoint=\/\. The median is 0\.$/ }],
  go_gc_duration_seconds: [
    (value, { quantile }) => (quantile === '0.75' ? 0.3 : value),
    { go_gc_duration_seconds: /has 300 ms for quantile=0\.75\. The median is [\d.]+ .s\.$/ },
  ],
  requests_total: [
    (value, { code }) => (code === '500' ? value : undefined),
    { requests_total: /has [\d.]+ for code=500\. The median is 0\.$/ },
  ],
  process_start_time_seconds: [() => 0, { process_start_time_seconds: /has no date\. The median is / }],
  node_load1: [(value, _, ago) => (ago < 20 ? NaN : value), { node_load1: /has NaN since .*\d\d:\d\d\. The median/ }],
  process_open_fds: [
    (value, _, ago) => (ago === 30 ? 900 : value), { process_open_fds: /had 900 at .*\d\d:\d\d\. The median was / },
  ],
  wait_seconds_bucket: [(value, { le }) => (le === '0.1' ? 0 : value), { wait_seconds_bucket: /has 991 ms\./ }],
  node_filesystem_avail_bytes: [() => GIB, { 'Disk space': /has 99 %\./, node_filesystem_avail_bytes: /has 1 GiB/ }],
};

/** The faults go round the hosts. @param {string} metric @param {number} count */
const victim = (metric, count) => `host-${(7 * Object.keys(FAULTS).indexOf(metric) + 1) % count}`;

/** @param {number} count @param {string[]} broken metrics @returns {Record<string, Fault>} */
function faultsOf(count, broken) {
  return Object.fromEntries(Array.from({ length: count }, (_, index) => [`host-${index}`, (value, labels, ago) => {
    const metric = labels.__name__;
    const isBroken = broken.includes(metric) && victim(metric, count) === `host-${index}`;
    if (isBroken) return FAULTS[metric][0](value, labels, ago);
    // A healthy host has not counted a failure yet, so it lacks that series.
    return labels.code === '500' ? undefined : value;
  }]));
}

const exporter = await startExporter();
const { node, pageTest } = suite(async (node) => {
  const real = (await scrape(exporter))
    .filter(({ labels: { __name__: name, mountpoint = '/' } }) => REAL.has(name) && mountpoint === '/')
    .map((one) => {
      const name = one.labels.__name__;
      const value = name === 'process_start_time_seconds' ? one.value - 86_400 : REAL.get(name) ?? one.value;
      return { ...one, value, varies: !CONSTANT.test(name) };
    });
  const levels = [UP, ...real, ...APPLICATION];
  for (const count of FLEETS) {
    await node.write(hosts(levels, count, faultsOf(count, [])), `healthy-${count}`);
    await node.write(hosts(levels, count, faultsOf(count, Object.keys(FAULTS))), `broken-${count}`);
    await node.write(hosts([UP], count, { 'host-2': (up, _, ago) => (ago < 10 ? undefined : up) }), `quiet-${count}`);
  }
});

/** What each graph says of its targets, after scrolling to it. @param {Page} page @param {string} tenant */
async function remarks(page, tenant) {
  await page.goto(`jobs?t=${tenant}&match=job="hosts"`);
  await page.locator('.tile').first().waitFor();
  /** @type {Record<string, string>} */
  const found = {};
  for (const title of await page.locator('.tile h3').allTextContents()) {
    await tile(page, title).scrollIntoViewIfNeeded();
    await tile(page, title).locator('.tile-legend').waitFor();
    const texts = await tile(page, title).locator('.tile-outliers li, .warning').allInnerTexts();
    if (texts.length > 0) found[title] = texts.join(' ').replace(/\s+/g, ' ');
  }
  return found;
}

for (const count of FLEETS) {
  for (const viewport of [DESKTOP, PHONE]) {
    pageTest(`of ${count} hosts, only those with ten faults are named, at ${viewport.width} px`, async (page) => {
      const found = await remarks(page, `broken-${count}`);
      const expected = Object.entries(FAULTS).flatMap(([metric, [, graphs]]) =>
        Object.entries(graphs).map(([title, text]) => ({ title, text, host: victim(metric, count) })));
      assert.deepEqual(Object.entries(found).map(([title, text]) => [title, ...text.match(/host-\d+/g) ?? []]).sort(),
        expected.map(({ title, host }) => [title, host]).sort());
      for (const { title, text } of expected) assert.match(found[title], text);
      await page.goto(`jobs?t=quiet-${count}&match=job="hosts"`);
      await page.getByRole('link', { name: 'missing host-2', exact: true }).waitFor();
      assert.deepEqual(await remarks(page, `healthy-${count}`), {});
      assert.equal(await page.getByRole('link', { name: /^(down|missing) / }).count(), 0);
    }, { viewport });
  }
}

pageTest('a spike has the name of its own target, in the tooltip too', async (page) => {
  const host = victim('process_open_fds', 50);
  await page.goto('jobs?t=broken-50&match=job="hosts"&search=open_fds');
  assert.deepEqual((await legend(page, 'process_open_fds')).map((line) => line.split(' ')[0]),
    [host, 'highest', 'mean', 'lowest']);
  await tile(page, 'process_open_fds').getByRole('group', { name: /^Graph/ }).press('ArrowLeft');
  await page.locator('.tooltip').getByText(host).waitFor();
  await tile(page, 'process_open_fds').getByRole('link', { name: host }).click();
  await page.getByRole('heading', { name: `Jobs / hosts / ${host}` }).waitFor();
});

pageTest('a breakdown draws the lines that differ most, though they are the lowest', async (page) => {
  await page.goto('jobs?t=broken-50&match=job="hosts"&by=backend_up/instance');
  assert.equal((await legend(page, 'backend_up')).at(-1), `${victim('backend_up', 50)} 0`);
  await page.evaluate(() => scrollTo(0, 0));
  await checkScreen(page, 'outliers');
});

pageTest('targets that share a bad value are all named, or counted', async (page) => {
  const names = ['$1', HOSTILE, ...Array.from({ length: 18 }, (_, index) => `host-${index}`)];
  await node.write(names.flatMap((instance, index) =>
    [2, 5].map((bad) => steady(`bad_${bad}`, { job: 'hosts', instance }, Number(index < bad)))), 'shared');
  const found = await remarks(page, 'shared');
  assert.equal(found.bad_2, `${HOSTILE} has 1. The median is 0. $1 has 1. The median is 0.`);
  assert.match(found.bad_5, /^(.* has 1\. The median is 0\. ){3}More targets differ\.$/);
});

pageTest('a rollout names only the target that did not come back, and no new one', async (page) => {
  /** @type {(index: number) => Fault} */
  const restart = (index) => (value, { __name__: name }, ago) => {
    if (index === 9 && ago > 20) return undefined;
    return name === 'backend_up' && (ago === 50 - index || (index === 4 && ago < 46)) ? 0 : value;
  };
  const faults = Object.fromEntries(Array.from({ length: 10 }, (_, index) => [`host-${index}`, restart(index)]));
  await node.write(hosts([UP, APPLICATION[0], APPLICATION[3]], 10, faults), 'rollout');
  const found = await remarks(page, 'rollout');
  assert.deepEqual(Object.keys(found), ['backend_up']);
  assert.match(found.backend_up, /^host-4 has 0 for backend=a since [^.]*\. The median is 1\.$/);
});

pageTest('a blip that many targets have at some time names none, and nor does a millisecond', async (page) => {
  /** @type {(index: number) => Fault} */
  const blip = (index) => (value, { __name__: name }, ago) =>
    ({ blocked: Number(index < 4 && ago === 10 + 10 * index), pause_seconds: value * (index ? 1 : 20) })[name] ?? value;
  const faults = Object.fromEntries(Array.from({ length: 10 }, (_, index) => [`host-${index}`, blip(index)]));
  // Without `up`, the page would take `pod` for a label of the metric, and compare nothing.
  const levels = [UP, level('blocked', 'gauge', 0), level('pause_seconds', 'gauge', 5e-5)];
  await node.write(hosts(levels, 10, faults), 'blips');
  assert.deepEqual(await remarks(page, 'blips'), {});
});

pageTest('a long range names the same target of a young job as a short one', async (page) => {
  /** @type {(index: number) => Fault} */
  const young = (index) => (value, { __name__: name }, ago) => {
    if (ago > 20) return undefined;
    if (name === 'up') return value;
    return index === 1 && ago === 12 ? 900 : 6 + 6 * ((index + ago + AHEAD) % 3);
  };
  const faults = Object.fromEntries([0, 1, 2].map((index) => [`host-${index}`, young(index)]));
  await node.write(hosts([UP, level('queue_depth', 'gauge', 0)], 3, faults), 'young');
  for (const from of ['now-30m', 'now-7d']) {
    const found = await remarks(page, `young&from=${from}`);
    assert.match(found.queue_depth, /^host-1 had 900 at [^.]*\. The median was \d+\.$/, from);
  }
});

pageTest('a graph whose targets cannot be ranked is drawn, and says so', async (page) => {
  await page.route('**/query', (route) => route.fulfill({ status: 422, json: { error: 'too many samples' } }));
  await page.goto('jobs?t=broken-3&match=job="hosts"&search=load1');
  assert.equal((await legend(page, 'node_load1')).length, 3);
  await page.getByText('The targets were not compared: too many samples').waitFor();
}, { allow: [/status of 422/] });
