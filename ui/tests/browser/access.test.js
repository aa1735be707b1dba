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
const access = { viewer: { roles: ['read'] }, team: { roles: ['read'], tenants: ['shop'] } };
const tokens = Object.keys(access).map((name) => [name, createHash('sha256').update(name).digest('hex')]);
const file = join(directory, 'web.yml');
writeFileSync(file, JSON.stringify({ bearer_tokens: Object.fromEntries(tokens), access }));
const alertmanager = { config_file: join(directory, 'alertmanager.yml') };
writeFileSync(alertmanager.config_file, JSON.stringify({ route: { receiver: 'none' }, receivers: [{ name: 'none' }] }));
const { pageTest } = suite(async () => {}, { config: { enable_admin_api: true, web_config_file: file, alertmanager } });

/** @param {keyof typeof access} name */
const as = (name) => ({ extraHTTPHeaders: { Authorization: `Bearer ${name}` } });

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
