/**
 * Rules and alerts as the node describes them, and the queries and texts that are derived from them.
 *
 * *Invariants:* pure.
 * *Not here:* rule groups as the configuration API stores them (definition.js).
 */

import { findThreshold, unwrap } from '../core/meaning.js';
import { escapeRegex, formatLabels, labelName, selector, withoutLabels } from '../core/promql.js';
import { secondsOf } from '../core/time.js';

/** @typedef {import('../core/promql.js').Labels} Labels */
/** @typedef {'firing' | 'pending' | 'inactive'} State */
/** @typedef {'critical' | 'warning' | 'info'} Severity */
/** @typedef {{from: number, to: number, isFiring: boolean}} Period */
/** @typedef {{time: string, alertmanager: string, error: string | null, alerts: number, failed: number}} Delivery */
/** @typedef {{time: string, state: State, labels: Labels, fingerprint: string}} Change */
/** @typedef {{events: (Change | Delivery)[], truncated: boolean}} Log newest first */
/** @typedef {{matchers: import('../core/promql.js').Matcher[], search: string, severities: string[]}} Scope */

/**
 * @typedef {object} Rule
 * @property {string} id
 * @property {string} file
 * @property {string} group
 * @property {'api' | 'file' | 'server'} origin
 * @property {string} name
 * @property {'alerting' | 'recording'} type
 * @property {string} query
 * @property {Labels} labels templates, with those of the group
 * @property {Labels | null} annotations templates
 * @property {number | null} duration
 * @property {number | null} keepFiringFor
 * @property {number} interval
 * @property {Record<State, number> | null} alerts
 * @property {number} series
 * @property {'ok' | 'err' | 'unknown'} health
 * @property {string | null} lastError
 * @property {boolean} estimated
 * @property {string | null} lastEvaluation
 * @property {number} evaluationTime
 */

/**
 * @typedef {object} RuleGroup
 * @property {string} file
 * @property {string} name
 * @property {'api' | 'file' | 'server'} origin
 * @property {number} interval
 * @property {number} rules
 * @property {Record<Rule['health'], number>} health
 * @property {Record<State, number>} alerts
 * @property {string | null} lastEvaluation
 * @property {string | null} nextEvaluation
 * @property {number} evaluationTime
 * @property {number} [wait] Seconds that the group waits for late samples. Earlier releases omit it.
 * @property {number} missed
 * @property {string | null} node
 */

/**
 * @typedef {object} Alert
 * @property {string} fingerprint
 * @property {string} rule
 * @property {State} state
 * @property {Severity} severity
 * @property {Labels} labels
 * @property {Labels} annotations
 * @property {string} value
 * @property {string} activeAt
 * @property {string | null} firedAt
 * @property {string | null} keepFiringSince
 * @property {string | null} resolvedAt
 * @property {Delivery[]} [deliveries] the last attempts, per Alertmanager
 * @property {number} [muted]
 * @property {string[]} [acknowledgedBy]
 * @property {import('../alertmanager/model.js').Outcomes} [outcomes]
 */

/** @typedef {{total: number, commonLabels: Labels, alerts: Alert[]}} Instances */

/** The time at which an alert fired, or became pending if it has not. @param {Alert} alert */
export function sinceOf({ activeAt, firedAt }) {
  return secondsOf(firedAt ?? activeAt);
}

/**
 * A range that also shows what came before some alerts. It ends no later than `now`, since later steps would repeat
 * the last sample.
 * @param {Pick<Alert, 'activeAt'>[]} alerts @param {number} now
 */
export function rangeAround(alerts, now) {
  const to = Math.floor(now);
  const age = to - Math.min(to, ...alerts.map(({ activeAt }) => secondsOf(activeAt)));
  return { from: to - Math.min(30 * 86_400, Math.max(3600, Math.ceil((2 * age) / 600) * 600)), to };
}

/**
 * The matchers of the system that an alert is about. A pod's series come from several jobs, and the job of its alert is
 * often only that of the exporter which watches it.
 * @param {Labels} labels
 */
export function systemOf(labels) {
  const names = labels.namespace && labels.pod ? ['namespace', 'pod'] : ['job', 'namespace', 'instance', 'node'];
  const found = names.filter((name) => labels[name]).map((name) => ({ name, op: '=', value: labels[name] }));
  // As an external label, it is on the alert but not on the series.
  const cluster = labels.cluster ? [{ name: 'cluster', op: '=~', value: `${escapeRegex(labels.cluster)}|` }] : [];
  return found.length > 0 ? [...cluster, ...found] : [];
}

/**
 * Whether a group's next evaluation is later than late samples, a slow query or a change of node explains.
 * @param {Pick<RuleGroup, 'nextEvaluation' | 'evaluationTime' | 'wait'>} group @param {number} now
 */
export function isOverdue({ nextEvaluation, evaluationTime, wait = 0 }, now) {
  return nextEvaluation !== null && now - secondsOf(nextEvaluation) > 60 + wait + 2 * evaluationTime;
}

/** The query that shows a rule's values on both sides of its threshold. @param {Pick<Rule, 'query' | 'type'>} rule */
export function valueQuery({ query, type }) {
  return (type === 'alerting' && findThreshold(query)?.operand) || query;
}

/** The labels of the result that gave rise to an alert. @param {Rule} rule @param {Labels} labels */
export function sourceLabels(rule, labels) {
  return withoutLabels(labels, { ...rule.labels, alertname: '', __name__: '' });
}

/** The same text for an alert and for the result that gave rise to it. @param {Rule} rule @param {Labels} labels */
export function sourceKey(rule, labels) {
  return JSON.stringify(Object.entries(sourceLabels(rule, labels)).sort());
}

/**
 * Narrows `valueQuery` to the series of some alerts.
 * @param {Pick<Rule, 'query' | 'type' | 'labels'>} rule @param {Pick<Alert, 'labels'>[]} alerts
 */
export function valueQueryOf(rule, alerts) {
  if (alerts.length === 0) return valueQuery(rule);
  // Matchers cannot be put inside an arbitrary query. No series has an empty name, so `absent` yields the label set.
  const sets = alerts.map(({ labels }) => `absent({__name__="", ${formatLabels(labels).slice(1)})`);
  const added = [...new Set(['alertname', ...Object.keys(rule.labels)])].map(labelName);
  return `(${unwrap(valueQuery(rule))}) and ignoring (${added.join(', ')}) (${sets.join(' or ')})`;
}

/** The labels of a rule that are no templates, which tell it from other rules of its name. @param {Rule} rule */
export function fixedLabels({ name, labels }) {
  const fixed = Object.entries(labels).filter(([, value]) => !value.includes('{{'));
  return /** @type {Labels} */ ({ ...Object.fromEntries(fixed), alertname: name });
}

/**
 * A query for the steps in which some rules had alerts, by name, severity, state and the label `by`.
 * @param {string[]} names @param {import('../core/promql.js').Matcher[]} matchers @param {number} step seconds
 */
export function historyQuery(names, matchers, step, by = '') {
  const byName = { name: 'alertname', op: '=~', value: [...new Set(names)].map(escapeRegex).join('|') };
  const alerts = selector('ALERTS', [byName, ...matchers]);
  const labels = ['alertname', 'severity', 'alertstate', ...by ? [labelName(by)] : []];
  return `group by (${labels.join(', ')}) (count_over_time(${alerts}[${step}s]))`;
}

/**
 * A query for the times at which alerts ended in the last hour. An alert that ends is
 * marked as stale. A series that only fades out belongs to a rule that is evaluated rarely or no longer, and may fire.
 * @param {import('../core/promql.js').Matcher[]} matchers
 */
export function endingsQuery(matchers) {
  const alerts = selector('ALERTS', [{ name: 'alertstate', op: '=', value: 'firing' }, ...matchers]);
  return `max_over_time((${alerts} * time())[1h:1m]) unless (${alerts})`
    + ` unless max_over_time((time() - timestamp(${alerts}))[1h:1m]) >= 240`;
}

/** Joins the periods of one state that touch or overlap; the pending ones come first. @param {Period[]} periods */
export function mergePeriods(periods) {
  /** @type {Period[]} */
  const merged = [];
  for (const period of periods.toSorted((a, b) => Number(a.isFiring) - Number(b.isFiring) || a.from - b.from)) {
    const last = merged.at(-1);
    if (last?.isFiring === period.isFiring && period.from <= last.to) last.to = Math.max(last.to, period.to);
    else merged.push({ ...period });
  }
  return merged;
}

/** The text as a link, if it is an absolute http or https URL. It may have spaces. @param {string | undefined} text */
export function webLink(text = '') {
  return /^https?:\/\/.+$/i.test(text.trim()) && URL.canParse(text) ? new URL(text).href : undefined;
}

/** The host of an Alertmanager. @param {{alertmanager: string}} delivery */
export function hostOf({ alertmanager }) {
  return webLink(alertmanager) ? new URL(alertmanager).host : alertmanager;
}

/**
 * Collects the changes of one moment and state, oldest first. The log may have dropped the changes of current alerts,
 * so these are added from their own times.
 * @param {Change[]} logged @param {Alert[]} alerts
 */
export function mergeChanges(logged, alerts) {
  /** @type {Map<string, {time: string, state: State, alerts: Map<string, Labels>}>} */
  const moments = new Map();
  const add = (/** @type {Change} */ { time, state, fingerprint, labels }) => {
    const moment = moments.get(time + state) ?? { time, state, alerts: new Map() };
    moments.set(time + state, moment);
    moment.alerts.set(fingerprint, labels);
  };
  logged.forEach(add);
  for (const { fingerprint, labels, state, activeAt, firedAt, resolvedAt } of alerts) {
    if (activeAt !== firedAt) add({ fingerprint, labels, time: activeAt, state: 'pending' });
    if (firedAt) add({ fingerprint, labels, time: firedAt, state: 'firing' });
    if (resolvedAt) add({ fingerprint, labels, time: resolvedAt, state });
  }
  return [...moments.values()].sort((a, b) => secondsOf(a.time) - secondsOf(b.time));
}

/** The runbook's address, if it can be a link. @param {Labels} annotations */
export function runbookOf({ runbook_url: url, runbook }) {
  return [url, runbook].find(webLink);
}

/**
 * The length of the address at the start of a text. Brackets within it pair up, and may hold a query with quotes.
 * The punctuation behind it is no part of it.
 * @param {string} text
 */
function linkLength(text) {
  const open = [];
  let length = 0;
  for (let at = 0; at < text.length; at += 1) {
    const ends = open.includes('{') ? /\n/ : open.length > 0 ? /\s/ : /[\s<>"|)\]}]/;
    if (ends.test(text[at])) break;
    if ('([{'.includes(text[at])) open.push(text[at]);
    if (')]}'.includes(text[at])) open.pop();
    if (open.length === 0 && !".,;:!?'*`".includes(text[at])) length = at + 1;
  }
  return length;
}

/** Splits a text at its http and https addresses, which get the odd places. @param {string} text */
export function splitAtLinks(text) {
  const parts = [];
  let end = 0;
  for (const { index } of text.matchAll(/\bhttps?:\/\//gi)) {
    if (index < end) continue;
    const link = text.slice(index, index + linkLength(text.slice(index)));
    parts.push(text.slice(end, index), link);
    end = index + link.length;
  }
  return [...parts, text.slice(end)];
}
