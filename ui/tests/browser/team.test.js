/** A person with the company's login and selectors is on call. A 403 would fail a test, as any console message does. */

import assert from 'node:assert/strict';
import { generateKeyPairSync, sign } from 'node:crypto';
import { once } from 'node:events';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { json } from 'node:stream/consumers';
import { after } from 'node:test';
import { checkScreen, DESKTOP, foreignPage, PHONE, settled, suite } from '../support/browser.js';
import { eventually } from '../support/node.js';

const { publicKey, privateKey } = generateKeyPairSync('rsa', { modulusLength: 2048 });
/** @type {{labels: Record<string, string>, generatorURL: string}[]} */
const paged = [];
/** The issuer, the pager and the targets. */
const server = createServer(async (request, response) => {
  if (request.url === '/pager') paged.push(.../** @type {any} */ (await json(request)).alerts);
  response.setHeader('Content-Type', 'text/plain').end(request.url === '/keys'
    ? JSON.stringify({ keys: [{ ...publicKey.export({ format: 'jwk' }), kid: 'one' }] }) : 'queue_length 70\n');
});
await once(server.listen(0, '127.0.0.1').unref(), 'listening');
const address = `127.0.0.1:${/** @type {import('node:net').AddressInfo} */ (server.address()).port}`;
const issuer = `http://${address}`;

/** @param {string} team */
function login(team, seconds = 3600) {
  const exp = Math.floor(Date.now() / 1000) + seconds;
  const text = [{ alg: 'RS256', kid: 'one' }, { iss: issuer, aud: 'ui', exp, email: `${team}@example.org`, team }]
    .map((part) => Buffer.from(JSON.stringify(part)).toString('base64url')).join('.');
  return { Authorization: `Bearer ${text}.${sign('sha256', Buffer.from(text), privateKey).toString('base64url')}` };
}

const directory = mkdtempSync(join(tmpdir(), 'metrolith-ui-team-'));
after(() => rmSync(directory, { recursive: true }));

/** @param {string} name @param {object} content */
function save(name, content) {
  writeFileSync(join(directory, name), JSON.stringify(content));
  return join(directory, name);
}

const access = [
  { claims: { aud: 'ui' }, roles: ['read', 'write'], tenants: ['anonymous'], label_claims: { team: 'team' } },
];
/** A scrape that times out on a busy machine must not end the alert, and with it its acknowledgement. */
const rules = [{ alert: 'LongQueue', expr: 'queue_length > 50', keep_firing_for: '1h' }];
const config = {
  web_config_file: save('web.yml',
    { jwt_issuers: [{ issuer, audiences: ['ui'], jwks_url: `${issuer}/keys`, access }] }),
  ui: { sign_in_url: '/login?back={path}', sign_out_url: '/logout' },
  alertmanager: { config_file: save('alertmanager.yml', {
    route: { receiver: 'pager', group_by: ['team'], group_wait: '0s' },
    receivers: [{ name: 'pager', webhook_configs: [{ url: `${issuer}/pager` }] }],
  }) },
  rule_files: [save('rules.yml', { groups: [{ name: 'queues', interval: '2s', rules }] })],
  scrape_configs: ['shop', 'billing'].map((team) =>
    ({ job_name: team, scrape_interval: '2s', static_configs: [{ targets: [address], labels: { team } }] })),
};
const pageOf = (/** @type {string} */ team) => paged.find(({ labels }) => labels.team === team);
const { pageTest } = suite(() => eventually('both teams are paged', () => pageOf('shop') && pageOf('billing')),
  { config });

for (const [team, viewport] of Object.entries({ shop: DESKTOP, billing: PHONE })) {
  pageTest(`a person goes from a page to its acknowledgement, at ${viewport.width} pixels`, async (page) => {
    const { pathname, search } = new URL(pageOf(team)?.generatorURL ?? '');
    await page.goto(pathname + search);
    await page.getByRole('link', { name: 'Acknowledge', exact: true }).click();
    await page.getByText('It matches 1 firing alert').waitFor();
    await page.getByRole('button', { name: 'Save the silence' }).click();
    await page.getByRole('link', { name: 'Edit' }).waitFor();
    await page.goto('alerts');
    await page.getByRole('row', { name: `LongQueue Acknowledged by ${team}@example.org` }).waitFor();
    if (viewport === PHONE) await checkScreen(page, 'alerts of a team');
  }, { extraHTTPHeaders: login(team), viewport });
}

pageTest('each screen that is offered works, and shows nothing of another team', async (page) => {
  await page.goto('storage');
  await page.getByText('Your login may not see this screen').waitFor();
  const links = await page.locator('.side .item').evaluateAll((all) => all.map((link) => link.getAttribute('href')));
  assert.deepEqual(links.slice(-6), ['./explore', './metrics', './alerts', './silences', './rules', './targets']);
  for (const link of links) {
    await page.locator(`.side .item[href="${link}"]`).click();
    await settled(page);
    assert.doesNotMatch(await page.locator('main').innerText(), /billing/, `${link}`);
    if (await page.locator('main [data-row]').count() > 0) await page.locator('main [data-row]').first().click();
    await settled(page);
    assert.doesNotMatch(await page.locator('main').innerText(), /billing/, `the first row of ${link}`);
  }
}, { extraHTTPHeaders: login('shop') });

pageTest('the header names the person, who can sign out', async (page) => {
  await page.route('**/logout', foreignPage);
  await page.goto('alerts');
  await page.getByRole('button', { name: 'Signed in as shop@example.org' }).click();
  await page.getByRole('link', { name: 'Sign out' }).click();
  await page.waitForURL('**/logout');
}, { extraHTTPHeaders: login('shop') });

/** @type {Record<string, (route: import('playwright-core').Route) => Promise<void>>} */
const endings = {
  'an expired token': async (route) => route.fulfill({ response: await route.fetch({ headers: login('shop', -60) }) }),
  'a proxy’s redirect': (route) => route.fulfill({ status: 302, headers: { Location: '/login' } }),
};
for (const [ending, answer] of Object.entries(endings)) {
  pageTest(`${ending} leads to the login and back, and a node that is away does not`, async (page) => {
    const signIn = page.getByRole('button', { name: 'Sign in again' });
    await page.route('**/login?*', foreignPage);
    await page.goto('alerts');
    await page.getByRole('link', { name: 'LongQueue' }).waitFor();
    await page.route('**/api/v1/**', (route) => route.abort());
    await page.getByRole('link', { name: 'Targets' }).click();
    await page.getByText('The node does not answer').waitFor();
    assert.equal(await signIn.count(), 0);
    await page.route('**/api/v1/**', answer);
    await page.getByRole('link', { name: 'Silences' }).click();
    await signIn.click();
    await page.waitForURL(({ searchParams }) => searchParams.get('back') === '/ui/silences');
  }, { extraHTTPHeaders: login('shop'), allow: [/status of 401/, /ERR_FAILED/] });
}

pageTest('the text of a silence outlasts a new login, until it is cancelled', async (page) => {
  /** @type {import('playwright-core').Route[]} */
  const previews = [];
  await page.route('**/alertmanager/alerts?*', (route) => { previews.push(route); });
  await page.goto('silences?new=1&match=job="none"');
  const slow = await eventually('the preview is asked for', () => previews[0]);
  await page.getByLabel('Reason').fill('Moving the queue');
  await page.route('**/api/**', (route) => route.fulfill({ status: 401 }));
  await page.getByRole('button', { name: 'Save the silence' }).click();
  await page.getByRole('button', { name: 'Sign in again' }).waitFor();
  await slow.continue();
  await page.getByText('It matches 0 firing alerts').waitFor();
  const form = page.url();
  for (const reason of ['Moving the queue', '']) {
    await page.goto('about:blank');
    await page.unrouteAll({ behavior: 'ignoreErrors' });
    await page.goto(form);
    assert.equal(await page.getByLabel('Reason').inputValue(), reason);
    await page.getByRole('link', { name: 'Cancel' }).click();
  }
}, { extraHTTPHeaders: login('shop'), allow: [/status of 401/] });
