/** Queries as people write them: with pauses, pasted from elsewhere, and with mistakes. */

import assert from 'node:assert/strict';
import { paste, settled, suite, typeSlowly } from '../support/browser.js';
import { samples } from '../support/node.js';

/** @typedef {import('../support/browser.js').Page} Page */

const REFUSED = { allow: [/status of 400/] };

const { pageTest } = suite((node) => node.write(['up', 'node_load1', 'node_load15', 'node_cpu_seconds_total'].map(
  (name) => ({ labels: { __name__: name, job: 'api', mode: 'idle' }, samples: samples(60, () => 1, { interval: 15 }) }),
)));

/** Opens Explore with the focus in the editor. @param {Page} page */
async function open(page, q = '') {
  await page.goto(`explore?${new URLSearchParams({ q })}`);
  await page.locator('.cm-content').focus();
}

/** @param {Page} page */
async function editorText(page) {
  return (await page.locator('.cm-line').allTextContents()).join('\n');
}

pageTest('Enter runs a finished query that was typed with pauses', async (page) => {
  for (const query of [
    'sum(up)', 'sum(up) by (job)', 'sum by (mode) (rate(node_cpu_seconds_total[1m]))', 'up{job="api"}', 'up offset 60',
    'up offset 1m', 'up == 1', 'up > 0.5', 'node_load1', 'up and up', 'up # all',
  ]) {
    await open(page);
    await typeSlowly(page, query);
    await page.keyboard.press('Enter');
    assert.equal(await editorText(page), query);
    await page.getByText('1 series ·').waitFor();
  }
});

pageTest('Enter runs an indented query that was pasted, also after more typing', async (page) => {
  const query = '    sum by (mode) (\n    \trate(node_cpu_seconds_total[1m]) # per core\n    )\n    ';
  for (const typed of ['', '* 100', '+ sum(up) by (mode)']) {
    await open(page);
    await paste(page, query.replaceAll('\n', '\r\n'));
    await typeSlowly(page, typed);
    await page.keyboard.press('Enter');
    assert.equal(await editorText(page), query + typed);
    await page.getByText('1 series ·').waitFor();
  }
});

pageTest('a remedy leads to a query that runs', async (page) => {
  for (const [query, message, fixed] of [
    ['sum(rate(up[5m]) by (mode)', 'Column 17: ) is missing before by', 'sum(rate(up[5m])) by (mode)'],
    ['sum by (job (up)', 'Column 12: ) is missing before (', 'sum by (job) (up)'],
    ['rate(up[5m)', 'Column 11: ] is missing before )', 'rate(up[5m])'],
    ['sum(rate(up[5m] # all', 'Column 16: )) is missing at the end', 'sum(rate(up[5m])) # all'],
    ['up{job="api”}', 'Column 12: ” is not a straight quote', 'up{job="api"}'],
    ['up{job=“api”, mode!=‘a’}', 'Column 8: “ is not a straight quote', 'up{job="api", mode!=\'a\'}'],
    ['sum(\n\u00a0\u00a0up\n)', 'Line 2, column 1: U+00A0 is not a plain space', 'sum(\n  up\n)'],
  ]) {
    await open(page, query);
    await page.getByRole('alert').filter({ hasText: message }).getByRole('button').click();
    await page.getByText('1 series ·').waitFor();
    assert.equal(await editorText(page), fixed);
  }
}, REFUSED);

pageTest('a remedy is offered before the query has run', async (page) => {
  await open(page);
  await paste(page, '  sum(rate(up[5m]) by (mode)');
  await page.getByRole('button', { name: 'Insert it' }).click();
  await page.getByText('1 series ·').waitFor();
  assert.equal(await editorText(page), '  sum(rate(up[5m])) by (mode)');
}, REFUSED);

pageTest('no remedy is offered that leaves the query invalid', async (page) => {
  for (const query of ['rate(up[5m] > 1', 'sum(up +', 'rate(up{job="api”})']) {
    await open(page, query);
    await page.getByRole('alert').waitFor();
    await settled(page);
    assert.equal(await page.getByRole('alert').getByRole('button').count(), 0, query);
  }
}, REFUSED);

pageTest('columns count characters, in errors and in notes', async (page) => {
  await open(page, 'up{job="日本語"} foo');
  await page.getByText('Column 15: unexpected identifier').waitFor();
  await open(page, 'up{job="日本語"} or rate(up[5m])');
  await page.getByText(/might not be a counter.*\(column 23\)$/).waitFor();
}, REFUSED);

pageTest('a result that no graph can show leads to the table', async (page) => {
  for (const [query, type] of [['up[5m]', 'range vector'], ['"text"', 'string']]) {
    await open(page, query);
    await page.getByRole('alert').filter({ hasText: `Only the table can show a ${type}.` }).getByRole('link').click();
    await page.getByRole('region', { name: 'Result of A' }).waitFor();
  }
}, REFUSED);
