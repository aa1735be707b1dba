/** The parts above the lists of Alerts and Rules: counts that filter, and the notice of stale rules. */

import { h } from '../vendor/libs.js';
import { callAllPages, maySee, useLoad } from '../core/api.js';
import { formatNumber } from '../core/format.js';
import { href } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { Notice, Sign, When } from '../parts/content.js';
import { classes } from '../parts/controls.js';
import { isOverdue } from './model.js';

/** @typedef {import('../parts/content.js').Level} Level */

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
    maySee('cluster') && h('a', { href: href('cluster') }, 'Check the cluster'));
}
