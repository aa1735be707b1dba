/**
 * The parts that Alerts and Rules share: counts that filter and the panel beside the list.
 *
 * *Invariants:* an annotation becomes a link only if it is an http or https URL.
 * *Not here:* graphs (history.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { callAllPages, useLoad } from '../core/api.js';
import { formatDuration, formatNumber } from '../core/format.js';
import { useKeys } from '../core/keys.js';
import { href, navigate, rangeParams } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { queryRange, toLines } from '../graph/data.js';
import { stepOf } from '../graph/graph.js';
import { LabelChips, Notice, Query, Sign, When } from '../parts/content.js';
import { Button, classes } from '../parts/controls.js';
import { usePanel } from '../parts/figures.js';
import { rangeAround } from './history.js';
import { isOverdue, valueQuery, valueQueryOf, webLink } from './model.js';

/** @typedef {import('../parts/controls.js').Children} Children */
/** @typedef {import('../parts/content.js').Level} Level */
/** @typedef {import('./model.js').Rule} Rule */

/** @param {{level: Level, count: number, text: string, pressed: boolean, onClick: () => void, class?: string}} props */
export function CountButton({ level, count, text, pressed, onClick, ...rest }) {
  const tone = count > 0 ? `tally-${level}` : 'tally-none';
  return h('button', { type: 'button', class: classes('tally', tone, rest.class), 'aria-pressed': pressed, onClick },
    h(Sign, { level }, h('b', null, formatNumber(count))), ' ', h('span', { class: 'muted small' }, text));
}

/** A notice if the evaluation of rule groups has stopped. The screen's own list reports a failure of the node. */
export function useStaleNotice() {
  /** @type {import('../core/api.js').Load<import('./model.js').RuleGroup[]>} */
  const { data = [], loadedAt } =
    useLoad((signal) => callAllPages('alerting/groups', 'groups', {}, { signal }), [], { live: 'poll' });
  const times = data.filter((group) => isOverdue(group, loadedAt))
    .map((group) => secondsOf(group.lastEvaluation ?? ''));
  return times.length > 0 && h(Notice, { level: 'critical' },
    times.length < data.length ? `The rules in ${times.length} of ${data.length} groups` : 'Rules',
    ' have not been evaluated since ', h(When, { time: Math.max(...times) }), ', so their alerts are stale. ',
    h('a', { href: href('cluster') }, 'Check the cluster'));
}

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
  const [range, query] = [rangeAround(alerts), alerts.length === 1 && valueQueryOf(rule, alerts)];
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

/** A rule's query, times and group. @param {{rule: Rule, node?: string | null}} props */
export function RuleText({ rule: { query, duration, keepFiringFor, interval, file, group }, node }) {
  return h(Fragment, null, h('h3', null, 'Rule'), h(Query, { query: query.trim(), block: true }),
    h('p', { class: 'muted small fine' },
      duration ? `for ${formatDuration(duration)} · ` : '',
      keepFiringFor ? `keeps firing for ${formatDuration(keepFiringFor)} · ` : '',
      h('a', { href: href('rules', { file, group }) }, `${file} / ${group}`),
      ` · every ${formatDuration(interval)}`, node && ` on ${node}`));
}

/** @param {{labels: import('./model.js').Labels, annotations: import('./model.js').Labels}} props */
export function LabelsAndAnnotations({ labels, annotations }) {
  const entries = Object.entries(annotations).map(([name, text]) => {
    const link = text.includes('{{') ? undefined : webLink(text);
    return [h('dt', { class: 'muted' }, name),
      h('dd', null, link ? h('a', { href: link, rel: 'noreferrer' }, text) : text)];
  });
  return h(Fragment, null,
    Object.keys(labels).length > 0 && [h('h3', null, 'Labels'), h(LabelChips, { labels })],
    entries.length > 0 && [h('h3', null, 'Annotations'), h('dl', { class: 'annotations small' }, entries)]);
}
