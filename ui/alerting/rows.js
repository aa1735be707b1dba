/**
 * The rows of the list of alerts: rules with their alerts, single alerts, and rules that fail.
 *
 * *Invariants:* an alert that ended is shown as well only if its query still has data for it.
 * *Not here:* filters and pages (alerts.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, MAX_ROWS, useLoad } from '../core/api.js';
import { formatDuration, formatNumber, formatValue, parseValue, summaryOf } from '../core/format.js';
import { findThreshold } from '../core/meaning.js';
import { formatLabels, labelValue, withoutLabels } from '../core/promql.js';
import { href, hrefWith, now, param } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import {
  Age, Failure, formatAge, LabelChips, receiverNotes, RowLink, severityLevel, Sign, When,
} from '../parts/content.js';
import { classes } from '../parts/controls.js';
import { offset, Pages } from '../parts/params.js';
import { lastDay, Strip, useExtremes, useUnit } from './history.js';
import { fixedLabels, hostOf, sinceOf, sourceKey, sourceLabels, valueQueryOf } from './model.js';

/** @typedef {import('../parts/controls.js').Children} Children */
/** @typedef {import('../core/state.js').Params} Params */
/** @typedef {import('./model.js').Alert} Alert */
/** @typedef {import('./model.js').Instances} Instances */
/** @typedef {import('./model.js').Rule} Rule */

/**
 * @typedef {object} AlertGroup the alerts of one rule in one state
 * @property {Rule} rule
 * @property {string} [value] that of the label by which the list is grouped
 * @property {import('./model.js').State} state
 * @property {import('./model.js').Severity} severity
 * @property {Record<import('./model.js').State, number>} alerts
 * @property {string} activeAt
 * @property {import('./model.js').Labels} commonLabels
 * @property {import('./model.js').Labels} annotations
 * @property {import('./model.js').Delivery[]} [deliveries]
 * @property {number} [muted]
 * @property {string[]} [acknowledgedBy]
 * @property {import('../alertmanager/model.js').Outcomes} [outcomes]
 */

/** Removes the parameters that come from the link in a notification. */
export const NO_LINK = { fired: null, q: null };
const COLUMNS = 6;
const INSTANCES_PER_PAGE = 20;
const OUTCOMES = /** @type {const} */ ({
  well: { level: 'well', text: 'The condition no longer holds' },
  stopped: { level: 'unknown', text: 'The query has no data now, so the state is unknown' },
});

/** A row that spans the table. @param {{children?: Children}} props */
export function FullRow({ children }) {
  return h('tr', { class: 'full' }, h('td', { colSpan: COLUMNS }, children));
}

/** @param {string} rule @param {string} state */
function isOpened(rule, state, value = '') {
  return param('rule') === rule && param('state', 'firing') === state && param('value') === value;
}

/** @param {string} rule @param {string} state @param {Params} [more] */
function openLink(rule, state, more) {
  const closed = { value: null, alert: null, instances: null, ...NO_LINK };
  return hrefWith({ rule, state: state !== 'firing' && state, ...closed, ...more });
}

/**
 * The sign, name and summary of a row. `facts` replace the other cells on a phone.
 * @param {{sign: Children, name: string, link: string, summary: Children, facts?: Children}} props
 */
function Lead({ sign, name, link, summary, facts }) {
  return h(Fragment, null, h('td', null, sign),
    h('td', { class: 'lead' }, h(RowLink, { href: link }, name), h('div', { class: 'muted summary' }, summary),
      facts && h('div', { class: 'muted narrow' }, facts)));
}

/** The label `severity`, where the sign of its class does not say it. @param {string} level @param {string} [word] */
function severityChip(level, word) {
  return word && word.toLowerCase() !== level && [h('span', { class: 'chip' }, word), ' '];
}

/** The time until a pending alert fires. @param {string} activeAt @param {Rule} rule */
export function firesIn(activeAt, rule) {
  const time = secondsOf(activeAt) + (rule.duration ?? 0);
  if (time + 2 * rule.interval < now()) return 'once its samples are complete';
  return time > now() ? `in ${formatAge(time)}` : 'at the next evaluation';
}

/** Marks muted alerts. @param {{muted?: number, acknowledgedBy?: string[]}} row @param {number} total */
function mutedMark({ muted = 0, acknowledgedBy }, total = 1) {
  const by = acknowledgedBy?.join(', ');
  const text = muted < total ? `${formatNumber(muted)} muted${by ? `, acknowledged by ${by}` : ''}`
    : by ? `Acknowledged by ${by}` : 'Muted';
  return muted > 0 && [h(Sign, { level: 'silenced' }, text), ' '];
}

/** @param {Alert} alert */
function marks(alert) {
  const failing = [
    ...alert.deliveries?.filter(({ error }) => error).map(hostOf).slice(0, 1) ?? [],
    ...Object.entries(alert.outcomes ?? {}).filter(([, { failed }]) => failed > 0).map(([receiver]) => receiver),
  ];
  return [mutedMark(alert),
    failing.length > 0 && [h(Sign, { level: 'critical' }, `Not sent to ${failing.join(', ')}`), ' ']];
}

/** @param {Children[]} notes */
function withCommas(notes) {
  return notes.map((note, index) => [index > 0 && ', ', note]);
}

/** @param {AlertGroup} group */
function Notified({ rule, state, activeAt, alerts: { firing }, deliveries = [], outcomes }) {
  if (state === 'pending') return h('span', { class: 'muted' }, `fires ${firesIn(activeAt, rule)}`);
  // That the built-in Alertmanager took an alert says nothing of its receivers.
  const hosts = deliveries.filter(({ alertmanager, error }) => error || alertmanager !== 'built-in').map((delivery) => {
    const { alertmanager, error, alerts, failed } = delivery;
    return h('span', { class: classes(error && 'critical'), title: error ?? alertmanager },
      h('span', { class: 'host cut' }, hostOf(delivery)),
      error ? ` (${formatNumber(failed)} failed)` : alerts < firing && ` (${formatNumber(alerts)} recorded)`);
  });
  const notes = [...receiverNotes(outcomes), ...hosts];
  if (notes.length === 0) return h('span', { class: 'muted' }, 'none recorded');
  return h(Fragment, null, h('span', { class: 'narrow' }, 'sent to '), withCommas(notes));
}

/** @param {{alert: Alert, unit?: import('../core/format.js').Unit}} props */
function Value({ alert: { value }, unit }) {
  return h('span', { title: String(parseValue(value)) }, formatValue(parseValue(value), unit));
}

/** @param {Alert} alert */
function Since(alert) {
  const { resolvedAt, keepFiringSince } = alert;
  const when = (/** @type {string} */ time) => h(When, { time: secondsOf(time) });
  return h(Fragment, null, 'since ', h(When, { time: sinceOf(alert) }), resolvedAt && [', ended at ', when(resolvedAt)],
    keepFiringSince && [', without a result since ', when(keepFiringSince)]);
}

/**
 * The alerts of the opened rule, by the labels in which they differ.
 * @param {{group: AlertGroup, filter: Params}} props
 */
function InstanceRows({ group: { rule, state, value }, filter }) {
  const query = { ...filter, rule: rule.id, state, offset: offset('instances'), limit: INSTANCES_PER_PAGE };
  /** @type {import('../core/api.js').Load<Instances>} */
  const { data, error, reload } =
    useLoad((signal) => call('alerting/instances', query, { signal }), [query], { live: 'alerts' });
  const unit = useUnit(rule.query);
  const extremes = useExtremes(rule, state === 'inactive' ? [] : data?.alerts ?? [], unit);
  const rows = data?.alerts.map((alert) => {
    const labels = data.total > 1 ? withoutLabels(alert.labels, data.commonLabels) : sourceLabels(rule, alert.labels);
    const link = openLink(rule.id, state, { value, alert: alert.fingerprint, instances: param('instances') });
    const selected = param('alert') === alert.fingerprint;
    return h('tr', { key: alert.fingerprint, class: classes('instance small', selected && 'selected') },
      h('td', null),
      h('td', null, h(RowLink, { href: link }, Object.keys(labels).length > 0 ? h(LabelChips, { labels }) : rule.name),
        marks(alert)),
      h('td', { class: 'num' }, h('span', { class: 'narrow' }, h(Value, { alert, unit }))),
      h('td', { class: 'wide muted', colSpan: COLUMNS - 4 },
        'value ', h('b', null, h(Value, { alert, unit })), ', ', h(Since, alert), extremes(alert)),
      h('td', { class: 'wide' }, withCommas(receiverNotes(alert.outcomes))));
  });
  const pager = {
    name: 'instances', size: INSTANCES_PER_PAGE, total: data?.total ?? 0, label: `alerts of ${rule.name}`,
  };
  return h(Fragment, null, error && h(FullRow, null, h(Failure, { error, onRetry: reload })), rows,
    h(FullRow, null, h(Pages, pager)));
}

/**
 * @param {{group: AlertGroup, filter: Params, cells: Children, sign: Children, summary: Children,
 *   facts: Children}} props
 */
function GroupBody({ group, filter, cells, ...lead }) {
  const { rule, state, value } = group;
  const opened = isOpened(rule.id, state, value);
  return h('tbody', { class: classes(opened && 'opened') },
    h('tr', { class: classes(opened && !param('alert') && 'selected') },
      h(Lead, { ...lead, name: rule.name, link: openLink(rule.id, state, { value }) }), cells,
      // On a phone the values of the opened row's alerts have a column of their own.
      opened && h('td', { class: 'narrow' })),
    opened && h(InstanceRows, { group, filter }));
}

/**
 * A rule with firing or pending alerts.
 * @param {{group: AlertGroup, filter: Params, periods: import('./model.js').Period[]}} props
 */
export function ActiveGroup({ group, filter, periods }) {
  const { rule, state, severity, annotations, commonLabels } = group;
  const isFiring = state === 'firing';
  const count = formatNumber(group.alerts[state]);
  const time = secondsOf(group.activeAt) + (isFiring ? rule.duration ?? 0 : 0);
  // The history is loaded rarely, so the present period is added to it.
  const all = [...periods, { from: time, to: Infinity, isFiring }];
  const isUnknown = rule.health === 'err';
  const cells = [
    h('td', { class: classes('wide num', !isFiring && 'muted') }, isFiring ? count : `${count} pending`),
    h('td', { class: 'wide' }, h(Strip, { periods: all, range: lastDay(), level: severity })),
    h('td', { class: 'wide num' }, h(Age, { time })),
    h('td', { class: 'wide' }, h(Notified, group)),
  ];
  return h(GroupBody, {
    group, filter, cells,
    sign: h(Sign, isFiring && !isUnknown
      ? { level: severity, label: commonLabels.severity } : { level: isUnknown ? 'unknown' : 'pending' }),
    summary: [mutedMark(group, group.alerts[state]), severityChip(severity, commonLabels.severity),
      isUnknown && 'Last known state. ', summaryOf(annotations)],
    facts: [`${count} ${state} · `, h(Age, { time }), ' · ', h(Notified, group)],
  });
}

/**
 * Whether the data of some of `total` ended alerts goes on; undefined if that cannot be told.
 * @param {Rule} rule @param {Pick<Alert, 'labels'>[]} alerts @param {number} total @param {AbortSignal} signal
 */
async function loadOutcome(rule, alerts, total, signal) {
  // Without a threshold, no data and no problem are the same empty result.
  if (!findThreshold(rule.query) || total === 0) return undefined;
  /** @type {{result: {metric: import('./model.js').Labels}[]}} */
  const { result } =
    await call('query', { query: valueQueryOf(rule, alerts), track: 'false' }, { method: 'POST', signal });
  const present = new Set(result.map(({ metric }) => sourceKey(rule, metric)));
  if (alerts.some(({ labels }) => !present.has(sourceKey(rule, labels)))) return OUTCOMES.stopped;
  return total === alerts.length ? OUTCOMES.well : undefined;
}

/**
 * The parts of the row of ended alerts.
 * @param {import('../core/api.js').Load<{outcome?: Awaited<ReturnType<typeof loadOutcome>>}>} load
 * @param {string} summary unless the outcome is known @param {Children} facts
 */
function endedParts({ data, error }, summary, facts) {
  return {
    facts, summary: error?.message ?? data?.outcome?.text ?? summary,
    sign: h(Sign, { level: error ? 'unknown' : data?.outcome?.level ?? 'info' }),
    cells: h('td', { class: 'wide num muted', colSpan: COLUMNS - 2 }, facts),
  };
}

/** A rule with alerts that have ended. @param {{group: AlertGroup, filter: Params}} props */
export function EndedGroup({ group, filter }) {
  const { rule, alerts: { inactive: count }, annotations } = group;
  const load = useLoad(async (signal) => {
    /** @type {Instances} */
    const { alerts, total } = await call('alerting/instances',
      { ...filter, rule: rule.id, state: 'inactive', limit: INSTANCES_PER_PAGE }, { signal });
    const last = alerts.map((alert) => ({ from: sinceOf(alert), to: secondsOf(alert.resolvedAt ?? '') }))
      .sort((a, b) => a.to - b.to).at(-1);
    return { last, outcome: await loadOutcome(rule, alerts, total, signal) };
  }, [filter, count]);
  const last = load.data?.last;
  const facts = last && [
    count > 1 && `${formatNumber(count)} alerts, the last `,
    `after ${formatDuration(Math.round(last.to - last.from))}, at `, h(When, { time: last.to }),
  ];
  return h(GroupBody, { group, filter, ...endedParts(load, summaryOf(annotations), facts) });
}

/**
 * Ended alerts of one name that only `ALERTS` still knows. They open their rule, or else their samples.
 * @param {{alerts: (Pick<Alert, 'labels'> & {endedAt: number})[]}} props the latest first
 */
export function ForgottenGroup({ alerts }) {
  const [{ labels: { alertname: name }, endedAt }] = alerts;
  const load = useLoad(async (signal) => {
    /** @type {{rules: Rule[]}} */
    const { rules } = await call('alerting/rules', { type: 'alert', search: name, limit: MAX_ROWS }, { signal });
    const rule = rules.find((candidate) => Object.entries(fixedLabels(candidate))
      .every(([label, value]) => alerts.every(({ labels }) => labelValue(labels, label) === value)));
    const outcome = rule && await loadOutcome(rule, alerts.slice(0, INSTANCES_PER_PAGE), alerts.length, signal);
    return { rule, outcome };
  }, [alerts]);
  const rule = load.data?.rule;
  const facts =
    [alerts.length > 1 && `${formatNumber(alerts.length)} alerts, the last `, 'at ', h(When, { time: endedAt })];
  const { cells, ...lead } = endedParts(load, '', facts);
  const link = rule
    ? href('rules', { search: name, rule: rule.id })
    : href('explore', { q: formatLabels({ __name__: 'ALERTS', alertname: name }) });
  return h('tbody', null, h('tr', null, h(Lead, { ...lead, name, link }), cells));
}

/** An alert in the list without groups. @param {{alert: Alert}} props */
export function SingleAlert({ alert }) {
  const { alertname, ...labels } = alert.labels;
  const opened = param('alert') === alert.fingerprint;
  const age = alert.resolvedAt ? 'ended' : h(Age, { time: sinceOf(alert) });
  return h('tbody', { class: classes(opened && 'opened') }, h('tr', { class: classes(opened && 'selected') },
    h(Lead, {
      sign: h(Sign, alert.state === 'firing' ? { level: alert.severity, label: labels.severity }
        : { level: alert.state === 'pending' ? 'pending' : 'info' }),
      name: alertname,
      summary: [marks(alert), severityChip(alert.severity, labels.severity), summaryOf(alert.annotations)],
      link: openLink('', 'firing', { alert: alert.fingerprint }), facts: [h(Value, { alert }), ' · ', age],
    }),
    h('td', { class: 'wide num' }, h(Value, { alert })), h('td', { class: 'wide' }, h(LabelChips, { labels })),
    h('td', { class: 'wide num' }, age), h('td', { class: 'wide muted since' }, h(When, { time: sinceOf(alert) }),
      alert.resolvedAt && [' to ', h(When, { time: secondsOf(alert.resolvedAt) })])));
}

/** An alert that is built in or was posted. @param {import('../alertmanager/model.js').Alert} alert */
export function OtherAlert({ fingerprint, labels: { alertname: name = 'Without a name', ...labels }, ...alert }) {
  const age = h(Age, { time: secondsOf(alert.startsAt) });
  return h('tbody', null, h('tr', null,
    h(Lead, {
      sign: h(Sign, { level: severityLevel(labels.severity) }), name, facts: age,
      summary: [mutedMark({ ...alert, muted: Number(alert.status.state === 'suppressed') }),
        summaryOf(alert.annotations)],
      link: href('alerts', { view: 'received', alert: fingerprint }),
    }),
    h('td', { class: 'wide', colSpan: 2 }, h(LabelChips, { labels })), h('td', { class: 'wide num' }, age),
    h('td', { class: 'wide' }, withCommas(receiverNotes(alert.outcomes)))));
}

/** A rule whose alerts are unknown. @param {{rule: Rule}} props */
export function FailingRule({ rule }) {
  const opened = isOpened(rule.id, 'unknown');
  return h('tbody', { class: classes(opened && 'opened') }, h('tr', { class: opened ? 'selected' : 'failing' },
    h('td', null, h(Sign, { level: 'unknown' })),
    h('td', { colSpan: COLUMNS - 1 }, h(RowLink, { href: openLink(rule.id, 'unknown') }, rule.name),
      h('div', { class: 'muted summary' }, `The rule fails, so its alerts are unknown: ${rule.lastError}`))));
}
