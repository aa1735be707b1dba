/**
 * The panel beside the lists of Alerts and Rules, and its parts: graph, calendar, rule, labels and annotations.
 *
 * *Invariants:* only an http or https URL becomes a link, and shows its own address; no query counts as a use of a
 * metric.
 * *Not here:* the log of state changes and notifications (story.js).
 */

import { Fragment, h, useMemo } from '../vendor/libs.js';
import { call, useLoad, useSilenceLink } from '../core/api.js';
import { formatCount, formatDuration, formatValue } from '../core/format.js';
import { useKeys } from '../core/keys.js';
import { describeComparison, findThreshold } from '../core/meaning.js';
import { formatMatcher, matchersOf, selector } from '../core/promql.js';
import { href, minute, navigate, now, rangeParams, zone } from '../core/state.js';
import { dayRuns, formatDate, secondsOf, toRfc3339, wallClock } from '../core/time.js';
import { allowedRange, queryRange, stepOf, toLines } from '../graph/data.js';
import { QueryGraph } from '../graph/graph.js';
import { LabelChips, loaded, Query, When } from '../parts/content.js';
import { Button } from '../parts/controls.js';
import { usePanel } from '../parts/figures.js';
import { DAY, isInScope, loadPeriods, useUnit } from './history.js';
import {
  fixedLabels, mergePeriods, rangeAround, runbookOf, splitAtLinks, systemOf, valueQuery, valueQueryOf, webLink,
} from './model.js';

/** @typedef {import('../parts/controls.js').Children} Children */
/** @typedef {import('./model.js').Period} Period */
/** @typedef {import('./model.js').Rule} Rule */
/** @typedef {import('./model.js').Severity} Severity */

const WEEKS = 53;

/**
 * The panel of the opened row, with its state above the title.
 * @param {{title: string, status: Children, onClose: () => void, children?: Children}} props
 */
export function Panel({ title, status, onClose, children }) {
  const { heading, close } = usePanel(title, onClose);
  return h('section', { class: 'card padded detail', 'aria-label': title },
    h('div', { class: 'bar' }, h('div', { class: 'grow' }, status),
      h(Button, { kind: 'bare', icon: 'close', label: 'Close', onClick: close })),
    h('h2', { ref: heading, tabIndex: -1 }, title), children);
}

/**
 * Opens a rule's values in Explore, as does the key `e`. The series of a single alert is singled out.
 * @param {{rule: Rule, alerts?: import('./model.js').Alert[]}} props
 */
export function ExploreButton({ rule, alerts = [] }) {
  const [range, query] = [rangeAround(alerts, now()), alerts.length === 1 && valueQueryOf(rule, alerts)];
  // An alert lacks the metric's name and the labels that its rule replaced, so the node is asked for the series.
  const { data: only } = useLoad(async (signal) => {
    if (!query) return null;
    const { series } = await queryRange(query, range, stepOf(range), { signal, limit: 2, params: { track: 'false' } });
    return series.length === 1 ? toLines([{ ...series[0], source: 'A' }])[0].key : null;
  }, [query]);
  const link = href('explore', { q: [valueQuery(rule)], ...rangeParams(range), view: 'graph', only });
  useKeys([{ key: 'e', help: 'Open the query in Explore', run: () => navigate(link) }]);
  return h(Button, { icon: 'explore', href: link }, 'Explore');
}

/**
 * Opens the graphs of an alert's system, ordered by their change at its start.
 * @param {{labels: import('./model.js').Labels, starts: string[]}} props
 */
export function ChangesButton({ labels, starts }) {
  const at = Math.floor(Math.min(...starts.map(secondsOf)));
  const { from, to } = rangeParams({ from: at - 2700, to: at + 1800 });
  const view = { match: systemOf(labels).map(formatMatcher), at: toRfc3339(at), from, to: secondsOf(to) < now() && to };
  return h(Button, { icon: 'grid', href: href('jobs', { ...view, alert: labels.alertname }) }, 'What else changed?');
}

/**
 * Opens the form of a silence, as does the key `s`.
 * @param {{match: string[], fires?: boolean}} props `fires` in the built-in Alertmanager
 */
export function SilenceButton({ match, fires }) {
  const link = useSilenceLink(match);
  const open = (/** @type {string} */ url) => (webLink(url) ? location.assign(url) : navigate(url));
  useKeys(link ? [{ key: 's', help: 'Silence the alert', run: () => open(link) }] : []);
  const acknowledgement = href('silences', { new: true, match, until: 'resolved', for: '1d', why: 'I am on it' });
  return link && [
    h(Button, { kind: 'primary', icon: 'silenced', href: link }, 'Silence'),
    fires && h(Button, { href: acknowledgement }, 'Acknowledge'),
  ];
}

/** @param {{rows: {time: string, tone: string, text: string}[]}} props */
export function Timeline({ rows }) {
  return h('ol', { class: 'events small' }, rows.map(({ time, tone, text }) => h('li', null,
    h(When, { time: secondsOf(time), seconds: true }), h('span', { class: `dot ${tone}` }), h('div', null, text))));
}

/** A rule's query, times and group. @param {{rule: Rule, node?: string | null}} props */
export function RuleText({ rule: { query, duration, keepFiringFor, interval, file, group, origin }, node }) {
  return h(Fragment, null, h('h3', null, 'Rule'), h(Query, { query: query.trim(), block: true }),
    h('p', { class: 'muted small fine' },
      duration ? `for ${formatDuration(duration)} · ` : '',
      keepFiringFor ? `keeps firing for ${formatDuration(keepFiringFor)} · ` : '',
      h('a', { href: href('rules', { file, group, origin }) }, `${file} / ${group}`),
      ` · every ${formatDuration(interval)}`, node && ` on ${node}`));
}

/** An annotation whose addresses can be clicked, unless it is still a template. @param {string} text */
export function withLinks(text) {
  return splitAtLinks(text).map((part, index) => {
    const link = index % 2 === 1 && !text.includes('{{') && webLink(part);
    return link ? h('a', { href: link, rel: 'noreferrer' }, part) : part;
  });
}

/** @param {{annotations: import('./model.js').Labels}} props */
export function RunbookButton({ annotations }) {
  const link = webLink(runbookOf(annotations));
  return link && h(Button, { href: link }, 'Runbook');
}

/** @param {{labels: import('./model.js').Labels, annotations: import('./model.js').Labels}} props */
export function LabelsAndAnnotations({ labels, annotations }) {
  const entries = Object.entries(annotations).map(([name, text]) =>
    [h('dt', { class: 'muted' }, name), h('dd', { class: 'linked' }, withLinks(text))]);
  return h(Fragment, null,
    Object.keys(labels).length > 0 && [h('h3', null, 'Labels'), h(LabelChips, { labels })],
    entries.length > 0 && [h('h3', null, 'Annotations'), h('dl', { class: 'annotations small' }, entries)]);
}

/** The shaded spans of a graph. @param {Period[]} periods @param {Severity} level */
export function firingBands(periods, level) {
  return mergePeriods(periods).filter(({ isFiring }) => isFiring).map(({ from, to }) => ({ from, to, level }));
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
  // The graph is loaded again each minute and when its alerts change, but not with each rendering.
  const range = useMemo(() => rangeAround(alerts, now()),
    [minute.value, rule.id, alerts.map(({ fingerprint, state }) => fingerprint + state).join()]);
  const unit = useUnit(rule.query);
  const isAlerting = rule.type === 'alerting';
  const matchers = matchersOf(labels);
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
 * The seconds of firing by day, from a Monday a year ago, without the first `hidden` days, which a limit excludes.
 * @param {Rule} rule @param {import('./model.js').Scope} scope @param {AbortSignal} signal
 */
async function loadYear(rule, scope, signal) {
  const selected = selector('ALERTS',
    [...matchersOf({ ...fixedLabels(rule), alertstate: 'firing' }), ...scope.matchers]);
  const needsLabels = scope.search || scope.severities.length > 0;
  const today = wallClock(now(), zone.value);
  const count = 7 * (WEEKS - 1) + ((today.getUTCDay() + 6) % 7) + 1;
  const end = Math.ceil(now());
  const { from, limit } = await allowedRange({ from: end - count * DAY, to: end }, signal);
  const hidden = count - Math.ceil((end - from) / DAY);
  const runs = await Promise.all(dayRuns(count - hidden, now(), zone.value).map(async ({ length, ends }) => {
    const query = `${needsLabels ? '' : 'max'}(count_over_time(${selected}[${length}s]))`;
    /** @type {{result: {metric: import('./model.js').Labels, values: [number, string][]}[]}} */
    const { result } = await call('query_range',
      { query, start: ends[0], end: ends.at(-1), step: length, track: 'false' }, { method: 'POST', signal });
    const samples = new Map(result.filter(({ metric }) => !needsLabels || isInScope(metric, scope))
      .flatMap(({ values }) => values).sort((a, b) => Number(a[1]) - Number(b[1])));
    return ends.map((end) =>
      ({ noon: end - length / 2, seconds: Math.min(length, Number(samples.get(end) ?? 0) * rule.interval) }));
  }));
  return { days: runs.flat(), hidden, limit };
}

/**
 * A year of days, shaded by the time for which the longest alert of the day fired.
 * @param {{rule: Rule, level: Severity} & Partial<import('./model.js').Scope>} props
 */
export function Calendar({ rule, level, matchers = [], search = '', severities = [] }) {
  const scope = { matchers, search, severities };
  const load = useLoad((signal) => loadYear(rule, scope, signal), [fixedLabels(rule), scope, zone.value]);
  return loaded(load, ({ days, hidden, limit }) => {
    const date = (/** @type {number} */ time) => formatDate(time, zone.value, true);
    const fired = days.filter(({ seconds }) => seconds > 0);
    const longest = Math.max(0, ...fired.map(({ seconds }) => seconds));
    const text = fired.length === 0
      ? `It has not fired in ${limit ? 'this time' : 'the last year'}.`
      : `It fired on ${formatCount(fired.length, 'day')}, for up to ${formatDuration(longest)} a day.`;
    const cells = days.map(({ noon, seconds }, index) => {
      const place = hidden + index;
      const cell = { x: 7 * Math.floor(place / 7), y: 7 * (place % 7), width: 6, height: 6, rx: 1 };
      return seconds === 0 ? h('rect', cell)
        : h('rect', { ...cell, class: level, opacity: 0.4 + 0.6 * Math.sqrt(seconds / longest) },
          h('title', null, `${date(noon)}: ${formatDuration(seconds)}`));
    });
    const months = days.map(({ noon }, index) => {
      const [day, month] = (hidden + index) % 7 === 0 && index < days.length - 21 ? date(noon).split(' ') : [];
      return Number(day) <= 7 && h('text', { x: hidden + index, y: 60 }, month);
    });
    return h('figure', null,
      h('svg', { class: 'calendar', viewBox: `0 0 ${7 * WEEKS} 63`, 'aria-hidden': true }, cells, months),
      h('figcaption', { class: 'muted small' }, limit && `The calendar covers only ${limit}. `, text));
  });
}
