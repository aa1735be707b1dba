/** What the built-in Alertmanager did with one alert. It answers “why was I not paged?”. */

import { Fragment, h } from '../vendor/libs.js';
import { Timeline } from '../alerting/panel.js';
import { maySee } from '../core/api.js';
import { formatCount } from '../core/format.js';
import { formatLabels } from '../core/promql.js';
import { href, zone } from '../core/state.js';
import { formatMoment, secondsOf } from '../core/time.js';
import { Notice } from '../parts/content.js';
import { integrationName, matchersOfLabels, verdictsOf } from './model.js';
import { MajorityNotice, MutedBy, timings, when } from './parts.js';

/** @typedef {import('./model.js').Story} Story */

const MAX_ATTEMPTS = 6;

/** @param {Story} story */
export function Verdicts(story) {
  return h('div', { class: 'stack verdicts' }, h(MajorityNotice, story),
    verdictsOf(story).map(([level, text, time]) => h(Notice, { level }, text, time && [' ', when(time)])),
    h(MutedBy, story));
}

/** The verdicts as lines for a ticket. @param {Story} story */
export function verdictLines(story) {
  return verdictsOf(story).map(([, text, time]) =>
    (time ? `${text} ${formatMoment(secondsOf(time), zone.value)}` : text));
}

/** The attempts of an alert's group, oldest first, and its next flush. @param {import('./model.js').Path} route */
function eventsOf({ integrations, group }) {
  const attempts = integrations.flatMap((log) => log.attempts.map(({ at, ok, answer }) => ({
    time: at, tone: ok ? 'well' : 'critical',
    text: `${integrationName(log)} ${ok ? 'took the group’s notification' : 'failed'}${answer && `: ${answer}`}`,
  }))).sort((a, b) => secondsOf(a.time) - secondsOf(b.time)).slice(-MAX_ATTEMPTS);
  return [...attempts, ...group ? [{ time: group.nextFlush, tone: 'muted', text: 'Next check for changes' }] : []];
}

/** The group of an alert on each of its routes, with the receivers' answers. @param {Story} story */
export function Groups({ routes, labels }) {
  const link = href('notifications', { labels: matchersOfLabels(labels ?? {}).join(', '), sent: true });
  return h(Fragment, null, routes.map((route) => [
    h('h3', null, 'Route to ', maySee('tenant') ? h('a', { href: link }, route.receiver) : route.receiver),
    h('p', { class: 'muted small' }, `Group ${formatLabels(route.groupLabels)}`,
      route.group && ` with ${formatCount(route.group.alerts, 'alert')}`, `: ${timings(route).join(', ')}.`),
    h(Timeline, { rows: eventsOf(route) }),
  ]));
}
