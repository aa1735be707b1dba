/** The screens offer only what the node allows the user. */

import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { suite, tableRows } from '../support/browser.js';

const directory = mkdtempSync(join(tmpdir(), 'metrolith-ui-access-'));
after(() => rmSync(directory, { recursive: true }));

/** Each caller's token is its name. */
const access = {
  viewer: { roles: ['read'], all_tenants: true },
  team: { roles: ['read'], tenants: ['shop'] },
  sender: { roles: ['write'], all_tenants: true },
  mailer: { roles: ['read'], tenants: ['anonymous'], selectors: ['{job="mail"}'] },
};
const tokens = Object.keys(access).map((name) => [name, createHash('sha256').update(name).digest('hex')]);
const file = join(directory, 'web.yml');
writeFileSync(file, JSON.stringify({ bearer_tokens: Object.fromEntries(tokens), access }));
const alertmanager = { config_file: join(directory, 'alertmanager.yml') };
writeFileSync(alertmanager.config_file, JSON.stringify({ route: { receiver: 'none' }, receivers: [{ name: 'none' }] }));
const { node, pageTest } = suite(async () => {},
  { config: { enable_admin_api: true, web_config_file: file, alertmanager } });

/** @param {keyof typeof access} name */
const as = (name) => ({ extraHTTPHeaders: { Authorization: `Bearer ${name}` } });

pageTest('the commands that add nodes begin with a secret', async (page) => {
  await page.goto('cluster');
  await page.getByText('openssl rand -hex 32').waitFor();
  await page.getByText(/--node-name n2 .*--web-config-file=.* --cluster-secret-file /).waitFor();
}, as('viewer'));

pageTest('a user without the role admin is offered no change', async (page) => {
  await page.goto('cluster');
  await page.getByRole('table', { name: 'Nodes' }).getByRole('link').click();
  await page.getByText('Draining or removing a node needs the role admin.').waitFor();
  await page.goto('storage?view=retention&delete=up');
  await page.getByText('Deleting series or listing deletes needs the role admin.').waitFor();
  assert.equal(await page.getByRole('dialog').count(), 0);
  await page.goto('queries?scope=all');
  await page.getByText('No query is running').waitFor();
  assert.equal(await page.getByRole('button', { name: 'All tenants' }).count(), 0);
  await page.goto('silences?new=1');
  await page.getByText('Saving a silence needs the role write.').waitFor();
  const headers = { ...as('sender').extraHTTPHeaders, 'Content-Type': 'application/json' };
  const body = JSON.stringify([{ labels: { alertname: 'Full' } }]);
  await node.fetch('/alertmanager/api/v2/alerts', { method: 'POST', headers, body });
  await page.goto('alerts?match=alertname="Full"');
  await page.getByRole('link', { name: 'Full' }).click();
  await page.getByRole('link', { name: 'What else changed?' }).waitFor();
  assert.equal(await page.getByRole('link', { name: /^Silence\b|Acknowledge/ }).count(), 0);
}, as('viewer'));

pageTest('a user of one tenant sees its limits and usage, but not the node', async (page) => {
  await page.goto('cluster');
  await page.getByText('Your login may not see the cluster').waitFor();
  await page.goto('config');
  await page.getByText('Your login may not see the settings').waitFor();
  await page.getByRole('button', { name: 'Tenants' }).click();
  assert.deepEqual((await tableRows(page, 'Tenants')).map(([name]) => name), ['shop']);
  await page.goto('storage?by=tenant');
  await page.getByText('all history of this tenant').waitFor();
}, as('team'));

pageTest('a user with selectors goes from its own jobs to Explore and Metrics without a refusal', async (page) => {
  const body = ['mail', 'billing'].map((job) => `up{job="${job}"} 1 ${Date.now() - 40_000}\n`).join('');
  await node.fetch('/api/v1/import/prometheus', { method: 'POST', headers: as('sender').extraHTTPHeaders, body });
  await page.goto(node.url);
  await page.getByText('1 target up').waitFor();
  assert.deepEqual(await page.locator('.job h2').allInnerTexts(), ['mail']);
  await page.getByRole('link', { name: 'mail' }).click();
  await page.getByRole('group', { name: 'Graph of up' }).waitFor();
  await page.getByRole('link', { name: 'Open up in Explore' }).click();
  await page.getByText('Complete').waitFor();
  await page.goto('explore');
  await page.getByText('Type a query, or open').waitFor();
  await page.getByRole('button', { name: 'Go to' }).click();
  await page.getByLabel('Screen, metric, alert or node').fill('up');
  await page.getByRole('link', { name: 'up metric' }).click();
  await page.waitForURL('**/metrics?m=up');
}, as('mailer'));
