/** The frame: navigation, keys, tenant, zone, theme, live updates and rolling upgrades. */

import assert from 'node:assert/strict';
import { checkScreen, PHONE, settled, suite } from '../support/browser.js';
import { eventually, samples } from '../support/node.js';

const { node, pageTest } = suite(async (node) => {
  await node.write([{ labels: { __name__: 'queue_length' }, samples: samples(5, () => 7) }]);
  await node.write([{ labels: { __name__: 'orders_total' }, samples: samples(5, () => 3) }], 'shop');
  await node.write([{ labels: { __name__: 'orders_total' }, samples: samples(5, () => 1) }], 'eshop');
}, { config: { tenant_federation: { enabled: true }, external_url: 'http://127.0.0.1/team/store' } });

pageTest('several tenants are read at once, below the path of external_url', async (page) => {
  await page.goto(`${node.url}/team/store/graph?g0.expr=orders_total&g0.tab=0`);
  await page.getByRole('button', { name: /^Tenant:/ }).click();
  await page.getByLabel('Name of a tenant, or a|b').fill('eshop|shop');
  await page.getByRole('link', { name: 'eshop|shop' }).click();
  await page.getByRole('table', { name: 'Series of A' }).getByRole('button', { name: 'eshop' }).waitFor();
  await settled(page);
  await page.getByRole('link', { name: 'Metrics', exact: true }).click();
  await page.getByRole('link', { name: 'orders_total' }).click();
  await page.getByRole('group', { name: 'Rate per second' }).waitFor();
  await page.getByRole('link', { name: 'Queries', exact: true }).click();
  await page.getByRole('link', { name: 'orders_total', exact: true }).waitFor();
  await page.getByRole('link', { name: 'Rules' }).click();
  await page.getByRole('link', { name: 'shop', exact: true }).click();
  await page.waitForURL('**/team/store/ui/rules?t=shop');
  const urls = await page.evaluate(() => performance.getEntriesByType('resource').map(({ name }) => name));
  assert.deepEqual(urls.filter((url) => !url.includes('/team/store/')), []);
});

pageTest('the frame and its dialogs fit both sizes and themes', async (page) => {
  await page.goto('silences');
  await page.getByText('No Alertmanager is configured').waitFor();
  await checkScreen(page, 'silences');
  await page.keyboard.press('?');
  await page.getByRole('dialog', { name: 'Theme and keys' }).waitFor();
  await checkScreen(page, 'help');
});

pageTest('keys go to screens, keep tenant and zone, and can be switched off', async (page) => {
  await page.goto('silences?t=shop&tz=Asia/Tokyo');
  await page.getByText('No Alertmanager is configured').waitFor();
  await page.keyboard.type('gn');
  await page.waitForURL('**/notifications?t=shop&tz=Asia%2FTokyo');
  await page.goBack();
  await page.getByRole('heading', { name: 'Silences', exact: true }).waitFor();
  await page.keyboard.press('?');
  await page.getByLabel('Use single keys').uncheck();
  await page.keyboard.press('Escape');
  await page.keyboard.type('gn');
  assert.match(await page.evaluate(() => location.href), /silences/);
});

pageTest('the palette finds the metrics of the chosen tenant', async (page) => {
  await page.goto('silences');
  await page.getByRole('button', { name: 'Tenant: anonymous' }).click();
  await page.getByLabel('Name of a tenant').fill('shop');
  await page.keyboard.press('Enter');
  await page.getByRole('button', { name: 'Tenant: shop' }).waitFor();
  await page.keyboard.press('Control+k');
  await page.getByLabel('Screen, metric, alert or node').fill('orders');
  const link = page.getByRole('link', { name: 'orders_total' });
  assert.equal(await link.getAttribute('href'), './metrics?t=shop&m=orders_total');
});

pageTest('zone and theme survive a reload', async (page) => {
  await page.goto('silences');
  await page.getByRole('button', { name: 'Time zone: Berlin' }).click();
  await page.getByLabel('City or region').fill('tokyo');
  await page.keyboard.press('Enter');
  await page.waitForURL('**/silences?tz=Asia%2FTokyo');
  await page.getByRole('button', { name: 'Theme and keys' }).click();
  await page.getByRole('button', { name: 'Dark' }).click();
  await page.goto('silences');
  await page.getByRole('button', { name: 'Time zone: Tokyo, UTC+9' }).waitFor();
  assert.equal(await page.evaluate(() => getComputedStyle(document.body).backgroundColor), 'rgb(14, 17, 22)');
});

pageTest('a link of Alertmanager arrives with its matchers', async (page) => {
  await page.goto(`${node.url}/#/silences/new?filter=${encodeURIComponent('{job="a,b"}')}`);
  await page.getByText('No Alertmanager is configured').waitFor();
  const { searchParams } = new URL(await page.evaluate(() => location.href));
  assert.deepEqual([...searchParams], [['match', 'job="a,b"'], ['new', '1']]);
});

/** Makes an alert fire in the tenant of the same name. @param {string} name */
function fire(name) {
  return node.setRules('test', { name, interval: '1s', rules: [{ alert: name, expr: 'vector(1)' }] }, name);
}

pageTest('an event updates the count of firing alerts', async (page) => {
  // While the clock stands still, the page never polls.
  await page.clock.setFixedTime(Date.now());
  await Promise.all([
    page.waitForResponse('**/events'), page.waitForResponse('**/alerting/alerts?*'), page.goto('silences?t=live'),
  ]);
  await fire('live');
  await page.getByRole('link', { name: 'Alerts 1' }).waitFor();
});

pageTest('without events the page polls', async (page) => {
  await page.route('**/events', (route) => route.fulfill({ status: 429 }));
  await page.clock.setFixedTime(Date.now());
  await Promise.all([page.waitForResponse('**/alerting/alerts?*'), page.goto('silences?t=polled')]);
  // The page notes the time of an answer, so it must have this one before the clock moves.
  await settled(page);
  await fire('polled');
  await eventually('the alert fires', async () => (await node.get('alerts', 'polled')).alerts.length > 0);
  await page.clock.setFixedTime(Date.now() + 16_000);
  await page.getByRole('link', { name: 'Alerts 1' }).waitFor();
}, { allow: [/status of 429/] });

pageTest('a file that the node does not have reloads the page once', async (page) => {
  let documents = 0;
  page.on('request', (request) => { documents += Number(request.isNavigationRequest()); });
  await page.route('**/alertmanager/silences.js', (route) => route.fulfill({ status: 404 }));
  await page.goto('silences', { waitUntil: 'commit' });
  await page.waitForFunction(() =>
    performance.getEntriesByType('navigation')[0].toJSON().type === 'reload' && document.querySelector('[role=alert]'));
  assert.equal(documents, 2);
}, { allow: [/status of 404/] });

pageTest('a frozen node is reported until it answers again', async (page) => {
  await page.clock.install();
  await page.goto('silences');
  // The machine's own disk may be low or slow.
  const answering = page.getByText(/1 node, (well|\d+ problem)/);
  await answering.waitFor();
  node.signal('SIGSTOP');
  try {
    await page.clock.runFor(75_000);
    await page.getByText('Node does not answer').waitFor();
  } finally {
    node.signal('SIGCONT');
  }
  await answering.waitFor();
});

pageTest('a node that dies is reported without waiting for a poll', async (page) => {
  await page.clock.setFixedTime(Date.now());
  let die = () => {};
  const died = new Promise((resolve) => { die = () => resolve(undefined); });
  await page.route(/\/api\/v1\/events/, (route) =>
    died.then(() => route.fulfill({ body: 'event: rules\ndata: 1\n\n' })));
  await page.goto('silences');
  await page.getByText(/1 node, (well|\d+ problem)/).waitFor();
  await page.route(/\/api\/v1\/cluster/, (route) => route.abort());
  die();
  await page.getByText('Node does not answer').waitFor();
}, { allow: [/ERR_FAILED/] });

pageTest('the header follows the findings, not the replicas that are planned', async (page) => {
  let isMoving = true;
  // All replicas are placed on a silent node, and are moving there or have arrived.
  await page.route(/\/api\/v1\/cluster/, async (route) => {
    /** @type {import('../../cluster/health.js').Cluster} */
    const { nodes: [own], groups, ...rest } = await node.get('cluster?members=all');
    const silent = { ...own, id: own.id + 1, answers: false };
    const data = {
      ...rest, nodes: [own, silent], unavailable: 'shard 0: no majority of its replicas answers',
      groups: groups.map((group) => ({ ...group, replicas: [{ node: silent.id }] })),
      moves: isMoving ? groups.map(({ group }) => ({ group, from: [own.id], to: [silent.id] })) : [],
      verdict: { problems: isMoving ? [] : [{
        kind: 'majority_lost', severity: 'critical', node: null, alert: 'MetrolithMajorityLost',
        summary: 'Writes and queries fail.', action: 'Start the nodes.',
      }] },
    };
    await route.fulfill({ json: { data } });
  });
  await page.goto('silences');
  assert.match(await page.getByRole('link', { name: '2 nodes' }).innerText(), /all well/);
  isMoving = false;
  await page.reload();
  await page.getByRole('link', { name: '2 nodes, 1 problem' }).waitFor();
});

pageTest('a phone shows the whole name of the tenant', async (page) => {
  await page.goto('storage?t=shop-production-europe');
  const name = page.getByRole('banner').getByText('shop-production-europe');
  assert.equal(await name.evaluate((element) => element.scrollWidth - element.clientWidth), 0);
}, { viewport: PHONE });

pageTest('a drill has a banner until it is promoted', async (page) => {
  const data = { ...await node.get('status/session'), drill: true };
  await page.route('**/status/session*', (route) => route.fulfill({ json: { status: 'success', data } }));
  await page.clock.setFixedTime(Date.now());
  await page.goto('silences');
  const banner = page.getByText('This cluster is a drill.');
  await banner.waitFor();
  await settled(page);
  delete data.drill;
  await page.clock.setFixedTime(Date.now() + 60_000);
  await banner.waitFor({ state: 'detached' });
});
