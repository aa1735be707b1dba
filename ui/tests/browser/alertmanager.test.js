/** Silences, Notifications and the story of an alert, on a node that notifies a server of the test. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { checkScreen, HOSTILE, suite, tableRows } from '../support/browser.js';
import { eventually } from '../support/node.js';

const server = createServer(({ url }, response) =>
  (url === '/chat' ? response.writeHead(403).end('token revoked') : response.end('ok')));
await once(server.listen(0, '127.0.0.1').unref(), 'listening');
const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());

const directory = mkdtempSync(join(tmpdir(), 'metrolith-ui-alertmanager-'));
after(() => rmSync(directory, { recursive: true }));
const file = join(directory, 'alertmanager.yml');
writeFileSync(file, JSON.stringify({
  global: { resolve_timeout: '1h' },
  route: {
    receiver: 'chat', group_by: ['alertname'], group_wait: '0s',
    routes: [{ matchers: ['severity="critical"'], receiver: 'pager', repeat_interval: '1h' }],
  },
  inhibit_rules: [{ source_matchers: ['alertname="NodeDown"'], target_matchers: ['alertname="Slow"'] }],
  receivers: ['pager', 'chat'].map((name) =>
    ({ name, webhook_configs: [{ url: `http://127.0.0.1:${port}/${name}` }] })),
}));

const { node, pageTest } = suite(async (node) => {
  const annotations = { runbook_url: 'https://wiki.example/d', summary: 'See https://status.example/a, or file:///a' };
  const labels = { severity: 'critical', note: HOSTILE };
  const rules = [{ alert: 'DiskFull', expr: 'vector(1)', labels, annotations }];
  await node.setRules('disks', { name: 'disks', interval: '2s', rules });
  const lastAttempts = async () => (await node.get('alertmanager/routes')).receivers
    .filter((/** @type {any} */ { integrations }) => integrations[0].lastAttempt).length;
  await eventually('the rule has paged', () => lastAttempts().catch(() => 0));
  const slow = Array.from({ length: 60 }, (_, pod) => ({ alertname: 'Slow', pod: `web-${pod}` }));
  const body = JSON.stringify([{ alertname: 'NodeDown', note: HOSTILE }, ...slow].map((labels) => ({ labels })));
  await node.fetch('/alertmanager/api/v2/alerts',
    { method: 'POST', headers: { 'Content-Type': 'application/json' }, body });
  await eventually('both receivers have answered', async () => await lastAttempts() === 2);
}, { config: { alertmanager: { config_file: file }, external_labels: { region: 'eu' } } });

pageTest('an alert of a rule is silenced by keyboard, and the silence is changed and expired', async (page) => {
  const button = (/** @type {string} */ name) => page.getByRole('button', { name, exact: true }).last();
  const silences = async () => (await node.fetch('/alertmanager/api/v2/silences')).json();
  await page.goto('alerts');
  await page.getByRole('link', { name: 'DiskFull' }).press('Enter');
  await page.getByText('Sent to pager (webhook)').waitFor();
  await page.keyboard.press('s');
  await page.getByText('It matches 1 firing alert').waitFor();
  await page.keyboard.type('New disk');
  await page.keyboard.press('Tab');
  await page.keyboard.type('Ada\n');
  await page.getByRole('link', { name: 'Edit' }).click();
  const [made] = await silences();
  assert.deepEqual(made.matchers.map((/** @type {any} */ { value }) => value), ['DiskFull', HOSTILE, 'eu', 'critical']);

  await page.getByLabel('Reason').fill('Disk ordered');
  await button('Save the silence').click();
  await button('Extend').click();
  await button('By 1d').click();
  await page.getByRole('cell', { name: /^1\sd.*left/ }).waitFor();
  assert.deepEqual((await silences()).map((/** @type {any} */ { id }) => id), [made.id]);
  await page.getByRole('link', { name: /^Alerts/ }).click();
  await page.getByRole('row', { name: /DiskFull Muted/ }).waitFor();
  await page.getByRole('link', { name: 'NodeDown' }).waitFor();
  await page.reload();
  await page.getByRole('link', { name: /^Alerts 61 muted/ }).waitFor();
  await checkScreen(page, 'alerts muted');
  await page.goBack();
  await page.getByRole('link', { name: '1 firing alert' }).click();
  await page.getByRole('link', { name: 'DiskFull' }).click();
  await page.getByRole('link', { name: 'Silenced by Ada' }).click();
  await button('Expire').click();
  await page.getByRole('dialog').getByRole('button', { name: 'Expire' }).click();
  await page.getByRole('link', { name: 'Silence again' }).click();
  await page.getByLabel('Matchers').fill('pod=~"web-1."');
  await page.getByText('It matches 10 firing alerts').waitFor();
  await checkScreen(page, 'silence form');
});

pageTest('the link in a notification leads to the reason why nobody was told', async (page) => {
  await page.goto(`${node.url}/alertmanager/#/alerts?receiver=chat`);
  await page.getByText('1–50 of 61').waitFor();
  await page.getByRole('link', { name: 'Slow' }).first().click();
  await page.getByText('Held back from chat (webhook) by another alert').waitFor();
  await page.getByRole('link', { name: 'alertname="NodeDown"' }).click();
  await page.getByText(/Sending to chat \(webhook\) failed: .*token revoked/).waitFor();
});

pageTest('an alert of a rule has the same view from the link in its notification', async (page) => {
  const views = [];
  for (const url of ['alerts', `${node.url}/alertmanager/#/alerts?receiver=pager`]) {
    await page.goto(url);
    await page.getByRole('link', { name: 'DiskFull' }).click();
    await page.getByRole('group', { name: /^Graph of DiskFull/ }).waitFor();
    const target = (/** @type {string} */ name) => page.getByRole('link', { name, exact: true }).getAttribute('href');
    views.push(await Promise.all(['Runbook', 'https://status.example/a', 'What else changed?'].map(target)));
    assert.equal(await page.locator('a[href^="file"]').count(), 0);
  }
  assert.deepEqual(views[1], views[0]);
});

pageTest('labels are tried on the routes, and a receiver is tested', async (page) => {
  await page.goto('notifications');
  assert.match((await tableRows(page, 'Receivers'))[0][0], /^chat.*token revoked/s);
  await page.getByLabel('Try labels').fill('alertname=Any, severity=critical');
  await page.getByText('Goes to pager in the group {alertname="Any"}').waitFor();
  await page.getByRole('button', { name: 'Test pager' }).click();
  await page.getByRole('button', { name: 'Send' }).click();
  await page.getByText('webhook took it').waitFor();
});

pageTest('rows and groups show what reached each receiver, and an alert is acknowledged', async (page) => {
  await page.goto('alerts');
  await page.getByRole('row', { name: /DiskFull.*pager/ }).waitFor();
  await page.getByRole('row', { name: /NodeDown.*chat \(failed\)/ }).waitFor();
  await page.goto('alerts?view=groups');
  await page.getByRole('row', { name: /Slow.*60 chat \(muted\)/ }).waitFor();
  await checkScreen(page, 'alert groups');
  await page.getByRole('link', { name: 'NodeDown' }).click();
  await page.getByRole('link', { name: 'NodeDown', exact: true }).click();
  await page.getByRole('link', { name: 'Acknowledge' }).click();
  await page.getByLabel('Author').fill('Ada');
  await page.getByRole('button', { name: 'Save the silence' }).click();
  await page.getByText('or with its alerts').waitFor();
});
