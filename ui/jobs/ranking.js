/**
 * "What else changed?": reads a coarse outline of all graphs of a grid around a moment, and scores it.
 *
 * *Invariants:* one query runs at a time, since this is used while something is wrong; a graph that could not be
 * compared is reported, and never passes for unchanged.
 * *Not here:* the score (change.js).
 */

import { ApiError, call } from '../core/api.js';
import { parseValue } from '../core/format.js';
import { now } from '../core/state.js';
import { allowedRange } from '../graph/data.js';
import { changeOf } from './change.js';

/**
 * @typedef {import('./plans.js').Plan} Plan
 * @typedef {import('./change.js').Change & {labels: import('../core/promql.js').Labels}} Finding
 *   `labels` name the line that changed most, if there are several
 * @typedef {{title: string, series: import('../graph/matrix.js').ApiSeries[], error?: Error}} Outline
 */

const SECONDS_BEFORE = 2700;
export const SECONDS_AFTER = 600;
const STEP_SECONDS = 60;
const GRAPHS_PER_QUERY = 25;
/** Their values are compared one by one: the sum of all requests stays the same when they begin to fail. */
const OUTCOMES = [
  'code', 'status', 'status_code', 'http_response_status_code', 'grpc_code', 'result', 'outcome', 'reason', 'phase',
  'state', 'mode',
];

/**
 * A query that exceeds a limit is halved until the graph that is too large stands alone.
 * @param {Plan[]} plans @param {{start: number, end: number}} times @param {AbortSignal} signal
 * @returns {Promise<Outline[]>}
 */
async function loadOutlines(plans, times, signal) {
  const query = plans.map((plan, index) => `label_replace(${plan.query(OUTCOMES)}, "graph", "${index}", "", "")`);
  /** @type {Outline['series']} */
  let result;
  try {
    const params = { query: query.join(' or '), ...times, step: STEP_SECONDS, track: 'false' };
    ({ result } = await call('query_range', params, { method: 'POST', signal }));
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 422)) throw error;
    if (plans.length === 1) return [{ title: plans[0].title, series: [], error }];
    const first = await loadOutlines(plans.slice(0, plans.length / 2), times, signal);
    return [...first, ...await loadOutlines(plans.slice(plans.length / 2), times, signal)];
  }
  const outlines = [];
  for (const [index, { title, native }] of plans.entries()) {
    const series = result.filter(({ metric }) => metric.graph === String(index));
    const isNative = native && series.some(({ histograms }) => histograms);
    outlines.push(...isNative ? await loadOutlines([native], times, signal) : [{ title, series }]);
  }
  return outlines;
}

/**
 * The largest change of each graph, by title.
 * @param {Plan[]} plans @param {number} at @param {(done: number) => void} onProgress @param {AbortSignal} signal
 */
export async function findChanges(plans, at, onProgress, signal) {
  const end = Math.floor(Math.min(now(), at + SECONDS_AFTER));
  const { from } = await allowedRange({ from: Math.min(at, end) - SECONDS_BEFORE, to: end }, signal);
  // The steps are counted from the end, so that an alert of the last seconds has one.
  const start = end - Math.floor((end - from) / STEP_SECONDS) * STEP_SECONDS;
  const outlines = [];
  for (let done = 0; done < plans.length; done += GRAPHS_PER_QUERY) {
    onProgress(done);
    outlines.push(...await loadOutlines(plans.slice(done, done + GRAPHS_PER_QUERY), { start, end }, signal));
  }
  // A young job has a shorter past.
  const first = outlines.flatMap(({ series }) => series)
    .reduce((time, { values }) => Math.min(time, values?.[0][0] ?? end), end);
  const times = { from: first, at: Math.min(at, end), to: end };
  /** @type {Map<string, Finding>} */
  const findings = new Map();
  for (const { title, series } of outlines) {
    for (const { metric: { graph: _, ...labels }, values = [] } of series) {
      const change = changeOf(values.map(([time, value]) => [time, parseValue(value)]), times);
      if (change.score <= (findings.get(title)?.score ?? 0)) continue;
      findings.set(title, { ...change, labels: series.length > 1 ? labels : {} });
    }
  }
  return { findings, failed: outlines.filter(({ error }) => error), hasPast: first < times.at };
}
