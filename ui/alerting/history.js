/**
 * The past of a rule: its graph, the strip of the last day and the calendar of the last year.
 *
 * *Invariants:* the times at which alerts were active come from `ALERTS`, so they reach as far back as the samples do;
 * none of these queries counts as a use of a metric.
 * *Not here:* the log of state changes and notifications (story.js).
 */

import { h } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { formatCount, formatDuration, formatValue } from '../core/format.js';
import { unitOf } from '../core/meaning.js';
import { formatLabels } from '../core/promql.js';
import { minute, now, zone } from '../core/state.js';
import { dayRuns, formatDate, secondsOf, wallClock } from '../core/time.js';
import { queryRange } from '../graph/data.js';
import { QueryGraph, stepOf } from '../graph/graph.js';
import { spans } from '../graph/matrix.js';
import { loaded } from '../parts/content.js';
import { describeComparison, findThreshold, fixedLabels, historyQuery, mergePeriods, valueQueryOf } from './model.js';

/** @typedef {import('./model.js').Rule} Rule */
/** @typedef {import('./model.js').Severity} Severity */
/** @typedef {import('../core/time.js').Range} Range */
/** @typedef {import('./model.js').Period} Period */
/** @typedef {import('../core/promql.js').Matcher} Matcher */

const DAY = 86_400;
const STRIP_STEP = 600;
const WEEKS = 53;

/** The last 24 hours. */
export function lastDay() {
  return { from: now() - DAY, to: now() };
}

/**
 * Loads the periods in which rules had alerts, and returns a function that gives those of one rule.
 * @param {string[]} names @param {Matcher[]} matchers @param {Range} range
 * @param {number} step @param {AbortSignal} signal
 */
async function loadPeriods(names, matchers, { from, to }, step, signal) {
  const { series, grid } = await queryRange(historyQuery(names, matchers, step), { from, to: to + step }, step,
    { signal, params: { track: 'false' } });
  return (/** @type {Rule} */ rule) => {
    const { severity } = fixedLabels(rule);
    // A step covers the time before it, and a sample stands for the interval after it.
    const overhang = Math.max(0, rule.interval - step);
    return series.filter(({ labels }) => labels.alertname === rule.name && (!severity || labels.severity === severity))
      .flatMap((one) => spans(one, grid).map((span) =>
        ({ from: span.from - step, to: span.to - step + overhang, isFiring: one.labels.alertstate === 'firing' })));
  };
}

/** The periods of the last day, in one query for all rules. @param {Rule[]} rules @param {Matcher[]} matchers */
export function useLastDay(rules, matchers) {
  const names = rules.map(({ name }) => name).sort();
  return useLoad(
    async (signal) => (names.length > 0 ? loadPeriods(names, matchers, lastDay(), STRIP_STEP, signal) : null),
    [names, matchers, Math.floor(minute.value / STRIP_STEP)]);
}

/**
 * A bar of a range: full where alerts fired, low where they were pending.
 * @param {{periods: Period[], range: Range, level: Severity}} props
 */
export function Strip({ periods, range: { from, to }, level }) {
  const share = (/** @type {number} */ time) => 100 * Math.max(0, Math.min(1, (time - from) / (to - from)));
  const merged = mergePeriods(periods);
  const marks = merged.map((period) => {
    const x = Math.min(share(period.from), 98.5);
    const size = { x, width: Math.max(1.5, share(period.to) - x), y: period.isFiring ? 0 : 8, height: 14 };
    return h('rect', { ...size, class: period.isFiring ? level : 'muted' });
  });
  const firing = merged.filter(({ isFiring }) => isFiring);
  const label = firing.length === 0 ? 'Did not fire' : `Fired in ${formatCount(firing.length, 'period')}`;
  return h('svg', {
    class: 'strip', viewBox: '0 0 100 14', preserveAspectRatio: 'none', role: 'img', 'aria-label': label,
  },
    h('title', null, label), marks);
}

/** The shaded spans of a graph. @param {Period[]} periods @param {Severity} level */
export function firingBands(periods, level) {
  return mergePeriods(periods).filter(({ isFiring }) => isFiring).map(({ from, to }) => ({ from, to, level }));
}

/** A range up to now that shows what came before some alerts, too. @param {import('./model.js').Alert[]} alerts */
export function rangeAround(alerts) {
  const to = Math.ceil(Math.max(minute.value, now()) / 60) * 60;
  const age = to - Math.min(to, ...alerts.map(({ activeAt }) => secondsOf(activeAt)));
  return { from: to - Math.min(30 * DAY, Math.max(3600, Math.ceil((2 * age) / 600) * 600)), to };
}

/** The unit of a rule's values; none until the node has parsed the query. @param {string} query */
export function useUnit(query) {
  const { data } = useLoad((signal) => call('parse_query', { query }, { method: 'POST', signal }), [query]);
  return data ? unitOf(data, new Map()) : '';
}

/** The dashed line of an alerting rule's graph. @param {string} query @param {import('../core/format.js').Unit} unit */
export function thresholdLine(query, unit) {
  const threshold = findThreshold(query);
  return threshold && {
    value: threshold.value, label: `${describeComparison(threshold)} ${formatValue(threshold.value, unit)}`,
  };
}

/**
 * The values of a rule, or of some of its alerts, with the threshold and the times at which they fired.
 * @param {{rule: Rule, alerts: import('./model.js').Alert[], labels: import('./model.js').Labels,
 *   level: Severity}} props
 */
export function RuleGraph({ rule, alerts, labels, level }) {
  const range = rangeAround(alerts);
  const unit = useUnit(rule.query);
  const isAlerting = rule.type === 'alerting';
  const matchers = Object.entries(labels).map(([name, value]) => ({ name, op: '=', value }));
  const history = useLoad(async (signal) =>
    isAlerting ? loadPeriods([rule.name], matchers, range, stepOf(range), signal) : null,
  [rule.name, isAlerting, matchers, range]);
  const bands = firingBands(history.data?.(rule) ?? [], level);
  return h('div', null,
    h(QueryGraph, {
      label: `Graph of ${rule.name}`, query: valueQueryOf(rule, alerts), range, height: 136, bands, zero: false,
      unit, threshold: isAlerting ? thresholdLine(rule.query, unit) : undefined,
    }),
    history.error && h('p', { class: 'warning small' }, `The times of firing are missing: ${history.error.message}`));
}

/**
 * The seconds of firing by day, from a Monday a year ago.
 * @param {Rule} rule @param {string} selected @param {AbortSignal} signal
 */
async function loadYear(rule, selected, signal) {
  const today = wallClock(now(), zone.value);
  const count = 7 * (WEEKS - 1) + ((today.getUTCDay() + 6) % 7) + 1;
  const runs = await Promise.all(dayRuns(count, now(), zone.value).map(async ({ length, ends }) => {
    const query = `max(count_over_time(${selected}[${length}s]))`;
    /** @type {{result: {values: [number, string][]}[]}} */
    const { result } = await call('query_range',
      { query, start: ends[0], end: ends.at(-1), step: length, track: 'false' }, { method: 'POST', signal });
    const samples = new Map(result[0]?.values);
    return ends.map((end) =>
      ({ noon: end - length / 2, seconds: Math.min(length, Number(samples.get(end) ?? 0) * rule.interval) }));
  }));
  return runs.flat();
}

/**
 * A year of days, shaded by the time for which the longest alert of the day fired.
 * @param {{rule: Rule, labels: import('./model.js').Labels, level: Severity}} props
 */
export function Calendar({ rule, labels, level }) {
  const selected = formatLabels({ ...fixedLabels(rule), ...labels, __name__: 'ALERTS', alertstate: 'firing' });
  const load = useLoad((signal) => loadYear(rule, selected, signal), [selected, zone.value]);
  return loaded(load, (days) => {
    const date = (/** @type {number} */ time) => formatDate(time, zone.value, true);
    const fired = days.filter(({ seconds }) => seconds > 0);
    const longest = Math.max(0, ...fired.map(({ seconds }) => seconds));
    const text = fired.length === 0
      ? 'It has not fired in the last year.'
      : `It fired on ${formatCount(fired.length, 'day')}, for up to ${formatDuration(longest)} a day.`;
    const cells = days.map(({ noon, seconds }, index) => {
      const cell = { x: 7 * Math.floor(index / 7), y: 7 * (index % 7), width: 6, height: 6, rx: 1 };
      return seconds === 0 ? h('rect', cell)
        : h('rect', { ...cell, class: level, opacity: 0.4 + 0.6 * Math.sqrt(seconds / longest) },
          h('title', null, `${date(noon)}: ${formatDuration(seconds)}`));
    });
    const months = days.map(({ noon }, index) => {
      const [day, month] = index % 7 === 0 && index < days.length - 21 ? date(noon).split(' ') : [];
      return Number(day) <= 7 && h('text', { x: index, y: 60 }, month);
    });
    return h('figure', null,
      h('svg', { class: 'calendar', viewBox: `0 0 ${7 * WEEKS} 63`, 'aria-hidden': true }, cells, months),
      h('figcaption', { class: 'muted small' }, text));
  });
}
