/**
 * The panel of an opened alert, or of all alerts of a rule: graph, state changes, notifications, rule and labels.
 *
 * *Invariants:* it stays open when its alerts change their state; the alerts of a failing rule are called unknown.
 * *Not here:* the list (alerts.js); what the built-in Alertmanager did with an alert (alertmanager/delivery.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { Groups, verdictLines, Verdicts } from '../alertmanager/delivery.js';
import { matchersOfLabels } from '../alertmanager/model.js';
import { call, maySee, session, useLoad } from '../core/api.js';
import { formatCount, formatExact, parseValue, summaryOf } from '../core/format.js';
import { formatLabels, matchersOf, sharedLabels, withoutLabels } from '../core/promql.js';
import { href, zone } from '../core/state.js';
import { formatMoment, secondsOf } from '../core/time.js';
import { Age, loaded, Notice, severityLevel, Sign, When } from '../parts/content.js';
import { CopyButton } from '../parts/controls.js';
import { hostOf, mergeChanges, runbookOf, sinceOf } from './model.js';
import {
  Calendar, ChangesButton, ExploreButton, LabelsAndAnnotations, Panel, RuleGraph, RuleText, RunbookButton,
  SilenceButton, Timeline, withLinks,
} from './panel.js';

/** @typedef {import('./model.js').Instances} Instances */
/** @typedef {import('./model.js').Rule} Rule */
/**
 * @typedef {{rule: string, fingerprint: string, state: string, filter: import('../core/state.js').Params}} Selection
 */
/** @typedef {import('../alertmanager/model.js').Story} Delivery */
/** @typedef {NonNullable<Awaited<ReturnType<typeof loadStory>>> & {delivery?: Delivery | null}} Story */

const ALL_STATES = ['firing', 'pending', 'inactive'];
const MAX_ALERTS = 20;
const MAX_EVENTS = 8;
/** The number of events that the node keeps for a rule group. */
const LOG_SIZE = 256;

/**
 * The selected alerts; those in any state if none is left in the selected one.
 * @param {Selection} selection @param {AbortSignal} signal
 */
async function loadInstances({ rule, fingerprint, state, filter }, signal) {
  /** @type {(states: string[]) => Promise<Instances>} */
  const load = (states) => call('alerting/instances',
    { ...(!fingerprint && filter), rule, fingerprint, state: states, limit: MAX_ALERTS }, { signal });
  const selected = fingerprint ? undefined : await load([state]);
  return selected?.total ? selected : load(ALL_STATES);
}

/** Null if the node knows neither the alert nor its rule. @param {Selection} selection @param {AbortSignal} signal */
async function loadStory(selection, signal) {
  const instances = await loadInstances(selection, signal);
  const first = instances.alerts.at(0);
  const id = first?.rule ?? selection.rule;
  if (!id) return null;
  /** @type {[{rules: Rule[]}, {groups: import('./model.js').RuleGroup[]}]} */
  const [{ rules }, { groups }] = await Promise.all([
    call('alerting/rules', { rule: id }, { signal }), call('alerting/groups', { rule: id }, { signal }),
  ]);
  if (rules.length === 0) return null;
  const { fingerprint, filter } = selection;
  /** @type {import('./model.js').Log} */
  const log = await call('alerting/log',
    { ...(!fingerprint && filter), fingerprint, rule: id, limit: LOG_SIZE }, { signal });
  const changes = mergeChanges(log.events.filter((event) => 'state' in event), instances.alerts);
  const attempts = describeAttempts(instances);
  return { ...instances, rule: rules[0], node: groups.at(0)?.node, changes, attempts, truncated: log.truncated };
}

/** @param {Story} story */
function Status({ rule, alerts }) {
  const first = alerts.at(0);
  if (rule.health === 'err') return h(Sign, { level: 'unknown' }, 'Unknown, because the rule fails');
  if (!first) return h('span', { class: 'muted' }, 'No alert is active');
  if (first.resolvedAt) {
    return h('span', { class: 'muted' }, 'Ended at ', h(When, { time: secondsOf(first.resolvedAt) }));
  }
  const time = Math.min(...alerts.filter(({ state }) => state === first.state).map(sinceOf));
  const words = [first.labels.severity, first.state].filter(Boolean).join(', ');
  return h(Sign, { level: first.state === 'pending' ? 'pending' : first.severity },
    h('span', null, `${words[0].toUpperCase()}${words.slice(1)} for `, h(Age, { time })));
}

/** @param {Story} story */
function Events({ changes, truncated, total }) {
  const shared = sharedLabels(changes.flatMap((change) => [...change.alerts.values()]));
  const rows = changes.map(({ time, state, alerts: changed }) => {
    const [labels] = changed.values();
    const which = changed.size > 1
      ? `${truncated && total > changed.size ? 'at least ' : ''}${formatCount(changed.size, 'alert')}`
      : Object.entries(withoutLabels(labels, shared)).map((pair) => pair.join('=')).join(', ');
    const word = { pending: 'Pending', firing: 'Firing', inactive: 'Ended' }[state];
    const tone = state === 'firing' ? severityLevel(labels.severity) : 'muted';
    return { time, tone, text: which ? `${word}: ${which}` : word };
  });
  if (rows.length === 0) return null;
  return h(Fragment, null, h('h3', null, 'What happened'),
    (truncated || rows.length > MAX_EVENTS) && h('p', { class: 'muted small' }, 'Earlier events are left out.'),
    h(Timeline, { rows: rows.slice(-MAX_EVENTS) }));
}

/** The last attempts to send some alerts; each failure names its alert. @param {Instances} instances */
function describeAttempts({ alerts, total, commonLabels }) {
  const all = alerts.flatMap(({ labels, deliveries = [] }) => deliveries.map((attempt) => ({ ...attempt, labels })));
  // The built-in Alertmanager tells of each alert that it took.
  const rows = all.filter(({ alertmanager, error }) => error || alertmanager !== 'built-in').map((attempt) => {
    const { time, error, alertmanager, labels } = attempt;
    const which = total > 1 ? formatLabels(withoutLabels(labels, commonLabels)) : 'it';
    const taken = all.filter((other) => other.alertmanager === alertmanager && !other.error).length;
    const text = error ? `Sending ${which} to ${hostOf(attempt)} failed: ${error}`
      : `Alertmanager ${hostOf(attempt)} took ${total > 1 ? formatCount(taken, 'alert') : 'it'}`;
    return { time, text, tone: error ? 'critical' : 'info' };
  }).sort((a, b) => secondsOf(a.time) - secondsOf(b.time));
  return rows.filter((row) => row === rows.findLast(({ text }) => text === row.text));
}

/** @param {Story} story */
function Notifications({ attempts: rows, alerts }) {
  if (rows.length > 0) return [h('h3', null, 'Notifications'), h(Timeline, { rows })];
  return alerts.at(0)?.firedAt && !session.value?.alertmanager && h('p', { class: 'small warning' },
    'No notification is recorded. ',
    maySee('tenant') && h('a', { href: href('notifications') }, 'See the Alertmanagers'));
}

/** The story as text for a ticket. @param {Story} story */
function toTicket({ rule, alerts, total, commonLabels, attempts, delivery }) {
  const moment = (/** @type {string} */ time) => formatMoment(secondsOf(time), zone.value);
  const describe = (/** @type {import('./model.js').Alert} */ { labels, state, value, activeAt, resolvedAt }) =>
    `- ${total > 1 ? formatLabels(withoutLabels(labels, commonLabels)) : 'value'} = ${formatExact(parseValue(value))}, `
    + (resolvedAt ? `ended ${moment(resolvedAt)}` : `${state}, active since ${moment(activeAt)}`);
  return [
    rule.name,
    rule.lastError && `The rule fails: ${rule.lastError}`,
    ...Object.entries(alerts.at(0)?.annotations ?? {}).map((pair) => pair.join(': ')),
    total > 0 && `Labels: ${formatLabels(commonLabels)}`,
    ...alerts.map(describe),
    total > alerts.length && `- and ${total - alerts.length} more`,
    ...attempts.map(({ time, text }) => `${moment(time)}: ${text}`),
    ...delivery && total === 1 ? verdictLines(delivery) : [],
    `Query: ${rule.query.trim()}`,
    location.href,
  ].filter(Boolean).join('\n');
}

/** @param {Story} story */
function Actions(story) {
  const { rule, alerts, commonLabels, delivery } = story;
  // A silence sees the labels after relabelling. Those in which the alerts differ are left out.
  const labels = delivery?.labels ? withoutLabels(delivery.labels, withoutLabels(alerts[0].labels, commonLabels))
    : { ...commonLabels, alertname: rule.name };
  return h('div', { class: 'bar actions' },
    h(SilenceButton, { match: matchersOfLabels(labels), fires: !!delivery?.alert && alerts.at(0)?.state === 'firing' }),
    h(ExploreButton, { rule, alerts }),
    alerts.length > 0 && h(ChangesButton,
      { labels: { ...commonLabels, alertname: rule.name }, starts: alerts.map(({ activeAt }) => activeAt) }),
    h(RunbookButton, { annotations: alerts.at(0)?.annotations ?? {} }),
    h(CopyButton, { kind: 'bare', label: 'Copy as text', text: () => toTicket(story) }));
}

/**
 * What the built-in Alertmanager did with an alert; null if it is off.
 * @param {import('./model.js').Alert} [alert] @returns {import('../core/api.js').Load<Delivery | null>}
 */
function useDelivery(alert) {
  const labels = session.value?.alertmanager && JSON.stringify(alert?.labels);
  const load = useLoad(async (signal) => (labels ? call('alertmanager/story', { labels }, { signal }) : null),
    [labels, alert?.state], { live: 'poll' });
  return { ...load, data: !labels ? null : load.loading ? undefined : load.data };
}

/** Whether the first alert was sent, and why not. @param {Story} story @param {Delivery} delivery */
function outcome({ alerts: [first], total, commonLabels }, delivery) {
  if (!first.firedAt) return h(Notice, { level: 'pending' }, 'Not sent, because it has not fired');
  return [
    total > 1 && h('p', { class: 'muted small' },
      `For ${formatLabels(withoutLabels(first.labels, commonLabels))}. Open the other alerts in the list.`),
    h(Verdicts, delivery),
  ];
}

/** @param {Selection & {scope: import('./model.js').Scope, onClose: () => void}} props */
export function StoryPanel({ scope, onClose, ...selection }) {
  const load = useLoad((signal) => loadStory(selection, signal), [selection], { live: 'alerts' });
  const delivery = useDelivery(load.data?.alerts.at(0));
  return h('div', { class: 'aside stack' }, loaded(load, (story) => {
    if (!story) {
      return h(Panel, { title: 'The alert is gone', status: null, onClose },
        h('p', null, 'It ended more than 15 minutes ago, or its rule was removed.'));
    }
    const { rule, alerts, total, commonLabels: labels } = story;
    const annotations = alerts.at(0)?.annotations ?? {};
    const summary = summaryOf(annotations);
    // A sentence that begins with an address also makes a button, so a `runbook` with spaces stays readable.
    const shown = [summary, annotations.runbook?.includes(' ') ? undefined : runbookOf(annotations)];
    const level = alerts.at(0)?.severity ?? severityLevel(rule.labels.severity);
    return h(Panel, { title: rule.name, status: h(Status, story), onClose },
      h('p', { class: 'muted linked' }, withLinks(summary)),
      h(Actions, { ...story, delivery: delivery.data }),
      loaded(delivery, (data) => data && outcome(story, data)),
      rule.lastError ? h(Notice, { level: 'critical' }, rule.lastError) : h(RuleGraph, { rule, alerts, labels, level }),
      total > alerts.length
        && h('p', { class: 'muted small' },
          `The graph has the first ${alerts.length} of ${formatCount(total, 'alert')}.`),
      h(Events, story),
      delivery.data && h(Groups, delivery.data),
      h(Notifications, story),
      h(RuleText, { rule, node: story.node }),
      h(LabelsAndAnnotations, {
        labels: withoutLabels(labels, { alertname: '' }),
        annotations: Object.fromEntries(Object.entries(annotations).filter(([, text]) => !shown.includes(text))),
      }),
      h('h3', null, 'Last year'),
      h(Calendar, { rule, level, ...selection.fingerprint ? { matchers: matchersOf(labels) } : scope }));
  }));
}
