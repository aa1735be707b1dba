/**
 * Loads the lines of one graph of a grid, and the targets that differ in it.
 *
 * *Invariants:* unless it is broken down, a graph of many targets shows each series, or the lowest and the highest
 * beside their mean; only a target's own line has its name; a graph is drawn even if its targets cannot be ranked.
 * *Not here:* the choice of its queries (plans.js, outliers.js), showing it (tile.js).
 */

import { ApiError, call } from '../core/api.js';
import { descending, parseValue } from '../core/format.js';
import { sharedLabels, withoutLabels } from '../core/promql.js';
import { roundStep } from '../core/time.js';
import { COLOURS, queryRange, toLines } from '../graph/data.js';
import { timeAt } from '../graph/matrix.js';
import { evidenceQuery, furthestQuery, rankingQuery, whenDifferent } from './outliers.js';
import { asMoment } from './plans.js';

/**
 * @typedef {import('./plans.js').Plan} Plan
 * @typedef {import('../core/promql.js').Labels} Labels
 * @typedef {import('../graph/data.js').Matrix} Matrix
 * @typedef {{plan: Plan, by: string[], range: import('../core/time.js').Range, lookback?: number, isRaw?: boolean}}
 *   Wanted `isRaw` leaves dates as they are
 * @typedef {Matrix & {query: string, caption: string, shared?: Labels}} Drawn the legend leaves out `shared`
 * @typedef {object} Outlier
 * @property {string} target
 * @property {Labels} labels those that it shares with its fellows
 * @property {Matrix['series'][0]} [series] at the steps of the graph
 * @property {number} value
 * @property {number} median
 * @property {boolean} isOver
 * @property {number} [time] of the value if it is over, and else of its start, unless that lies before the range
 */

export const STEPS = 120;
const MAX_OUTLIERS = 3;

/** @param {string} query @param {Wanted} wanted @param {AbortSignal} signal */
function run(query, { range, lookback }, signal) {
  const params = { track: 'false', lookback_delta: lookback };
  return queryRange(query, range, roundStep(range.to - range.from, STEPS),
    { signal, limit: COLOURS, toEnd: true, params });
}

/** The brackets of a subquery with the steps of the graph. @param {Wanted} wanted */
function subquery({ range: { from, to } }) {
  return `[${Math.ceil(to - from)}s:${roundStep(to - from, STEPS)}s]`;
}

/**
 * The lines of a query, or those that differ most.
 * @param {string} query @param {Wanted} wanted @param {AbortSignal} signal
 */
async function loadFurthest(query, wanted, signal) {
  const matrix = await run(query, wanted, signal);
  if (!matrix.truncated || matrix.seriesCount > matrix.series.length) return matrix;
  const furthest = furthestQuery(query, `${subquery(wanted)} @ ${wanted.range.to}`, COLOURS);
  return { ...await run(furthest, wanted, signal), truncated: true };
}

/**
 * The highest, the mean and the lowest of many series.
 * @param {string} query @param {Wanted} wanted @param {AbortSignal} signal
 */
function loadSpread(query, wanted, signal) {
  // One NaN would make the mean NaN, but the filter also drops histograms. The mean of status codes is no status code.
  const mean = wanted.plan.title.endsWith('_code') ? {} : { mean: `avg((${query}) > -Inf) or avg(${query})` };
  const parts = Object.entries({ highest: `max(${query})`, ...mean, lowest: `min(${query})` });
  return run(parts.map(([line, part]) => `label_replace(${part}, "line", "${line}", "", "")`).join(' or '),
    wanted, signal);
}

/** @param {Wanted} wanted @param {AbortSignal} signal @returns {Promise<Drawn>} */
async function loadPlan(wanted, signal) {
  const { plan, by, range } = wanted;
  if (!plan.each || by.length > 0) {
    return { ...await loadFurthest(plan.query(by), wanted, signal), query: plan.query(by), caption: plan.caption };
  }
  const { query, caption } = plan.each;
  const lookUp = { 'match[]': plan.series, start: range.from, end: range.to, limit: COLOURS + 1, track: 'false' };
  const isMany = plan.compared && (plan.each.count ?? (await call('series', lookUp, { signal })).length) > COLOURS;
  if (isMany) return { ...await loadSpread(query, wanted, signal), query, caption };
  const matrix = await loadFurthest(query, wanted, signal);
  return { ...matrix, query, caption, shared: sharedLabels(matrix.series.map(({ labels }) => labels)) };
}

/**
 * The range from the step before the first value on. A young job fills few steps of a long range, and a few values do
 * not tell an outlier from noise.
 * @param {Wanted} wanted @param {Drawn} drawn @returns {Wanted}
 */
function sinceFirstValue(wanted, { series, grid, truncated }) {
  const first = Math.min(...series.map(({ present }) => present.findIndex(Boolean)));
  const range = { ...wanted.range, from: timeAt(first - 1, grid) };
  return !truncated && first > 0 && roundStep(range.to - range.from, STEPS) < grid.step ? { ...wanted, range } : wanted;
}

/** The one that differs most comes first. @param {Wanted} wanted @param {Drawn} drawn @param {AbortSignal} signal */
async function loadOutliers(wanted, drawn, signal) {
  const { plan: { compared }, range, lookback } = wanted;
  if (!compared || drawn.series.length === 0) return [];
  const filled = sinceFirstValue(wanted, drawn);
  const query = rankingQuery(compared, subquery(filled), MAX_OUTLIERS + 1);
  /** @type {{result: import('./jobs.js').Row[]}} */
  const { result } = await call('query', { query, time: range.to, lookback_delta: lookback, track: 'false' },
    { method: 'POST', signal });
  if (result.length === 0) return [];
  const ranked = result.sort((a, b) => descending(parseValue(a.value[1]), parseValue(b.value[1]))
    || (a.metric.instance ?? '').localeCompare(b.metric.instance)).map(({ metric }) => metric);
  const evidence = await run(evidenceQuery(compared, ranked), filled, signal);
  const lines = filled === wanted ? evidence : await run(evidenceQuery(compared, ranked), wanted, signal);
  const find = (/** @type {string} */ line, of = evidence) => of.series.find(({ labels }) => labels._line === line);
  return ranked.flatMap(/** @returns {Outlier[]} */ ({ instance: target, job: _, ...all }, index) => {
    const series = find(`value ${index}`);
    const median = find(`median ${index}`);
    if (!target || !series || !median) return [];
    const { step, since } = whenDifferent(series, median);
    const labels = Object.fromEntries(Object.entries(all).filter(([name]) => !compared.targetLabels.includes(name)));
    const line = find(`value ${index}`, lines);
    return [{
      target, labels, series: line && { ...line, labels: { instance: target, ...labels } }, isOver: since === undefined,
      value: series.values[step], median: median.values[step],
      time: since === 0 ? undefined : timeAt(since ?? step, evidence.grid),
    }];
  });
}

/** `web-1 code=500`: a bare number would read as a part of the value. @param {Labels} labels */
function nameOf(labels) {
  return Object.entries(labels).map((pair) => (/^[\d.]+$/.test(pair[1]) ? pair.join('=') : pair[1])).join(' ');
}

/** The lines of a graph, with those of the outliers that it lacks. @param {Drawn} drawn @param {Outlier[]} outliers */
function linesOf({ series, shared = {} }, outliers) {
  const added = outliers.flatMap((outlier) => outlier.series ?? []).filter(({ labels }) =>
    !series.some((one) => Object.entries(labels).every(([name, value]) => one.labels[name] === value)));
  const others = series.map((one) => ({ ...one, labels: withoutLabels(one.labels, shared), faint: added.length > 0 }))
    .sort((a, b) => descending(a.mean, b.mean));
  return toLines([...added, ...others]).map((line) => ({ ...line, name: nameOf(line.labels) || line.name }));
}

/** @param {Wanted} wanted @param {AbortSignal} signal */
export async function loadLines(wanted, signal) {
  const first = await loadPlan(wanted, signal);
  const moment = asMoment(wanted.plan, Math.max(...first.series.map(({ max = 0 }) => max)), wanted.range.to);
  const better = first.seriesCount > first.series.length ? wanted.plan.native : wanted.isRaw ? undefined : moment;
  const drawn = better ? await loadPlan({ ...wanted, plan: better }, signal) : first;
  /** @type {Plan} */
  const plan = better ?? (moment ? { ...wanted.plan, unit: 'timestamp' } : wanted.plan);
  const found = await loadOutliers({ ...wanted, plan }, drawn, signal).catch((error) => {
    if (!(error instanceof ApiError)) throw error;
    drawn.warnings.push(`The targets were not compared: ${error.message}`);
    return [];
  });
  const outliers = found.slice(0, MAX_OUTLIERS);
  return {
    ...drawn, plan, range: wanted.range, isMoment: Boolean(moment), outliers,
    hasMoreOutliers: found.length > outliers.length, lines: linesOf(drawn, wanted.by.length > 0 ? [] : outliers),
  };
}
