/**
 * Suggests queries that fit the type of a metric.
 *
 * *Invariants:* pure.
 * *Not here:* running them (details.js).
 */

import { kindOf } from '../core/meaning.js';
import { selector } from '../core/promql.js';

/** @typedef {{title: string, query: string, view?: 'heatmap' | 'table'}} Suggestion */

/** Up to this number, the series of a gauge are drawn one by one. */
const MAX_LINES = 8;

/**
 * The first suggestion is the metric's preview.
 * @param {{name: string, type?: string, series: number}} metric @param {import('../core/promql.js').Matcher[]} matchers
 * @param {string} window the range of `rate` @param {string[]} labels of its series @returns {Suggestion[]}
 */
export function suggest({ name, type, series }, matchers, window, labels) {
  const all = selector(name, matchers);
  const rate = `rate(${all}[${window}])`;
  const kind = kindOf(name, type);
  /** @type {(sum: string) => Suggestion[]} */
  const distribution = (sum) => [
    { title: 'Distribution', query: sum, view: 'heatmap' },
    { title: '99th percentile', query: `histogram_quantile(0.99, ${sum})` },
    { title: 'Median', query: `histogram_quantile(0.5, ${sum})` },
  ];
  if (kind === 'buckets' && labels.includes('le')) return distribution(`sum by (le) (${rate})`);
  if (kind === 'counter') {
    return [
      { title: 'Rate per second, all series', query: `sum(${rate})` },
      { title: 'The ten fastest series', query: `topk(10, ${rate})` },
      { title: 'Increase in a day', query: `sum(increase(${all}[1d]))`, view: 'table' },
    ];
  }
  if (kind === 'histogram') return distribution(`sum(${rate})`);
  const extremes = ['max', 'avg', 'min'].map((name) => `label_replace(${name}(${all}), "of", "${name}", "", "")`);
  return [
    series > MAX_LINES
      ? { title: 'Highest, mean and lowest value', query: extremes.join(' or ') }
      : { title: 'Values', query: all },
    { title: 'The ten highest series', query: `topk(10, ${all})` },
    { title: 'Change in an hour', query: `delta(${all}[1h])` },
  ];
}
