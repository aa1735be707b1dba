/**
 * Loads the lines of one graph of a grid.
 *
 * *Invariants:* unless it is broken down, a graph shows each series, or the lowest and the highest beside their mean.
 * *Not here:* the choice of its queries (plans.js), showing it (tile.js).
 */

import { call } from '../core/api.js';
import { descending, parseValue } from '../core/format.js';
import { sharedLabels, withoutLabels } from '../core/promql.js';
import { roundStep } from '../core/time.js';
import { COLOURS, queryRange, toLines } from '../graph/data.js';

/**
 * @typedef {import('./plans.js').Plan} Plan
 * @typedef {import('../graph/data.js').Matrix} Matrix
 * @typedef {{plan: Plan, by: string[], range: import('../core/time.js').Range, lookback?: number}} Wanted
 * @typedef {Matrix & {query: string, caption: string}} Drawn
 */

export const STEPS = 120;
/** The Unix times of the years 2001 to 2128. */
const [FIRST_MOMENT, LAST_MOMENT] = [1e9, 5e9];

/** @param {string} query @param {Wanted} wanted @param {AbortSignal} signal */
function run(query, { range, lookback }, signal) {
  const params = { track: 'false', lookback_delta: lookback };
  return queryRange(query, range, roundStep(range.to - range.from, STEPS),
    { signal, limit: COLOURS, toEnd: true, params });
}

/** The highest lines of a query. @param {string} query @param {Wanted} wanted @param {AbortSignal} signal */
async function loadHighest(query, wanted, signal) {
  const [matrix, { from, to }] = [await run(query, wanted, signal), wanted.range];
  if (!matrix.truncated || matrix.seriesCount > matrix.series.length) return matrix;
  // A plain `topk` would choose other lines at each step.
  const peaks = `max_over_time((${query})[${Math.ceil(to - from)}s:${roundStep(to - from, STEPS)}s] @ ${to})`;
  return { ...await run(`(${query}) and topk(${COLOURS}, ${peaks})`, wanted, signal), truncated: true };
}

/**
 * The highest, the mean and the lowest of many series. An extreme names its target, if only one has that value now.
 * @param {string} query @param {Wanted} wanted @param {AbortSignal} signal
 */
async function loadSpread(query, wanted, signal) {
  const named = (/** @type {string[][]} */ parts) =>
    parts.map(([line, part]) => `label_replace(${part}, "_line", "${line}", "", "")`).join(' or ');
  // The mean of status codes is no status code.
  const mean = wanted.plan.title.endsWith('_code') ? [] : [['mean', `avg(${query})`]];
  const extremes = named([['highest', `topk(2, ${query})`], ['lowest', `bottomk(2, ${query})`]]);
  /** @type {[Matrix, {result: Partial<import('./jobs.js').Row>[]}]} */
  const [matrix, { result }] = await Promise.all([
    run(named([['highest', `max(${query})`], ...mean, ['lowest', `min(${query})`]]), wanted, signal),
    call('query', { query: extremes, time: wanted.range.to, lookback_delta: wanted.lookback, track: 'false' },
      { method: 'POST', signal }),
  ]);
  const series = matrix.series.map((one) => {
    const { _line: line } = one.labels;
    const holders = result.filter(({ metric, value }) =>
      metric?._line === line && value && parseValue(value[1]) === one.last);
    const instance = holders.length === 1 && holders[0].metric?.instance;
    return { ...one, labels: { line }, holder: instance || undefined };
  });
  return { ...matrix, series };
}

/** @param {Wanted} wanted @param {AbortSignal} signal @returns {Promise<Drawn>} */
async function loadPlan(wanted, signal) {
  const { plan, by, range } = wanted;
  if (!plan.each || by.length > 0) {
    return { ...await loadHighest(plan.query(by), wanted, signal), query: plan.query(by), caption: plan.caption };
  }
  const { query, caption } = plan.each;
  const lookUp = { 'match[]': plan.series, start: range.from, end: range.to, limit: COLOURS + 1, track: 'false' };
  const count = plan.each.count ?? (await call('series', lookUp, { signal })).length;
  const matrix = count <= COLOURS && await run(query, wanted, signal);
  if (!matrix || matrix.truncated) return { ...await loadSpread(query, wanted, signal), query, caption };
  const shared = sharedLabels(matrix.series.map(({ labels }) => labels));
  const series = matrix.series.map((one) => ({ ...one, labels: withoutLabels(one.labels, shared) }));
  return { ...matrix, series, query, caption };
}

/** The plan that the values call for, if it is another. @param {Plan} plan @param {Matrix} matrix */
function betterPlan({ native, moment }, { series, seriesCount }) {
  if (seriesCount > series.length) return native;
  const isMoment = series.some(({ max = 0 }) => max > FIRST_MOMENT) && series.every(({ max = 0 }) => max < LAST_MOMENT);
  return isMoment ? moment : undefined;
}

/** @param {Wanted} wanted @param {AbortSignal} signal */
export async function loadLines(wanted, signal) {
  const first = await loadPlan(wanted, signal);
  const plan = betterPlan(wanted.plan, first);
  const drawn = plan ? await loadPlan({ ...wanted, plan }, signal) : first;
  /** @type {(import('../graph/data.js').Line & {holder?: string})[]} */
  const lines = toLines(drawn.series).sort((a, b) => descending(a.mean, b.mean));
  return { ...drawn, lines, range: wanted.range, unit: (plan ?? wanted.plan).unit };
}
