/** The metrics of a small shop, for the screens that list and count metrics. */

import { HOSTILE } from './browser.js';
import { samples } from './node.js';

/** @typedef {import('./write.js').TestSeries} TestSeries */

/** A name that needs quotes in PromQL and escapes in a regular expression. */
export const ODD_NAME = 'queue.length+"ü"';
const HANDLERS = ['/cart', '/catalog', '/checkout', '/search'];

/** @param {Parameters<typeof samples>[2]} [timing] @returns {TestSeries[]} 24 series of `count` samples */
export function shop(count = 60, timing = undefined) {
  const wave = (/** @type {number} */ index, /** @type {number} */ seed) => 1 + Math.sin(index / 7 + seed) / 3;
  const counter = (/** @type {number} */ rate) =>
    samples(count, (index) => Math.round(rate * (index * 60 + 90 * wave(index, 1))), timing);
  /** @type {(labels: Record<string, string>, size: number) => TestSeries} */
  const gauge = (labels, size) =>
    ({ labels, type: 'gauge', samples: samples(count, (index) => Math.round(size * wave(index, size)), timing) });
  return [
    ...HANDLERS.flatMap((handler, rank) => ['200', '404', '500'].map(/** @returns {TestSeries} */ (code, rarity) => ({
      labels: { __name__: 'http_requests_total', job: 'api', handler, code },
      type: 'counter', help: 'Requests that were answered.', samples: counter((40 * (rank + 1)) / 10 ** rarity),
    }))),
    ...['0.05', '0.1', '0.25', '1', '+Inf'].map(/** @returns {TestSeries} */ (le, rank) => ({
      labels: { __name__: 'http_request_duration_seconds_bucket', job: 'api', le }, type: 'histogram',
      help: 'Time to the last byte of the answer.', unit: 'seconds', samples: counter([10, 45, 70, 78, 80][rank]),
    })),
    ...['api', 'db', 'mail', 'worker'].map((job, rank) => ({
      ...gauge({ __name__: 'process_resident_memory_bytes', job }, 2e8 * (rank + 1)),
      help: 'Resident memory of the process.', unit: 'bytes',
    })),
    gauge({ __name__: 'up', job: 'api' }, 1),
    gauge({ __name__: 'up', job: 'db' }, 1),
    { ...gauge({ __name__: ODD_NAME, job: HOSTILE }, 30), help: HOSTILE },
  ];
}
