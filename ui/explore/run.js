/**
 * Runs one query of Explore, and the calls that annotate its result.
 *
 * *Invariants:* one series more than `MAX_SERIES` is asked for, so that a cut result is known to be cut.
 * *Not here:* the state of the screen (screen.js).
 */

import {
  call, callEach, loadTimeLimits, MAX_ROWS, maySee, metricMetadata, request, search, session,
} from '../core/api.js';
import { formatDuration, parseValue } from '../core/format.js';
import {
  boundsUnit, earliestRead, histogramQuery, selectors, splitBy, sumByLayout, titleOf, unitOf,
} from '../core/meaning.js';
import { formatMatcher, selector, syntaxProblem } from '../core/promql.js';
import { now } from '../core/state.js';
import { queryRange } from '../graph/data.js';
import { lookbackNote } from '../parts/range.js';
import { guessRemedies } from './remedies.js';

/** @typedef {import('../core/time.js').Range} Range */
/** @typedef {import('../graph/data.js').Matrix} Matrix */
/** @typedef {import('../core/meaning.js').Selector} Selector */
/**
 * @typedef {import('../graph/matrix.js').ApiSeries & {value?: [number, string], histogram?: [number,
 *   import('../graph/matrix.js').Histogram]}} Sample
 */

/**
 * @typedef {object} Job the settings of one run, shared by its queries
 * @property {'table' | 'graph' | 'heatmap' | 'explain'} kind
 * @property {Range} range
 * @property {number} step
 * @property {number} compare the seconds by which the comparison lies earlier; 0 for none
 * @property {boolean} partial
 */

/**
 * @typedef {Pick<Matrix, 'seriesCount' | 'points' | 'truncated' | 'warnings' | 'infos' | 'stats'>
 *   & {matrix?: Matrix, earlier?: Matrix, samples?: Sample[]}} Answer `samples` are for the table
 */

/**
 * @typedef {object} Meaning
 * @property {string} query
 * @property {Job} job
 * @property {number} reach the seconds from the earliest read to the start of the run
 * @property {number} maxSeries
 * @property {string} title
 * @property {import('../core/format.js').Unit} unit
 * @property {import('../core/format.js').Unit} boundsUnit
 * @property {Selector[]} selectors
 * @property {Selector[]} splittable those outside `scalar`
 */

/** @typedef {Answer & Meaning} Result */

const MAX_SERIES = 1000;
export const MAX_ALERTS = 200;
const MAX_EXEMPLARS = 100;
const MAX_SEARCH_LENGTH = 200;
/** The time for which a step sees a sample, unless the node is configured otherwise. */
const LOOKBACK_SECONDS = 300;
/** The metrics of a query whose metadata or existence is looked up, and the rules that are named for it. */
const MAX_LOOK_UPS = 4;

/** @param {Job} job */
function commonParams({ partial }) {
  return { stats: 'storage', partial_response: partial && 'true' };
}

/** @param {string} query @param {Job} job @param {AbortSignal} signal @returns {Promise<Answer>} */
async function instant(query, job, signal) {
  const params = { query, time: job.range.to.toFixed(3), limit: MAX_SERIES + 1, ...commonParams(job) };
  const { data, warnings = [], infos = [] } = await (await request('query', params, { method: 'POST', signal })).json();
  /** @type {Sample[]} */
  const all = ['vector', 'matrix'].includes(data.resultType) ? data.result : [{ metric: {}, value: data.result }];
  const samples = all.slice(0, MAX_SERIES);
  const points = samples.reduce((sum, { values = [], histograms = [] }) =>
    sum + (values.length + histograms.length || 1), 0);
  return {
    samples, points, seriesCount: samples.length, truncated: all.length > MAX_SERIES, warnings, infos,
    stats: data.stats,
  };
}

/** @param {string} query @param {Job} job @param {AbortSignal} signal @returns {Promise<Answer>} */
async function overRange(query, job, signal) {
  const { range: { from, to }, step, kind, compare } = job;
  const options = {
    signal, limit: MAX_SERIES, toEnd: kind !== 'explain',
    params: { ...commonParams(job), explain: kind === 'explain' && 'true' },
  };
  // A shift by whole steps puts both results on one grid.
  const shift = Math.round(compare / step) * step;
  const [matrix, earlier] = await Promise.all([
    queryRange(query, { from, to }, step, options),
    compare > 0 ? queryRange(query, { from: from - shift, to: to - shift }, step, options) : undefined,
  ]);
  const warnings = [...new Set([...matrix.warnings, ...earlier?.warnings ?? []])];
  return { ...matrix, matrix, earlier, warnings, truncated: matrix.truncated || Boolean(earlier?.truncated) };
}

/**
 * Lets the node add up histograms that are too many to fetch.
 * @param {string} query @param {Job} job @param {AbortSignal} signal @returns {Promise<Answer>}
 */
async function overRangeOrSummed(query, job, signal) {
  const answer = await overRange(query, job, signal);
  if (!answer.matrix?.truncated || job.kind === 'explain') return answer;
  const { series, seriesCount } = answer.matrix;
  const isClassic = series.some(({ labels }) => labels.le);
  const isHeatmap = job.kind === 'heatmap' ? isClassic || series.length < seriesCount : series.length === 0;
  if (!isHeatmap) return answer;
  // The line break ends a comment.
  const summed = await overRange(`sum by (le) (${query}\n)`, job, signal);
  if (!summed.matrix?.heatmap) return answer;
  // That sum is right only if all classic histograms have the same bounds.
  const bounds = summed.matrix.series.flatMap(({ labels }) => labels.le ?? []);
  const exact = bounds.length > 0 ? await overRange(sumByLayout(query, bounds), job, signal) : summed;
  return exact.matrix?.heatmap ? exact : answer;
}

/**
 * The units that metadata gives. Without them a result is still right, so a failure is only a note.
 * @param {Selector[]} used @param {AbortSignal} signal
 */
async function loadUnits(used, signal) {
  const metrics = [...new Set(used.map(({ metric }) => metric).filter(Boolean))].slice(0, MAX_LOOK_UPS);
  try {
    const metadata = await Promise.all(metrics.map((metric) => metricMetadata(metric, signal)));
    return { units: new Map(metrics.map((metric, index) => [metric, metadata[index]?.unit ?? ''])), notes: [] };
  } catch (error) {
    return { units: new Map(), notes: [`The units are unknown: ${/** @type {Error} */ (error).message}`] };
  }
}

/** @param {string} query @param {Job} job @param {AbortSignal} signal @returns {Promise<Result>} */
export async function runQuery(query, job, signal) {
  /** @type {import('../core/meaning.js').Expression} */
  const tree = await call('parse_query', { query }, { method: 'POST', signal });
  const reach = now() - earliestRead(tree, job.kind === 'table' ? job.range.to : job.range.from - job.compare);
  const used = selectors(tree);
  const evaluated = job.kind === 'heatmap' ? histogramQuery(query, tree) : query;
  const [answer, { units, notes }] = await Promise.all([
    (job.kind === 'table' ? instant : overRangeOrSummed)(evaluated, job, signal), loadUnits(used, signal),
  ]);
  const unit = unitOf(tree, units);
  return {
    ...answer, query, job, unit, reach, maxSeries: MAX_SERIES,
    warnings: answer.warnings.filter((warning) => !answer.truncated || warning !== 'results truncated due to limit'),
    infos: [...answer.infos, ...notes],
    title: titleOf(tree),
    boundsUnit: boundsUnit(tree, units),
    selectors: used,
    splittable: selectors(tree, 'scalar'),
  };
}

/** The first remedy after which the node can parse a query. @param {string} text @param {AbortSignal} signal */
export async function findRemedy(text, signal) {
  // A half-typed query mostly has no remedy, and then needs no call.
  if (guessRemedies(text, text.length).length === 0) return undefined;
  const errorOf = (/** @type {string} */ query) =>
    call('parse_query', { query }, { method: 'POST', signal }).then(() => '', (error) => String(error));
  // The editor's grammar may object at another place than the node.
  const problem = syntaxProblem(text, await errorOf(text));
  for (const guess of problem ? guessRemedies(text, problem.offset) : []) {
    if (!await errorOf(guess.fixed)) return guess;
  }
  return undefined;
}

/** Says why a query has no result. @param {Result} result @param {AbortSignal} signal */
export async function explainAbsence(result, signal) {
  const { lookback } = await loadTimeLimits(signal);
  // The look-ups cannot see the hidden samples either, and would deny that they exist.
  return lookbackNote(result.reach, lookback) || findAbsent(result, signal);
}

/**
 * Names the first metric or matcher that selects nothing.
 * @param {Result} result @param {AbortSignal} signal
 */
async function findAbsent({ selectors: used, job: { range, step, kind } }, signal) {
  const span = { start: range.from.toFixed(3), end: range.to.toFixed(3) };
  /** @param {Parameters<typeof search>[0]} kind @param {import('../core/state.js').Params} params */
  const names = async (kind, params) => {
    const { results, trailer } = await search(kind, { ...span, limit: 5, ...params }, { signal });
    return results.map(({ name }) => name).join(', ') + (trailer.has_more ? ', …' : '');
  };
  for (const { metric, matchers } of used.filter((one) => one.metric).slice(0, MAX_LOOK_UPS)) {
    if (await names('metric_names', { 'match[]': selector(metric, matchers) })) continue;
    if (!await names('metric_names', { 'match[]': selector(metric) })) {
      const nearest = await names('metric_names',
        { 'search[]': metric, fuzz_alg: 'jarowinkler', fuzz_threshold: 80, sort_by: 'score' });
      return `No metric is called ${metric} in this range.${nearest && ` Nearest: ${nearest}`}`;
    }
    for (const matcher of matchers) {
      if (await names('metric_names', { 'match[]': selector(metric, [matcher]) })) continue;
      const values = await names('label_values', { label: matcher.name, 'match[]': selector(metric) });
      const instead = values ? `Its values of ${matcher.name}: ${values}` : `It has no label ${matcher.name}.`;
      return `${metric} exists, but not with ${formatMatcher(matcher)}. ${instead}`;
    }
    return `${metric} exists, but no series satisfies all of these matchers together.`;
  }
  if (kind !== 'table' && step > LOOKBACK_SECONDS && used.length > 0) {
    return `The samples may lie between the steps, which are ${formatDuration(step)} apart, or a filter may remove `
      + 'them. Choose a shorter range or step.';
  }
  return 'The query returns no series for this time. A filter may remove them, or a range may hold too few samples.';
}

/**
 * The alerts that fired, and the queries of their rules by name.
 * @param {Range} range @param {number} step @param {AbortSignal} signal
 */
export async function loadAlerts(range, step, signal) {
  const matrix = await queryRange('ALERTS{alertstate="firing"}', range, step,
    { signal, limit: MAX_ALERTS, toEnd: true, params: { track: 'false' } });
  const names = [...new Set(matrix.series.map(({ labels }) => labels.alertname))];
  /** @type {{groups: {rules: {name: string, query: string}[]}[]}[]} */
  const answers = names.length === 0 || !maySee('team')
    ? []
    : await callEach('rules', { type: 'alert', exclude_alerts: 'true', 'rule_name[]': names }, signal);
  const rules = answers.flatMap(({ groups }) => groups).flatMap((group) => group.rules);
  const queriesOf = (/** @type {string} */ name) =>
    rules.filter((rule) => rule.name === name).map(({ query }) => query);
  return { ...matrix, rules: new Map(names.map((name) => [name, queriesOf(name)])) };
}

/**
 * The alerting rules that have exactly this query, as does the link in their notifications.
 * @param {Result} result @param {AbortSignal} signal @returns {Promise<{id: string, name: string}[]>}
 */
export async function rulesOf({ query }, signal) {
  if (!maySee('team')) return [];
  // A part of the text finds them too, and keeps the URL short.
  const params = { type: 'alert', search: [...query.trim()].slice(0, MAX_SEARCH_LENGTH).join(''), limit: MAX_ROWS };
  /** @type {{rules: {id: string, name: string, query: string}[]}} */
  const { rules } = await call('alerting/rules', params, { signal });
  return rules.filter((rule) => rule.query.trim() === query.trim()).slice(0, MAX_LOOK_UPS);
}

/**
 * The labels that all selectors of a result have, and that its aggregations drop.
 * @param {Result} result @param {AbortSignal} signal @returns {Promise<string[]>}
 */
export async function droppedLabels({ query, splittable: used, job: { range } }, signal) {
  const [first = [], ...others] = await Promise.all(used.slice(0, MAX_LOOK_UPS).map(({ metric, matchers }) => call(
    'labels', { 'match[]': selector(metric, matchers), start: range.from.toFixed(3), end: range.to.toFixed(3) },
    { method: 'POST', signal })));
  const isFixed = (/** @type {string} */ label) =>
    used.every(({ matchers }) => matchers.some(({ name, op }) => name === label && op === '='));
  return first.filter((/** @type {string} */ label) => label !== '__name__' && !isFixed(label)
    && others.every((labels) => labels.includes(label)) && splitBy(query, label) !== query);
}

/**
 * The address of an exemplar's trace, if the node has `ui.trace_url`.
 * @param {import('../core/promql.js').Labels} labels
 */
function traceLink(labels) {
  const template = session.value?.traceUrl ?? '';
  const names = [...template.matchAll(/\{(\w+)\}/g)].map(([, name]) => name);
  if (!/^https?:/.test(template) || !names.every((name) => Object.hasOwn(labels, name))) return undefined;
  return template.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(labels[name]));
}

/**
 * The exemplars of some results: the highest one in each of `MAX_EXEMPLARS` parts of the range.
 * @param {Result[]} results @param {AbortSignal} signal @returns {Promise<import('../graph/graph.js').Exemplar[]>}
 */
export async function loadExemplars(results, signal) {
  /** @type {Map<number, import('../graph/graph.js').Exemplar>} */
  const highest = new Map();
  for (const { query, job: { range: { from, to } } } of results.filter((result) => result.selectors.length > 0)) {
    /** @type {{exemplars: {labels: Record<string, string>, value: string, timestamp: number}[]}[]} */
    const series = await call('query_exemplars', { query, start: from.toFixed(3), end: to.toFixed(3) },
      { method: 'POST', signal });
    for (const { labels, value: text, timestamp: time } of series.flatMap(({ exemplars }) => exemplars)) {
      const [part, value] = [Math.floor((MAX_EXEMPLARS * (time - from)) / (to - from)), parseValue(text)];
      if (value > (highest.get(part)?.value ?? -Infinity)) {
        highest.set(part, { time, value, labels, href: traceLink(labels) });
      }
    }
  }
  return [...highest.values()];
}
