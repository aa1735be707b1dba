/** The parts that the Alertmanager's screens share. */

import { Fragment, h } from '../vendor/libs.js';
import { formatDuration, formatNumber, summaryOf } from '../core/format.js';
import { formatLabels } from '../core/promql.js';
import { href, param, params, setParams } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { Age, LabelChips, Notice, receiverNotes, RowLink, severityLevel, Sign, table, When } from '../parts/content.js';
import { MatcherField } from '../parts/controls.js';
import { Choice, chosen, matchers, offset, PAGE_SIZE } from '../parts/params.js';
import { isAcknowledgement, matchersOfLabels, toFilter } from './model.js';

/** @typedef {import('./model.js').Alert} Alert */
/** @typedef {import('../parts/params.js').Options} Options */

/** @param {string} time RFC 3339 */
export function when(time) {
  return h(When, { time: secondsOf(time) });
}

/** @param {string[]} texts */
export function chips(texts) {
  return h('span', { class: 'labels' }, texts.map((text) => h('span', { class: 'chip' }, text)));
}

/** @param {Pick<Alert, 'fingerprint'>} alert */
export function storyLink({ fingerprint }) {
  return href('alerts', { view: 'received', alert: fingerprint });
}

/**
 * The rows that the URL selects: `inputs` for `useLoad`, and `query`, which throws if a matcher cannot be read.
 * @param {Options} states
 */
export function selection(states) {
  const page = { state: chosen('state', states), search: param('search'), offset: offset(), limit: PAGE_SIZE };
  return { inputs: [page, params('match')], query: () => ({ ...page, filter: toFilter(matchers()) }) };
}

/**
 * The controls for `selection`.
 * @param {{label: string, states: Options, counts?: Record<string, number>,
 *   children?: import('../parts/controls.js').Children}} props
 */
export function Filters({ label, states, counts, children }) {
  /** @type {Options} */
  const options = states.map(([state, text]) =>
    [state, counts && state ? `${text} ${formatNumber(counts[state])}` : text]);
  return h('div', { class: 'bar' },
    h(MatcherField, {
      label, placeholder: 'add a matcher, or any word', matchers: params('match'), search: param('search'),
      onChange: ({ matchers: match, search }) => setParams({ match, search, offset: null }),
    }),
    h(Choice, { name: 'state', label: 'State', options }), children);
}

/** @param {Alert} alert */
function stateSign({ labels, status: { state, silencedBy, inhibitedBy } }) {
  if (state === 'resolved') return h(Sign, { level: 'info' }, 'Ended');
  if (state === 'active') return h(Sign, { level: severityLevel(labels.severity) }, 'Firing');
  if (silencedBy.length > 0) return h(Sign, { level: 'silenced' }, 'Silenced');
  return inhibitedBy.length > 0 ? h(Sign, { level: 'inhibited' }, 'Inhibited') : h(Sign, { level: 'pending' }, 'Muted');
}

/** @param {Pick<Alert, 'receivers' | 'outcomes'>} alert */
function routedTo({ receivers, outcomes }) {
  const notes = receiverNotes(outcomes);
  return (notes.length > 0 ? notes : receivers.map(({ name }) => name)).map((note) => h('div', null, note));
}

/** @param {import('./model.js').Group[]} rows */
export function groupTable(rows) {
  const describe = (/** @type {import('./model.js').Group} */ { receiver, labels, alerts, total }) => [
    h(RowLink,
      { href: href('alerts', { view: 'received', receiver, state: param('state'), match: matchersOfLabels(labels) }) },
      Object.keys(labels).length > 0 ? h(LabelChips, { labels }) : 'All alerts of the route'),
    [...new Set(alerts.map((alert) => summaryOf(alert.annotations) || formatLabels(alert.labels)))]
      .map((summary) => h('div', { class: 'muted' }, summary)),
    total > alerts.length && h('div', { class: 'muted' }, `and ${formatNumber(total - alerts.length)} more`),
  ];
  return table({
    label: 'Groups', rows, rowKey: ({ route, labels }) => route + formatLabels(labels),
    columns: [
      { title: 'Group', cell: describe }, { title: 'Alerts', numeric: true, cell: ({ total }) => formatNumber(total) },
      { title: 'Routed to', cell: ({ receiver: name, outcomes }) => routedTo({ receivers: [{ name }], outcomes }) },
    ],
  });
}

/** @param {string} label @param {Alert[]} rows @param {(alert: Alert) => string} [linkOf] */
export function alertTable(label, rows, linkOf) {
  const describe = (/** @type {Alert} */ alert) => {
    const { alertname = 'Without a name', ...labels } = alert.labels;
    return [h('div', null, linkOf ? h(RowLink, { href: linkOf(alert) }, alertname) : h('b', null, alertname)),
      h('div', { class: 'muted' }, summaryOf(alert.annotations)), h(LabelChips, { labels }),
      alert.acknowledgedBy && h('div', null, `Acknowledged by ${alert.acknowledgedBy.join(', ')}`)];
  };
  return h('div', { class: 'stated' }, table({
    label, rows, rowKey: ({ fingerprint }) => fingerprint,
    isSelected: ({ fingerprint }) => fingerprint === param('alert'),
    columns: [
      { title: 'State', cell: stateSign }, { title: 'Alert', cell: describe },
      { title: 'Routed to', wide: true, cell: routedTo },
      { title: 'Age', wide: true, numeric: true, cell: ({ startsAt }) => h(Age, { time: secondsOf(startsAt) }) },
    ],
  }));
}

/** A silence beyond the caller's selectors has no matchers or comment. @param {import('./model.js').Silence} silence */
function describeSilence(silence) {
  const { id, createdBy, endsAt, comment } = silence;
  const text = `${isAcknowledgement(silence) ? 'Acknowledged' : 'Silenced'} by ${createdBy}`;
  return [silence.matchers.length > 0 ? h('a', { href: href('silences', { id }) }, text) : text,
    ' until ', when(endsAt), comment && `: ${comment}`];
}

/** The silences and alerts that mute some labels. @param {import('./model.js').Mutes} props */
export function MutedBy({ onceSilencedBy = [], silencedBy, inhibitedBy }) {
  return h(Fragment, null,
    [...onceSilencedBy, ...silencedBy].map((silence, at) => h(Notice, { level: 'silenced' },
      at < onceSilencedBy.length && 'Earlier: ', describeSilence(silence))),
    inhibitedBy.map((source) => h(Notice, { level: 'inhibited' },
      'Inhibited by ', Object.keys(source.labels).length === 0 ? 'an alert that your login may not see'
        : h('a', { href: storyLink(source) }, formatLabels(source.labels)))));
}

/** @param {import('./model.js').Route} route */
export function timings({ groupWait, groupInterval, repeatsEvery }) {
  return [`first sent after ${formatDuration(groupWait)}`, `changes every ${formatDuration(groupInterval)}`,
    `repeats every ${formatDuration(repeatsEvery)}`];
}

/** @param {{majority: boolean}} props */
export function MajorityNotice({ majority }) {
  return !majority && h(Notice, { level: 'warning' },
    'This node reaches no majority. It still notifies, but may lack newer silences and notifications.');
}
