/** A shop in trouble: samples, rules whose alerts fire, are pending and have ended, and their past in `ALERTS`. */

import { once } from 'node:events';
import { createServer } from 'node:http';
import { text } from 'node:stream/consumers';
import { eventually, samples } from './node.js';

/** @typedef {import('./write.js').TestSeries} TestSeries */
/** @typedef {[from: number, to: number][]} Periods minutes before now */

/**
 * @type {[name: string, severity: string, summary: string, metric: string, limit: number, values: number[],
 *   past: Periods][]}
 */
const ALERTS = [
  ['PostgresReplicationLag', 'critical', 'Replica is more than 10 minutes behind', 'lag_seconds', 600,
    [840], [[168, 0]]],
  ['DiskFillsWithinADay', 'warning', 'At this rate the disk is full in 19 hours', 'disk_used_ratio', 0.8,
    [0.81, 0.84, 0.9, 0.93], [[1260, 1110], [900, 720], [341, 0]]],
  ['KafkaConsumerLag', 'warning', 'orders-export is 1.2 M messages behind', 'consumer_lag', 1e6,
    [1.2e6, 1.1e6], [[42, 0]]],
  ['PodRestartsOften', 'warning', 'More than 3 restarts in 15 minutes', 'restarts', 3, [4, 4, 5, 7, 9],
    [[1380, 1350], [1070, 1060], [600, 590], [12, 0]]],
  ['CertificateExpiresSoon', 'info', 'Valid for 12 more days', 'certificate_age_days', 75, [78], [[1440, 0]]],
];
const LATENCY = 'max by (job, region, handler) (\n  request_p99_seconds\n) > 1';
const HANDLERS = { '/checkout': 2.4, '/payment': 2.1, '/cart': 1.2, '/search': 0.3 };

/** An Alertmanager that takes the alerts of all tenants but one, and none named `Rejected`. @param {string} refused */
export async function fakeAlertmanager(refused) {
  const server = createServer(async (request, response) => {
    const status = (await text(request)).includes('"Rejected"') ? 400 : 200;
    response.writeHead(request.headers['x-scope-orgid'] === refused ? 500 : status).end();
  });
  await once(server.listen(0, '127.0.0.1').unref(), 'listening');
  server.on('connection', (socket) => socket.unref());
  return `127.0.0.1:${/** @type {import('node:net').AddressInfo} */ (server.address()).port}`;
}

/** The configuration of a node that takes old samples and notifies some Alertmanagers. @param {string[]} targets */
export function incidentConfig(targets) {
  return {
    limits: { out_of_order_time_window: '2d' }, alerting: { alertmanagers: [{ static_configs: [{ targets }] }] },
  };
}

/**
 * A constant from an hour ago to some minutes ahead, which outlasts the tests.
 * @param {string} metric @param {Record<string, string>} labels @param {number} value @returns {TestSeries}
 */
export function steady(metric, labels, value) {
  return {
    labels: { __name__: metric, ...labels }, samples: samples(70, () => value, { end: Date.now() / 1000 + 540 }),
  };
}

/** @param {Record<string, string>} labels @param {Periods} periods @returns {TestSeries} */
function firedIn(labels, periods) {
  const end = Math.floor(Date.now() / 1000);
  return {
    labels: { __name__: 'ALERTS', alertstate: 'firing', ...labels },
    samples: periods.flatMap(([from, to]) => samples(from - to, () => 1, { end: end - 60 * to - 5 })),
  };
}

/** @returns {TestSeries[]} */
function series() {
  const checkout = { job: 'checkout', region: 'eu-central' };
  const latency = (/** @type {number} */ peak, /** @type {number} */ minute) =>
    0.2 + (peak - 0.2) * Math.max(0, Math.min(1, (minute - 16) / 8)) * (1 + 0.07 * Math.sin(minute * peak));
  const alert = {
    ...checkout, alertname: 'CheckoutLatencyHigh', handler: '/checkout', severity: 'critical', team: 'payments',
  };
  return [
    ...Object.entries(HANDLERS).map(([handler, peak]) => ({
      labels: { __name__: 'request_p99_seconds', ...checkout, handler },
      samples: samples(70, (minute) => latency(peak, minute), { end: Date.now() / 1000 + 540 }),
    })),
    firedIn(alert, [[1190, 1160], [38, 0]]),
    ...ALERTS.flatMap(([alertname, severity, , metric, , values, past]) => [
      ...values.map((value, index) => steady(metric, { instance: `web-0${index}` }, value)),
      firedIn({ alertname, severity, instance: 'web-00', team: 'platform' }, past),
    ]),
    steady('memory_used_ratio', { instance: 'web-12' }, 0.95),
    steady('queue_length', { queue: 'mail' }, 300),
    steady('up', { instance: 'web-07' }, 0),
  ];
}

/**
 * The rules of two alerts that fire, or that end: one recovers, and the other loses its data.
 * @param {boolean} isFiring
 */
function endingRules(isFiring) {
  const labels = { severity: 'warning', team: 'platform' };
  const rules = [
    { alert: 'QueueBacklog', expr: `queue_length > ${isFiring ? 100 : 500}`, labels },
    { alert: 'NodeDown', expr: `up${isFiring ? '' : ' offset 1w'} == 0`, labels },
  ];
  return { name: 'ending', interval: '1s', rules };
}

/**
 * Sets groups, waits until `isReady` holds for the counts of alerts, and then slows the groups down to spare the CPU.
 * @param {import('./node.js').Node} node @param {[namespace: string, group: object][]} groups
 * @param {(counts: Record<string, number>) => boolean} isReady @param {string} [tenant]
 */
export async function evaluateOnce(node, groups, isReady, tenant) {
  for (const [namespace, group] of groups) await node.setRules(namespace, { ...group, interval: '1s' }, tenant);
  await eventually('the rules have been evaluated', async () => {
    const { counts, rules } = await node.get('alerting/alerts?limit=0', tenant);
    const sums = Object.entries(counts)
      .map(([state, { critical, warning, info }]) => [state, critical + warning + info]);
    return isReady({ ...Object.fromEntries(sums), failing: rules.failing });
  });
  for (const [namespace, group] of groups) await node.setRules(namespace, group, tenant);
}

/** Leaves 16 alerts firing, one pending and two ended. @param {import('./node.js').Node} node */
export async function startIncident(node) {
  await node.write(series());
  const latency = {
    alert: 'CheckoutLatencyHigh', expr: LATENCY, labels: { severity: 'critical', team: 'payments' },
    annotations: { summary: '99th percentile above 1 s', runbook_url: 'https://wiki.example/checkout' },
  };
  const platform = [
    ...ALERTS.map(([alert, severity, summary, metric, limit]) =>
      ({ alert, expr: `${metric} > ${limit}`, labels: { severity }, annotations: { summary } })),
    { alert: 'NodeMemoryHigh', expr: 'memory_used_ratio > 0.9', for: '1h', labels: { severity: 'warning' } },
    { record: 'job:restarts:sum', expr: 'sum(restarts)' },
  ];
  await evaluateOnce(node, [
    ['payments', { name: 'latency', interval: '1m', rules: [latency] }],
    ['platform', { name: 'machines', interval: '1m', labels: { team: 'platform' }, rules: platform }],
    ['platform', endingRules(true)],
  ], ({ firing, pending }) => firing === 18 && pending === 1);
  await evaluateOnce(node, [['platform', { ...endingRules(false), interval: '1m' }]], ({ inactive }) => inactive === 2);
}

/**
 * Lets the node take the page's next call to some URLs, but loses its answer.
 * @param {import('playwright-core').Page} page @param {RegExp} url
 */
export function loseAnswer(page, url) {
  return page.route(url, async (route) => {
    await route.fetch();
    await route.abort();
  }, { times: 1 });
}
