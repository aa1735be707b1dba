/**
 * Tries an alerting rule on past data.
 *
 * *Invariants:* nothing is stored or sent; the result says so if it was evaluated less often than the rule would be.
 * *Not here:* the form that supplies the rule (editor.js).
 */

import { h, useState } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { formatCount, formatDuration } from '../core/format.js';
import { findThreshold } from '../core/meaning.js';
import { sharedLabels, withoutLabels } from '../core/promql.js';
import { now } from '../core/state.js';
import { roundStep, secondsOf, toDuration } from '../core/time.js';
import { allowedRange, stepOf } from '../graph/data.js';
import { QueryGraph } from '../graph/graph.js';
import { LabelChips, loaded, Notice, severityLevel, table } from '../parts/content.js';
import { Segments } from '../parts/controls.js';
import { Strip, useUnit } from './history.js';
import { firingBands, thresholdLine } from './panel.js';

/** @typedef {import('./definition.js').Definition} Definition */
/** @typedef {{activeAt: string, firedAt: string | null, endedAt: string | null}} TrialPeriod */
/**
 * @typedef {{labels: import('./model.js').Labels, firings: number, firingSeconds: number,
 *   periods: TrialPeriod[]}} TrialAlert
 */

/**
 * @typedef {object} Outcome the answer of `alerting/try`
 * @property {string} start
 * @property {string} end
 * @property {number} interval
 * @property {number} failedEvaluations
 * @property {string | null} lastError
 * @property {boolean} estimated
 * @property {number} evaluationTime
 * @property {number} total
 * @property {number} firings
 * @property {number} firingSeconds
 * @property {TrialAlert[]} alerts
 */

const MAX_ALERTS = 10;
/** The node refuses more. */
const MAX_EVALUATIONS = 50_000;
/** @type {[days: string, text: string][]} */
const SPANS = [['1', '24 hours'], ['7', '7 days'], ['30', '30 days']];

/** @param {TrialAlert} alert @param {number} end */
function periodsOf({ periods }, end) {
  return periods.flatMap(({ activeAt, firedAt, endedAt }) => {
    const to = endedAt ? secondsOf(endedAt) : end;
    const pending = { from: secondsOf(activeAt), to, isFiring: false };
    return firedAt ? [pending, { from: secondsOf(firedAt), to, isFiring: true }] : [pending];
  });
}

/**
 * The most alarming value of each step of the graph, whose steps would otherwise miss a short spike that fired.
 * @param {string} query @param {Outcome} outcome @param {import('../core/time.js').Range} range
 */
function peakQuery(query, { interval }, range) {
  const { operand = query, operator = '>' } = findThreshold(query) ?? {};
  const window = `${toDuration(Math.max(interval, stepOf(range)))}:${toDuration(interval)}`;
  return `${/^(<|==)/.test(operator) ? 'min' : 'max'}_over_time((${operand}\n)[${window}])`;
}

/** @param {{outcome: Outcome, span: string, definition: Definition, interval?: number}} props */
function Result({ outcome, span, definition: { expr: query, labels }, interval = outcome.interval }) {
  const { firings, firingSeconds, failedEvaluations, alerts, total } = outcome;
  const range = { from: secondsOf(outcome.start), to: secondsOf(outcome.end) };
  const unit = useUnit(query);
  const level = severityLevel(labels?.severity);
  const shared = alerts.length > 1 ? sharedLabels(alerts.map((alert) => alert.labels)) : { ...labels, alertname: '' };
  const bands = firingBands(alerts.flatMap((alert) => periodsOf(alert, range.to)), level);
  /** @type {import('../parts/content.js').Column<TrialAlert>[]} */
  const columns = [
    {
      title: 'Alert',
      cell: (alert) => [
        h(LabelChips, { labels: withoutLabels(alert.labels, shared) }),
        h(Strip, { periods: periodsOf(alert, range.to), range, level }),
      ],
    },
    { title: 'Fired', numeric: true, cell: (alert) => formatCount(alert.firings, 'time') },
    { title: 'For', numeric: true, cell: (alert) => formatDuration(alert.firingSeconds) },
  ];
  const verdict = firings === 0 ? 'it would not have fired'
    : `it would have fired ${formatCount(firings, 'time')}, for ${formatDuration(firingSeconds)}`;
  return h('div', { class: 'stack' },
    h('p', { role: 'status' }, h('b', null, `In the last ${span} ${verdict}.`),
      ` An evaluation takes ${formatDuration(outcome.evaluationTime)}.`),
    failedEvaluations > 0
      && h(Notice, { level: 'warning' },
        `${formatCount(failedEvaluations, 'evaluation')} failed: ${outcome.lastError}`),
    outcome.estimated && h('p', { class: 'muted small' }, 'Estimated from hourly rollups.'),
    outcome.interval > interval && h('p', { class: 'muted small' },
      `The trial evaluated it every ${formatDuration(outcome.interval)} instead of every ${formatDuration(interval)}.`),
    h(QueryGraph, {
      label: 'Graph of the trial', query: peakQuery(query, outcome, range), range, bands, height: 160, zero: false,
      unit, threshold: thresholdLine(query, unit),
    }),
    total > 0 && table({ label: 'Alerts of the trial', rows: alerts, columns }),
    total > alerts.length
      && h('p', { class: 'muted small' }, `These are the longest ${alerts.length} of ${formatCount(total, 'alert')}.`));
}

/**
 * Without an `interval`, the node's default applies.
 * @param {{definition: Definition, interval?: number, offset?: string}} props
 */
export function Trial({ definition, interval, offset }) {
  const [days, setDays] = useState('7');
  const load = useLoad(async (signal) => {
    const end = Math.floor(now());
    const { from: start, limit } = await allowedRange({ from: end - Number(days) * 86_400, to: end }, signal);
    /** @type {(every?: number) => Promise<{outcome: Outcome, interval?: number}>} */
    const run = async (every) => ({ interval: every, outcome: await call('alerting/try', {
      query: definition.expr, alert: definition.alert, for: definition.for, keep_firing_for: definition.keep_firing_for,
      label: Object.entries(definition.labels ?? {}).map((pair) => pair.join('=')),
      start, end, query_offset: offset, limit: MAX_ALERTS,
      interval: every && toDuration(Math.max(every, roundStep(end - start, MAX_EVALUATIONS))),
    }, { method: 'POST', signal }) });
    const result = await run(interval).catch((error) => {
      // The node names its default interval only in this refusal.
      if (interval || error.details?.reason !== 'too_many_evaluations') throw error;
      return run(error.details.interval);
    });
    return { ...result, definition, span: limit || new Map(SPANS).get(days) || '' };
  }, [definition, interval, offset, days]);
  // The verdict on another rule or range would mislead, so it does not stay.
  const current = load.loading || load.error ? { ...load, data: undefined } : load;
  return h('div', { class: 'stack trial' },
    h('div', null, h(Segments, { label: 'Range of the trial', value: days, options: SPANS, onChange: setDays })),
    loaded(current, (result) => h(Result, result)));
}
