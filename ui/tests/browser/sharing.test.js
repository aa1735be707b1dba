/** A copied link shows what its sender saw. */

import assert from 'node:assert/strict';
import { copyLink, PHONE, settled, suite, tableRows, typeSlowly } from '../support/browser.js';
import { samples } from '../support/node.js';

/** @typedef {import('../support/browser.js').Page} Page */

const END = Math.floor(Date.now() / 60_000) * 60;

// The spike lies between two full minutes, so a step of one minute misses it.
const { pageTest } = suite((node) => node.write([{
  labels: { __name__: 'queue_depth', job: 'app', instance: 'a' },
  samples: samples(361, (index) => (index === 301 ? 900 : 1), { end: END, interval: 30 }),
}]));

/**
 * Opens a link, and returns the times and steps that the page asks for until it has drawn a graph.
 * @param {Page} page @param {string} link
 */
async function askedTimes(page, link) {
  /** @type {Set<string>} */
  const asked = new Set();
  const note = (/** @type {import('playwright-core').Request} */ request) => {
    const form = new URLSearchParams(request.postData() ?? '');
    if (request.url().endsWith('/query_range')) asked.add(['start', 'end', 'step'].map((key) => form.get(key)).join());
  };
  page.on('request', note);
  await page.goto(link);
  await page.locator('.plot canvas').first().waitFor({ state: 'attached' });
  await settled(page);
  page.off('request', note);
  assert.notEqual(asked.size, 0);
  return [...asked].sort();
}

pageTest('a link of Explore shows the same spike at any width', async (page) => {
  await page.setViewportSize({ width: 1920, height: 1080 });
  const times = await askedTimes(page, 'explore?q=queue_depth&from=now-3h');
  const legend = await tableRows(page, 'Series of A');
  assert.equal(legend[0].at(-1), '900');
  const link = await copyLink(page);
  for (const viewport of [{ width: 1280, height: 720 }, PHONE]) {
    await page.setViewportSize(viewport);
    const timesThere = await askedTimes(page, link);
    assert.deepEqual(await tableRows(page, 'Series of A'), legend);
    assert.deepEqual(timesThere, times);
  }
});

pageTest('a link of a job keeps the times and the step of the last hour', async (page) => {
  const times = await askedTimes(page, 'jobs?match=job="app"&from=now-1h');
  const link = await copyLink(page);
  await page.setViewportSize(PHONE);
  assert.deepEqual(await askedTimes(page, link), times);
});

pageTest('moving and zooming out keep a round length', async (page) => {
  for (const [key, seconds] of /** @type {const} */ ([['[', 3600], [']', 3600], ['-', 7200]])) {
    await askedTimes(page, 'explore?q=queue_depth');
    await page.locator('.graph').press(key);
    await page.waitForURL(/to=/);
    const [from, to] = ['from', 'to'].map((name) => Date.parse(new URL(page.url()).searchParams.get(name) ?? ''));
    assert.equal(to - from, 1000 * seconds, key);
  }
});

pageTest('a link has the queries that ran, and not what was typed since', async (page) => {
  await page.goto('explore?q=vector(1)&q=queue_depth&h=A');
  await page.getByRole('region', { name: 'Graph of B' }).waitFor();
  await page.locator('.cm-content').nth(1).press('End');
  await typeSlowly(page, ' > 5');
  await page.getByRole('button', { name: 'Add a query' }).click();
  const link = await copyLink(page);
  assert.deepEqual(new URL(link).searchParams.getAll('q'), ['vector(1)', 'queue_depth']);
  await page.goto(link);
  await page.getByRole('region', { name: 'Graph of B' }).waitFor();
});
