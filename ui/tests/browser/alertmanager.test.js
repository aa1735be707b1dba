/** Silences, Notifications and the story of an alert, on a node that notifies a server of the test. */

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { after } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { checkScreen, HOSTILE, suite, tableRows } from '../support/browser.js';
import { loseAnswer, steady } from '../support/incident.js';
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
    routes: [
      { matchers: ['severity="critical"'], receiver: 'pager', repeat_interval: '1h' },
      { matchers: ['region="eu"', 'team="db"'], receiver: 'pager' },
    ],
  },
  inhibit_rules: [{ source_matchers: ['alertname="NodeDown"'], target_matchers: ['alertname="Slow"'] }],
  receivers: ['pager', 'chat'].map((name) =>
    ({ name, webhook_configs: [{ url: `http://127.0.0.1:${port}/${name}` }] })),
}));

const alerting = {
  alert_relabel_configs: [
    { source_labels: ['host'], regex: '(.+)', target_label: 'host', replacement: '$1.example' },
    { source_labels: ['team'], regex: 'none', action: 'drop' },
  ],
};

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
}, { config: { alertmanager: { config_file: file }, alerting, external_labels: { region: 'eu' } } });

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

/** Calls API v2, as amtool would. @param {string} tenant @param {string} path @param {object} [body] to post */
async function api(tenant, path, body) {
  const post = body && { method: 'POST', headers: { 'Content-Type': 'application/json' }, body: JSON.stringify(body) };
  const text = await (await node.fetch(`/alertmanager/api/v2/${path}`, { tenant, ...post })).text();
  return text && JSON.parse(text);
}

/** Creates or changes a silence, and returns it. @param {string} tenant @param {object} [fields] */
async function colleagueSaves(tenant, fields) {
  const { silenceID } = await api(tenant, 'silences', {
    matchers: [{ name: 'job', value: 'db', isRegex: false }], createdBy: 'Bo', comment: 'Upgrade',
    startsAt: new Date(), endsAt: new Date(Date.now() + 3_600_000), ...fields,
  });
  return api(tenant, `silence/${silenceID}`);
}

/** @param {string} tenant @returns {Promise<any[]>} */
function activeSilences(tenant) {
  return api(tenant, 'silences?expired=false');
}

pageTest('a silence that is limited to what fires now still mutes an alert that began after it', async (page) => {
  const { id } = await colleagueSaves('now');
  await page.goto(`silences?t=now&id=${id}&edit=1`);
  // An acknowledgement tolerates a second between its start and an alert.
  await sleep(1100);
  await api('now', 'alerts', [{ labels: { alertname: 'Late', job: 'db' } }]);
  await page.getByLabel('Only what fires now').check();
  await page.getByRole('button', { name: 'Save the silence' }).click();
  await page.getByText('or with its alerts').waitFor();
  assert.equal((await api('now', 'alerts'))[0].status.state, 'suppressed');
});

pageTest('saving, extending and expiring do not undo the change of a colleague', async (page) => {
  const button = (/** @type {string} */ name) => page.getByRole('button', { name, exact: true }).last();
  // The panel must not poll, or it might show the colleague's change first.
  await page.clock.setFixedTime(Date.now());
  const first = await colleagueSaves('both');
  await page.goto(`silences?t=both&id=${first.id}&edit=1`);
  await page.getByLabel('Reason').fill('Mine');
  const longer = await colleagueSaves('both', { ...first, endsAt: new Date(Date.now() + 7_200_000) });
  await button('Save the silence').click();
  await page.getByText('was changed in the meantime').waitFor();
  assert.equal(await page.getByLabel('Reason').inputValue(), 'Mine');
  assert.deepEqual(await activeSilences('both'), [longer]);

  await page.getByRole('link', { name: 'Cancel' }).click();
  await button('Expire').click();
  const reworded = await colleagueSaves('both', { ...longer, comment: 'Still needed' });
  await button('Expire').click();
  await page.getByRole('dialog').getByText('was changed in the meantime').waitFor();
  await button('Cancel').click();
  await page.getByRole('paragraph').filter({ hasText: 'Still needed' }).waitFor();

  const matchers = [...first.matchers, { name: 'pod', value: 'a', isRegex: false }];
  const narrower = await colleagueSaves('both', { ...reworded, matchers });
  await button('Extend').click();
  await button('By 1h').click();
  await page.getByRole('link', { name: 'Silence again' }).waitFor();
  await page.getByText('expired or replaced in the meantime').waitFor();
  assert.deepEqual(await activeSilences('both'), [narrower]);
}, { allow: [/status of 409/] });

pageTest('a silence is saved once although the answer is lost', async (page) => {
  const save = page.getByRole('button', { name: 'Save the silence' });
  const saveAndLose = async (/** @type {string} */ job) => {
    await page.goto(`silences?t=lost&new=1&match=job="${job}"&why=Upgrade`);
    await page.getByLabel('Author').fill('Ada');
    await loseAnswer(page, /v2\/silences/);
    await save.click();
    await page.getByText('The node does not answer').waitFor();
  };
  await saveAndLose('a');
  await save.click();
  await page.getByRole('link', { name: 'Edit' }).waitFor();
  assert.equal((await activeSilences('lost')).length, 1);

  await saveAndLose('c');
  await page.reload();
  await save.click();
  await page.getByRole('link', { name: 'Edit' }).waitFor();
  assert.equal((await activeSilences('lost')).length, 2);

  await saveAndLose('b');
  await page.reload();
  await page.getByRole('button', { name: '4h' }).click();
  await save.click();
  await page.getByText('an earlier attempt has saved the silence').waitFor();
  assert.equal((await activeSilences('lost')).length, 3);
  await page.getByText('Save again to create this one as well').waitFor();
  await save.click();
  await page.getByRole('link', { name: 'Edit' }).waitFor();
  assert.equal((await activeSilences('lost')).length, 4);
}, { allow: [/ERR_FAILED/, /status of 409/] });

pageTest('each form of a silence keeps its draft over a reload', async (page) => {
  const reason = page.getByLabel('Reason');
  for (const job of ['a', 'b']) {
    await page.goto(`silences?new=1&match=job="${job}"`);
    await reason.pressSequentially(`Moving ${job}`);
  }
  await page.reload();
  assert.equal(await reason.inputValue(), 'Moving b');
  await page.goto('silences?new=1&match=job="a"');
  assert.equal(await reason.inputValue(), 'Moving a');
});

pageTest('labels are tried with the external labels and the relabelling of an alert', async (page) => {
  await page.goto('notifications');
  await page.getByLabel('Try labels').fill('team=none');
  await page.getByText('alert_relabel_configs drops it').waitFor();
  await page.getByLabel('Try labels').fill('team=db');
  await page.getByText('Goes to pager').waitFor();
  await page.getByLabel('Without external labels').check();
  await page.getByText('Goes to chat').waitFor();
});

pageTest('alerts are filtered by an external label, and keep their history', async (page) => {
  await page.goto('alerts?match=region="eu"');
  await page.getByRole('link', { name: 'DiskFull' }).click();
  await page.getByText(/It fired on \d.day/).waitFor();
  await page.goto('alerts?match=region!="eu"&search=DiskFull');
  await page.getByText('No firing alert passes the filter').waitFor();
});

/** Makes two hosts fire in a tenant, and returns the link of the second. @param {string} tenant */
async function fireHosts(tenant) {
  await node.write([steady('load', { host: 'a' }, 5), steady('load', { host: 'b' }, 7)], tenant);
  await node.setRules('hosts', hostRules(1), tenant);
  await eventually('both fire', async () => (await api(tenant, 'alerts')).length === 2);
  const [second] = await api(tenant, 'alerts?filter=host="b.example"');
  return second.generatorURL.replace(/^.*?\/graph/, `${node.url}/graph`);
}

/** @param {number} threshold */
function hostRules(threshold) {
  const annotations = { summary: '{{ $labels.host }} is busy' };
  const rule = { alert: 'Busy', expr: `load > ${threshold}`, labels: { team: 'db' }, annotations };
  return { name: 'hosts', interval: '1s', rules: [rule] };
}

pageTest('the link of an alert opens that alert, also after its rule has changed or gone', async (page) => {
  const panel = page.getByRole('region', { name: 'Busy' });
  const link = await fireHosts('links');
  assert.doesNotMatch(link, /host|team/, 'a link must not undo relabelling');
  await page.goto(link);
  await panel.getByText('b is busy').waitFor();
  await node.setRules('hosts', hostRules(2), 'links');
  await page.goto(link);
  await panel.getByText('b is busy').waitFor();
  await panel.getByRole('group', { name: /^Graph of Busy/ }).waitFor();

  // The open page would follow the end by itself, with the same query.
  await page.goto('about:blank');
  await node.fetch('/prometheus/config/v1/rules/hosts', { method: 'DELETE', tenant: 'links' });
  await eventually('both have ended', async () => (await node.get('query?query=ALERTS', 'links')).result.length === 0);
  const [values] = await Promise.all([
    page.waitForResponse((response) => /^query=(%28)?load/.test(response.request().postData() ?? '')
      && response.url().endsWith('query_range')),
    page.goto(link),
  ]);
  await panel.getByText(/Fired at .* ended at about/).waitFor();
  await panel.getByRole('group', { name: /^Graph of Busy/ }).waitFor();
  assert.deepEqual((await values.json()).data.result.map((/** @type {any} */ { metric }) => metric.host), ['b']);
  await checkScreen(page, 'past alert');
});

pageTest('a past alert has an end, also if that was a moment ago, or it fell between two steps', async (page) => {
  const link = new URL(await fireHosts('source'));
  const labels = { __name__: 'ALERTS', alertname: 'Busy', alertstate: 'firing', host: 'b', team: 'db' };
  const minute = Math.floor(Date.now() / 60_000) * 60;
  /** @type {Record<string, [number, number | 'stale'][]>} */
  const lives = {
    // Its stale marker has yet to arrive.
    recent: [[minute - 60, 1], [minute, 1]],
    brief: [[minute - 3599, 1], [minute - 3598, 'stale']],
  };
  for (const [tenant, samples] of Object.entries(lives)) {
    await node.write([{ labels, samples }, steady('load', { host: 'b' }, 7)], tenant);
    link.searchParams.set('t', tenant);
    link.searchParams.set('fired', `${1000 * samples[0][0]}`);
    await page.goto(link.href);
    await page.getByRole('region', { name: 'Busy' }).getByText(/Fired at .* ended at about/).waitFor();
  }
});

pageTest('a relabelled alert has its graph, and the link of a receiver finds it after its end', async (page) => {
  const panel = page.getByRole('region', { name: 'Busy' });
  await fireHosts('ended');
  const firing = async () => (await api('ended', 'alerts')).length;
  for (const [threshold, count] of [[6, 1], [9, 0]]) {
    await node.setRules('hosts', hostRules(threshold), 'ended');
    await eventually('an alert has ended', async () => await firing() === count);
    await page.goto(`${node.url}/alertmanager/t/ended/#/alerts?receiver=pager`);
    if (count === 0) await page.getByRole('row', { name: /Ended.*b\.example/ }).getByRole('link').click();
    await panel.getByRole('group', { name: /^Graph of Busy/ }).waitFor();
    await panel.getByText('b is busy').waitFor();
  }
  await page.goto(`${node.url}/alertmanager/t/ended`);
  await page.getByRole('heading', { name: 'Alerts', exact: true }).waitFor();
});
