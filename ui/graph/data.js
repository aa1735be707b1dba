/**
 * Range queries for graphs, and the colour of each series.
 *
 * *Invariants:* steps lie on multiples of the step, so a graph does not jitter when it is run again; a label set keeps
 * its colour while the page is open, unless another line of the same graph has it.
 * *Not here:* drawing (graph.js).
 */

import { loadTimeLimits, request } from '../core/api.js';
import { formatLabels, sharedLabels, withoutLabels } from '../core/promql.js';
import { now, orReload } from '../core/state.js';
import { roundStep, toDuration } from '../core/time.js';

/** @typedef {import('./matrix.js').Series} Series */

/**
 * @typedef {object} Matrix
 * @property {import('./matrix.js').Grid} grid
 * @property {Series[]} series those with floats
 * @property {import('./matrix.js').Heatmap} [heatmap] if the result is whole and has native histograms or `le` labels
 * @property {number} seriesCount including those with only histograms
 * @property {number} points
 * @property {boolean} truncated there are more series than the limit
 * @property {string[]} warnings
 * @property {number} [hourlyUntil] the end of the span that has hourly resolution
 * @property {string[]} infos
 * @property {any} [stats] with the parameter `stats`
 * @property {any} [explain] with the parameter `explain`
 */

/** @typedef {Series & {key: string, name: string, style: number, faint?: boolean}} Line */

export const COLOURS = 8;
const MAX_REMEMBERED_STYLES = 20_000;

/** @type {Map<string, number>} */
const styles = new Map();
/** @type {Worker | Error | undefined} */
let parser;
/** The rejections of the answers that the worker is parsing. @type {Set<(error: Error) => void>} */
const parsing = new Set();

function startParser() {
  const url = new URL('worker.js', import.meta.url).href;
  // Under the content policy, a worker's address must come from a Trusted Types policy.
  const policy = /** @type {any} */ (self).trustedTypes?.createPolicy('metrolith', { createScriptURL: () => url });
  const worker = new Worker(policy?.createScriptURL('') ?? url, { type: 'module' });
  worker.onerror = () => {
    const error = new Error('A part of the page could not be loaded. Reload the page.');
    parser = error;
    parsing.forEach((reject) => reject(error));
  };
  return worker;
}

/**
 * @param {ArrayBuffer[]} bodies
 * @param {Matrix['grid']} grid
 * @param {number} limit
 * @returns {Promise<{matrix: Matrix, error?: string}>}
 */
function parse(bodies, grid, limit) {
  return new Promise((resolve, reject) => {
    if (!(parser instanceof Worker)) throw parser;
    const { port1, port2 } = new MessageChannel();
    parsing.add(reject);
    port1.onmessage = ({ data }) => {
      parsing.delete(reject);
      port1.close();
      resolve(data);
    };
    parser.postMessage({ bodies, grid, limit }, [...bodies, port2]);
  });
}

/**
 * The end of a range, as far as the tenant's limits allow. `limit` names the one that shortened it.
 * @param {import('../core/time.js').Range} range @param {AbortSignal} signal
 */
export async function allowedRange({ from, to }, signal) {
  const { lookback, length } = await loadTimeLimits(signal);
  const [allowed, name] = now() - lookback > to - length && now() - lookback < to
    ? [lookback, 'max_query_lookback'] : [length, 'max_total_query_length'];
  const limit = from < to - allowed && `${toDuration(allowed)} (the limit ${name})`;
  return { from: Math.max(from, to - allowed), to, limit };
}

/** The step of a `QueryGraph`. @param {import('../core/time.js').Range} range */
export function stepOf({ from, to }) {
  return roundStep(to - from, 240);
}

/**
 * Runs a range query. `params` are further parameters of `query_range`. `toEnd` adds a shorter step at the end of
 * the range, while the others stay on the multiples that the node caches.
 * @param {string} query @param {import('../core/time.js').Range} range @param {number} step seconds
 * @param {{signal?: AbortSignal, limit?: number, toEnd?: boolean,
 *   params?: import('../core/state.js').Params}} [options]
 * @returns {Promise<Matrix>}
 */
export async function queryRange(query, { from, to }, step, { signal, limit = 1000, toEnd, params } = {}) {
  // The worker loads while the node evaluates the query.
  parser ??= startParser();
  const last = Math.floor(to / step);
  const first = Math.min(Math.ceil(from / step), last);
  // These functions would have another value in a query of a single step.
  const hasRest = toEnd && to - last * step >= 0.001 && !/\b(start|end|range|step)\s*\(/i.test(query);
  const grid = { start: first * step, step, steps: last - first + (hasRest ? 2 : 1), end: hasRest ? to : undefined };
  const parts = [[first * step, last * step], ...(hasRest ? [[to, to]] : [])];
  const bodies = await Promise.all(parts.map(async (part) => {
    const [start, end] = part.map((time) => time.toFixed(3));
    const response = await request('query_range', { query, start, end, step, limit: limit + 1, ...params },
      { method: 'POST', signal });
    return response.arrayBuffer();
  }));
  const { matrix, error } = await orReload(parse(bodies, grid, limit));
  if (error) throw new Error(error);
  return matrix;
}

/**
 * Gives each key a style of its own, from the colours that are not in `avoid` first.
 * @param {string[]} keys @param {Set<number>} avoid
 */
function assignStyles(keys, avoid) {
  if (styles.size > MAX_REMEMBERED_STYLES) styles.clear();
  const taken = new Set();
  const fresh = [...new Set(keys)].filter((key) => {
    const style = styles.get(key);
    return style === undefined || taken.has(style) || !taken.add(style);
  });
  const rank = (/** @type {number} */ style) => (style < COLOURS && !avoid.has(style) ? style - COLOURS : style);
  const free = Array.from({ length: keys.length + COLOURS }, (_, style) => style)
    .filter((style) => !taken.has(style)).sort((a, b) => rank(a) - rank(b));
  fresh.forEach((key, index) => styles.set(key, free[index]));
  return keys.map((key) => styles.get(key) ?? 0);
}

/**
 * Names series by the labels in which they differ, and gives them their colours. Series of several queries have the
 * letter of their query as `source`; `avoid` has the styles of neighbouring graphs.
 * @param {(Series & {source?: string, faint?: boolean})[]} series @param {Set<number>} [avoid] @returns {Line[]}
 */
export function toLines(series, avoid = new Set()) {
  const keys = series.map(({ source = '', labels }) => `${source}${formatLabels(labels)}`);
  const shared = new Set(keys).size > 1 ? sharedLabels(series.map(({ labels }) => labels)) : {};
  const distinct = series.map(({ labels }) => withoutLabels(labels, shared));
  const isOneLabel = new Set(distinct.flatMap(Object.keys)).size === 1;
  const isOneSource = series.every(({ source }) => source === series[0].source);
  const assigned = assignStyles(keys, avoid);
  return series.map((one, index) => {
    const text = isOneLabel
      ? Object.values(distinct[index]).join()
      : formatLabels(distinct[index]).replace(/^\{(.*)\}$/s, '$1');
    const name = isOneSource ? text || 'value' : `${one.source} ${text}`.trim();
    return { ...one, name, key: keys[index], style: assigned[index] };
  });
}
