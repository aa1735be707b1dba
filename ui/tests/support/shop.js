/** Six hours of a small shop, with an incident that began 70 minutes before the end. */

import { samples } from './node.js';

/** @typedef {import('./write.js').TestSeries} TestSeries */

const MINUTES = 370;
const HANDLERS = { '/catalog': 760, '/search': 500, '/cart': 280, '/checkout': 145, '/payment': 72 };
const REGIONS = { 'eu-central': 1, 'eu-west': 0.25, 'us-east': 0 };

/** A repeatable wobble between -1 and 1. @param {number} minute @param {number} seed */
function wobble(minute, seed) {
  return (Math.sin(minute / 9 + seed) + Math.sin(minute / 2.3 + 2 * seed) + Math.sin(minute * minute + seed)) / 3;
}

/** From 0 outside the incident to 1 at its height. @param {number} minute */
function incident(minute) {
  return Math.max(0, Math.min(1, (minute - 285) / 15, (350 - minute) / 15));
}

/** @param {number} end @returns {TestSeries[]} */
function requests(end) {
  return Object.entries(HANDLERS).map(([handler, rate], index) => {
    let total = 0;
    const perSecond = (/** @type {number} */ minute) =>
      rate * (0.8 + 0.28 * Math.sin(minute / 140) + 0.05 * wobble(minute, index))
        * (1 - 0.14 * index * incident(minute));
    return {
      labels: { __name__: 'http_requests_total', job: 'checkout', handler },
      type: 'counter',
      help: 'Requests by handler.',
      samples: samples(MINUTES, (minute) => (total += Math.round(60 * perSecond(minute))), { end }),
    };
  });
}

/** @param {number} end @returns {TestSeries[]} */
function latencies(end) {
  return Object.entries(REGIONS).map(([region, share], index) => {
    let counts = Array(7).fill(0);
    const observe = (/** @type {number} */ minute) => {
      const centre = 0.15 * wobble(minute, index) - 0.2 * index + 3.2 * share ** 0.5 * incident(minute);
      counts = counts.map((count, bucket) => count + Math.round(3000 * Math.exp(-1.6 * (bucket - centre) ** 2)));
      return counts;
    };
    const slow = share === 1 ? [[64, 1.7], [55, 2.9], [44, 2.4], [200, 0.6]] : [];
    return {
      labels: { __name__: 'http_request_duration_seconds', job: 'checkout', region },
      type: 'histogram',
      histograms: samples(MINUTES, observe, { end }),
      exemplars: slow.sort(([a], [b]) => b - a)
        .map(([age, value]) => [end - 60 * age, value, { trace_id: `trace/${age}` }]),
    };
  });
}

/** @param {number} end @returns {TestSeries[]} */
export function shop(end) {
  const alert = { __name__: 'ALERTS', alertstate: 'firing', severity: 'critical' };
  const firing = samples(35, () => 1, { end: end - 35 * 60 });
  return [
    ...requests(end),
    ...latencies(end),
    ...['0.1', '1', '+Inf'].map((le, index) => ({
      labels: { __name__: 'disk_wait_seconds_bucket', le },
      samples: samples(MINUTES, (minute) => 60 * minute * [1, 5, 7][index], { end }),
    })),
    { labels: { ...alert, alertname: 'CheckoutLatencyHigh', region: 'eu-central' }, samples: firing },
  ];
}
