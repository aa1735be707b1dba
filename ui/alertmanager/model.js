/** Alerts, silences and routes as the built-in Alertmanager describes them, and what follows from them. Pure. */

import { escapeRegex, formatMatcher, labelName, matchersOf, parseMatchers } from '../core/promql.js';
import { parseDuration, parseTime, secondsOf } from '../core/time.js';

/**
 * @typedef {import('../core/promql.js').Labels} Labels
 * @typedef {import('../core/promql.js').Matcher} Matcher
 * @typedef {{fingerprint: string, labels: Labels, annotations: Labels, startsAt: string, endsAt: string,
 *   generatorURL?: string, receivers: {name: string}[], status: {state: 'active' | 'suppressed' | 'resolved',
 *   silencedBy: string[], inhibitedBy: string[]}, outcomes?: Outcomes, acknowledgedBy?: string[]}} Alert
 * @typedef {Record<string, {alerts: number, sent: number, failed: number, muted: number, discarded: number,
 *   error: string | null}>} Outcomes by receiver
 * @typedef {{route: string, receiver: string, labels: Labels, total: number, outcomes: Outcomes,
 *   alerts: Alert[]}} Group
 * @typedef {{total: number, counts: Record<string, number>, alerts: Alert[]}} Alerts
 * @typedef {{id: string, status: {state: 'active' | 'pending' | 'expired'}, startsAt: string, endsAt: string,
 *   matchers: {name: string, value: string, isRegex: boolean, isEqual: boolean}[], createdBy: string, comment: string,
 *   updatedAt: string, annotations?: Labels}} Silence
 * @typedef {{id: string, matchers: string[], receiver: string, continue: boolean, groupBy: string[], groupWait: number,
 *   groupInterval: number, repeatsEvery: number, muteTimeIntervals: string[], activeTimeIntervals: string[],
 *   mutedBy: string[]}} Route
 * @typedef {{at: string, ok: boolean, answer: string}} Attempt
 * @typedef {{name: string, index: number}} Integration
 * @typedef {Integration & {notified: {at: string, as: 'firing' | 'resolved' | null} | null,
 *   attempts: Attempt[]}} Log the newest attempt is first
 * @typedef {Route & {groupLabels: Labels, group: {alerts: number, nextFlush: string} | null, integrations: Log[]}} Path
 * @typedef {{silencedBy: Silence[], onceSilencedBy?: Silence[],
 *   inhibitedBy: Pick<Alert, 'fingerprint' | 'labels'>[]}} Mutes
 * @typedef {Mutes & {alert: Alert | null, labels: Labels | null, dropped: boolean, majority: boolean,
 *   routes: Path[]}} Story
 * @typedef {[level: import('../parts/content.js').Level, text: string, time?: string]} Verdict
 */

/** `slack`, or `slack 2` for a receiver's second. @param {Integration} integration */
export function integrationName({ name, index }) {
  return index > 0 ? `${name} ${index + 1}` : name;
}

/** Whether a silence ends with its alerts. @param {Pick<Silence, 'annotations'>} silence */
export function isAcknowledgement({ annotations }) {
  return annotations?.until?.toLowerCase() === 'resolved';
}

/** Matchers as the URL holds them. @param {Labels} labels */
export function matchersOfLabels(labels) {
  return matchersOf(labels).map(formatMatcher);
}

/** @param {Silence} silence */
export function matchersOfSilence({ matchers }) {
  return matchers.map(({ name, value, isRegex, isEqual }) =>
    formatMatcher({ name, value, op: isEqual ? (isRegex ? '=~' : '=') : (isRegex ? '!~' : '!=') }));
}

/** Reads lines of matchers, all or none: a dropped one would match more. @param {string} text */
export function readMatchers(text) {
  const lines = text.split('\n');
  const wrong = lines.find((line) => !parseMatchers(line));
  return wrong ? { matchers: [], error: `“${wrong}” is not a matcher. Write job="api".` }
    : { matchers: lines.flatMap((line) => parseMatchers(line) ?? []) };
}

/**
 * The matchers that the node will store for a caller with selectors, if it has one or a single label tells them apart.
 * @param {Matcher[]} matchers @param {string[]} [selectors]
 */
export function withOwnTeams(matchers, selectors = []) {
  const own = selectors.map((text) => parseMatchers(text) ?? []);
  if (own.length <= 1) return [...matchers, ...own.flat()];
  const name = own[0][0]?.name;
  if (!own.every((all) => all.length === 1 && all[0].name === name && all[0].op[0] === '=')) return matchers;
  const teams = own.map(([{ op, value }]) => (op === '=' ? escapeRegex(value) : value));
  return [...matchers, { name, op: '=~', value: teams.join('|') }];
}

/** The parameter `filter`. Alertmanager's classic syntax has fewer escapes than PromQL. @param {Matcher[]} matchers */
export function toFilter(matchers) {
  return matchers.map(({ name, op, value }) =>
    `${labelName(name)}${op}"${value.replace(/["\\]/g, '\\$&').replaceAll('\n', '\\n')}"`);
}

/**
 * The end of a silence: a moment, or a duration from `start`. A number without a unit is neither.
 * @param {string} text @param {number} start @param {number} now @param {string} zone
 */
export function parseEnd(text, start, now, zone) {
  if (/^[\d.]*$/.test(text)) return undefined;
  return parseDuration(text) ? parseTime(`now+${text}`, start, zone) : parseTime(text, now, zone);
}

/** @param {Story} story @param {Alert} alert @param {Path} route @param {Log} log @returns {Verdict[]} */
function verdictsOfIntegration({ silencedBy, inhibitedBy }, alert, { receiver, mutedBy, group }, log) {
  const { notified, attempts: [last] } = log;
  const to = `${receiver} (${integrationName(log)})`;
  const hasEnded = alert.status.state === 'resolved';
  const isCurrent = (/** @type {{at: string}} */ { at }) => secondsOf(at) >= secondsOf(alert.startsAt);
  const reason = (silencedBy.length > 0 && 'a silence') || (inhibitedBy.length > 0 && 'another alert')
    || (mutedBy.length > 0 && `the time interval ${mutedBy.join(', ')}`);
  /** @type {Verdict[]} */
  const verdicts = [];
  if (notified?.as === 'firing') {
    verdicts.push(isCurrent(notified) ? ['well', `Sent to ${to} at`, notified.at]
      : ['info', `It fired again before its end was sent, so ${to} last heard of it at`, notified.at]);
  }
  if (notified?.as === 'resolved' && hasEnded && isCurrent(notified)) {
    return [['well', `Its end was sent to ${to} at`, notified.at]];
  }
  if (reason) verdicts.push(['silenced', `Held back from ${to} by ${reason}`]);
  else if (last && !last.ok && isCurrent(last)) verdicts.push(['critical', `Sending to ${to} failed: ${last.answer}`]);
  if (verdicts.length > 0) return verdicts;
  if (!hasEnded) return [['pending', `Waits to be sent to ${to}${group ? ', due at' : ''}`, group?.nextFlush]];
  // The log names only the alerts of the last notification.
  return [notified && isCurrent(notified) ? ['unknown', `It has ended, and may have been sent to ${to} while it fired`]
    : ['info', `It has ended, and no notification of it to ${to} is on record`]];
}

/** Says for each receiver whether it heard of an alert, and why not. @param {Story} story @returns {Verdict[]} */
export function verdictsOf(story) {
  const { alert, dropped, routes } = story;
  if (dropped) return [['warning', 'Not sent: alert_relabel_configs drops it']];
  if (!alert) return [['unknown', 'The Alertmanager has not received it, or it ended over 30 minutes ago']];
  if (routes.length === 0) return [['critical', 'Not sent: the tenant has no Alertmanager configuration']];
  return routes.flatMap((route) => (route.integrations.length === 0
    ? [['warning', `Routed to ${route.receiver}, which notifies nobody`]]
    : route.integrations.flatMap((log) => verdictsOfIntegration(story, alert, route, log))));
}
