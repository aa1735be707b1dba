/**
 * Drives Chromium against a real node.
 *
 * *Invariants:* a test fails on any console message, uncaught error, policy violation or request to another host;
 * such a request is never sent.
 * *Not here:* the node and its data (node.js).
 */

import assert from 'node:assert/strict';
import { existsSync } from 'node:fs';
import { delimiter, join } from 'node:path';
import { after, before, test } from 'node:test';
import axe from 'axe-core';
import { chromium } from 'playwright-core';
import { Node, TIMEOUT_MS, UI_DIR } from './node.js';

/** @typedef {import('playwright-core').Page} Page */
/** @typedef {import('playwright-core').BrowserContextOptions & {allow?: RegExp[]}} PageOptions */

export const DESKTOP = { width: 1440, height: 900 };
export const PHONE = { width: 390, height: 844 };
/** Foreign text for labels, help and annotations. If it ever became markup, the page would report it. */
export const HOSTILE = '<script>console.log("run")</script><img src=x>"\'\\';

/** A program on the PATH or among the tools. @param {string} name */
export function findProgram(name) {
  const directories = [...process.env.PATH?.split(delimiter) ?? [], join(UI_DIR, '../target/tools/root/usr/bin')];
  const path = directories.map((directory) => join(directory, name)).find(existsSync);
  assert(path, `${name} is not installed: run make tools`);
  return path;
}

/** Stands in for a page of another program, such as a login. @param {import('playwright-core').Route} route */
export function foreignPage(route) {
  return route.fulfill({ contentType: 'text/html', body: '<!doctype html><link rel="icon" href="data:,">' });
}

/** @param {Page} page @param {string} origin @returns {Promise<string[]>} filled as the page runs */
async function watch(page, origin) {
  /** @type {string[]} */
  const problems = [];
  page.on('console', (message) => problems.push(`console: ${message.text()} (${message.location().url})`));
  page.on('pageerror', (error) => problems.push(`uncaught: ${error.stack}`));
  page.context().on('request', (request) => {
    if (new URL(request.url()).origin !== origin) problems.push(`request to another host: ${request.url()}`);
  });
  await page.addInitScript(() => addEventListener('securitypolicyviolation', (event) =>
    console.error(`policy violation: ${event.violatedDirective} ${event.blockedURI}`)));
  // Chromium would ask for /favicon.ico, and log the 404 only if the test lasts long enough.
  await page.addInitScript(() => addEventListener('DOMContentLoaded', () => {
    if (location.protocol === 'http:' && !document.querySelector('link[rel=icon]')) {
      console.error(`${location.pathname} names no icon: answer with foreignPage`);
    }
  }));
  return problems;
}

/**
 * Starts a node and a browser for the tests of one file. `prepare` loads their data.
 * @param {(node: Node) => Promise<unknown>} prepare @param {import('./node.js').NodeOptions} [nodeOptions]
 */
export function suite(prepare, nodeOptions) {
  const node = new Node();
  /** @type {import('playwright-core').Browser} */
  let browser;
  before(async () => {
    const args = ['--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1', '--disable-gpu'];
    browser = await chromium.launch({ executablePath: findProgram('chromium'), args });
    await prepare(await node.start(nodeOptions));
  });
  after(() => Promise.all([browser?.close(), node.stop()]));

  /**
   * A test with a fresh page, whose `goto` is relative to `/ui/`. `allow` lists the console messages that the test
   * provokes, such as `/status of 400/`.
   * @param {string} name @param {(page: Page) => Promise<unknown>} run @param {PageOptions} [options]
   */
  function pageTest(name, run, { allow = [], ...options } = {}) {
    test(name, async () => {
      const defaults = { baseURL: `${node.url}/ui/`, viewport: DESKTOP, timezoneId: 'Europe/Berlin', locale: 'en-GB' };
      const context = await browser.newContext({ ...defaults, ...options });
      context.setDefaultTimeout(Number(process.env.METROLITH_UI_TIMEOUT_MS ?? TIMEOUT_MS));
      const page = await context.newPage();
      const problems = await watch(page, node.url);
      const unexpected = () => problems.filter((problem) => !allow.some((pattern) => pattern.test(problem)));
      try {
        await run(page);
      } catch (error) {
        await screenshot(page, `failed ${name}`);
        throw unexpected().length > 0 ? new Error(unexpected().join('\n'), { cause: error }) : error;
      } finally {
        // The page polls, so a handler may be at work, and would fail with the context.
        await page.unrouteAll({ behavior: 'ignoreErrors' });
        await context.close();
      }
      assert.deepEqual(unexpected(), []);
    });
  }
  return { node, pageTest };
}

/** Saves a picture if METROLITH_SCREENSHOTS names a directory. @param {Page} page @param {string} name */
async function screenshot(page, name) {
  const directory = process.env.METROLITH_SCREENSHOTS;
  if (directory) await page.screenshot({ path: join(directory, `${name.replace(/\W+/g, '-')}.png`) });
}

/** Waits until nothing is loading and the page has been painted. @param {Page} page */
export async function settled(page) {
  await page.locator('.progress, .skeleton').first().waitFor({ state: 'detached' });
  await page.evaluate(() => new Promise((resolve) => requestAnimationFrame(() => requestAnimationFrame(resolve))));
}

/** Types key by key, and then hesitates, as a person does. @param {Page} page @param {string} text */
export async function typeSlowly(page, text) {
  await page.keyboard.type(text, { delay: 120 });
  // A list has time to open and to take keys. The outcome must be the same after any pause.
  await page.waitForTimeout(600);
}

/** Pastes through the clipboard into the field that has the focus. @param {Page} page @param {string} text */
export async function paste(page, text) {
  await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
  await page.evaluate((copied) => navigator.clipboard.writeText(copied), text);
  await page.keyboard.press('Control+v');
}

/** Clicks "Copy link", and returns the link. @param {Page} page */
export async function copyLink(page) {
  await page.context().grantPermissions(['clipboard-read', 'clipboard-write']);
  await page.getByRole('button', { name: 'Copy link' }).click();
  return page.evaluate(() => navigator.clipboard.readText());
}

/**
 * Checks what the page shows now on a desktop and a phone, light and dark: no finding of axe, no sideways scrolling.
 * @param {Page} page @param {string} name for messages and screenshots
 */
export async function checkScreen(page, name) {
  await page.evaluate(axe.source);
  for (const viewport of [PHONE, DESKTOP]) {
    await page.setViewportSize(viewport);
    for (const colorScheme of /** @type {const} */ (['dark', 'light'])) {
      const variant = `${name} ${viewport.width} ${colorScheme}`;
      await page.emulateMedia({ colorScheme });
      await settled(page);
      await screenshot(page, variant);
      // The themes differ only in colour, so the second one needs only the rule about contrast.
      const options = { resultTypes: ['violations'], ...(colorScheme === 'dark' && { runOnly: ['color-contrast'] }) };
      /** @type {import('axe-core').Result[]} */
      const violations = await page.evaluate(`axe.run(${JSON.stringify(options)}).then((result) => result.violations)`);
      const findings = violations.flatMap(({ id, nodes }) =>
        nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`));
      assert.deepEqual(findings, [], `${variant}: axe\n${findings.join('\n')}`);
      const overflow = await page.evaluate(() =>
        document.documentElement.scrollWidth - document.documentElement.clientWidth);
      assert.equal(overflow, 0, `${variant}: the page scrolls sideways`);
    }
  }
}

/** The texts of a table's cells, row by row, once nothing is loading. @param {Page} page @param {string} name */
export async function tableRows(page, name) {
  const table = page.getByRole('table', { name, exact: true });
  await table.waitFor();
  await settled(page);
  return table.locator('tbody tr').evaluateAll((rows) =>
    rows.map((row) => [...row.children].map((cell) => /** @type {HTMLElement} */ (cell).innerText.trim())));
}
