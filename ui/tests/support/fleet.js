/** Jobs as they arrive by remote write: one of 500 metrics with an incident, a large one, and some in poor health. */

import { HOSTILE } from './browser.js';
import { samples } from './node.js';

/** @typedef {import('./write.js').TestSeries} TestSeries */

const MINUTES = 79;
/** The minute at which the incident begins. */
const ONSET = 52;
/** The samples reach some minutes ahead, and so outlast the tests. */
const end = Math.floor(Date.now() / 1000) + 540;

export const ALERT_START = end - 60 * (MINUTES - ONSET - 3);
/** By name, these would be the last of their job. */
export const CHANGED = ['web_pool_idle_connections', 'web_request_duration_seconds', 'web_requests_total'];

let seed = 1;

/** Between 0 and 1, and the same in every run. */
export function random() {
  seed = (seed * 48_271) % 2_147_483_647;
  return seed / 2_147_483_647;
}

/** @param {(minute: number) => number} increase */
export function cumulative(increase, sum = 0) {
  return (/** @type {number} */ minute) => (sum += increase(minute));
}

/** @param {number} before @param {number} after */
function noisy(before, after = before) {
  return (/** @type {number} */ minute) => (minute < ONSET ? before : after) * (0.85 + 0.3 * random());
}

/** @type {(name: string, labels: Record<string, string>, value: (minute: number) => number) => TestSeries} */
const series = (name, labels, value) =>
  ({ labels: { __name__: name, ...labels }, samples: samples(MINUTES, value, { end }) });

/** 496 metrics that move in ways of their own. @param {Record<string, string>} target */
function bystanders(target) {
  const parts = ['auth', 'cache', 'cart', 'db', 'mail', 'order', 'stock', 'tax'].flatMap((part) =>
    ['batch', 'client', 'export', 'index', 'queue', 'reader', 'sync', 'writer'].map((role) => `${part}_${role}`));
  return parts.slice(2).flatMap((part, index) => Object.entries({
    limit: () => index,
    active: noisy(10 ** (index % 5)),
    calls_total: cumulative(noisy(600 * index)),
    retries_total: cumulative(() => Number(random() < 0.1)),
    log_bytes: cumulative(noisy(1e6)),
    items: cumulative(() => 10 * (random() - 0.5), 200),
    heap_bytes: (/** @type {number} */ minute) => 1e7 * (5 + ((minute + index) % 13)),
    busy_ratio: (/** @type {number} */ minute) => 0.5 + 0.3 * Math.sin(minute / 4 + index),
  }).map(([name, value]) => series(`${part}_${name}`, target, value)));
}

/** None of the series has metadata. @returns {TestSeries[]} */
export function fleet() {
  const target = { job: 'checkout', instance: 'web-1:8080', team: 'payments' };
  const buckets = [noisy(900, 300), noisy(90, 300), noisy(15, 300), noisy(0, 20)].map((count) => cumulative(count));
  const up = series.bind(null, 'up');
  return [
    ...bystanders(target),
    up(target, () => 1),
    series(CHANGED[0], target, noisy(40, 3)),
    {
      labels: { __name__: CHANGED[1], ...target },
      histograms: samples(MINUTES, (minute) => buckets.map((count) => Math.round(count(minute))), { end }),
    },
    // The sum of these two does not change.
    series(CHANGED[2], { ...target, code: '200' }, cumulative(noisy(6000, 4500))),
    series(CHANGED[2], { ...target, code: '500' }, cumulative(noisy(30, 1530))),
    ...Array.from({ length: 150 }, (_, index) => ({ job: 'workers', instance: `worker-${index}` }))
      .flatMap((worker, index) =>
        [up(worker, (minute) => Number(index !== 77 || minute < ONSET)), series('backlog', worker, () => index)]),
    series('leaders', { job: 'workers', instance: 'worker-0' }, noisy(1, 5)),
    up({ job: 'postgres', instance: 'db-1' }, (minute) => Number(minute < ONSET)),
    { labels: { __name__: 'up', job: 'edge' }, samples: samples(30, () => 1, { end: end - 1800 }) },
    series('a.b', { job: HOSTILE }, () => 7),
  ];
}
