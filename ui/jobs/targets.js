/** The targets of a grid and their health, which stays current even while the graphs are not refreshed. */

import { h, useState } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { formatCount, formatNumber } from '../core/format.js';
import { formatMatcher, selector } from '../core/promql.js';
import { hrefWith, isPhone, now, param, params } from '../core/state.js';
import { loaded, Sign } from '../parts/content.js';
import { Button, Items, Popover, TextField } from '../parts/controls.js';
import { matchers } from '../parts/params.js';
import { MISSING_SECONDS } from './jobs.js';
import { labelMatchers } from './plans.js';

/**
 * @typedef {{name: string, state: keyof typeof STATES}} Target
 * @typedef {{names: string[], range: import('../core/time.js').Range, lookback?: number}} Props
 */

const MAX_MENU_TARGETS = 50;
/** The signs of the states of a target, in the order in which targets are listed. */
const STATES = /** @type {const} */ ({ down: 'critical', missing: 'warning', up: 'well', unknown: 'unknown' });

/** @param {string} metric */
function select(metric) {
  return selector(metric, labelMatchers(matchers()));
}

/**
 * The labels that tell the targets of a job apart, such as `pod`. OpenTelemetry has them in `target_info`.
 * @param {{start: number, end: number}} times @param {AbortSignal} signal
 */
export async function loadTargetLabels(times, signal) {
  /** @type {string[]} */
  const names =
    await call('labels', { 'match[]': ['up', 'target_info'].map(select), ...times, track: 'false' }, { signal });
  return [...new Set(['instance', ...names])].filter((name) => name !== '__name__' && name !== 'job');
}

/**
 * The states at the end of the range. One whose probe fails is down.
 * @param {Props} props @param {AbortSignal} signal
 */
async function loadTargets({ names, range, lookback }, signal) {
  const time = param('to', 'now') === 'now' ? now() : Math.min(range.to, now());
  const load = async (/** @type {string} */ series, /** @type {number | undefined} */ delta) => {
    const query = { query: `min by (instance) (${series})`, time, lookback_delta: delta, track: 'false' };
    /** @type {{result: import('./jobs.js').Row[]}} */
    const { result } = await call('query', query, { signal });
    return new Map(result.map(({ metric, value }) => [metric.instance, value[1]]));
  };
  const [present, expected] = await Promise.all([
    load(`${select('probe_success')} or ${select('up')}`, lookback),
    load(select('up'), MISSING_SECONDS + (lookback ?? 0)),
  ]);
  /** @type {(name: string) => Target['state']} */
  const stateOf = (name) => {
    if (present.has(name)) return present.get(name) === '0' ? 'down' : 'up';
    return expected.has(name) ? 'missing' : 'unknown';
  };
  const rank = (/** @type {Target} */ { state }) => Object.keys(STATES).indexOf(state);
  return [...new Set([...names, ...expected.keys()])].filter(Boolean)
    .map((name) => ({ name, state: stateOf(name) })).sort((a, b) => rank(a) - rank(b));
}

/** @param {string} name */
function matcherOf(name) {
  return formatMatcher({ name: 'instance', op: '=', value: name });
}

/** The link to the graphs of one target. @param {string} name */
export function targetLink(name) {
  return hrefWith({ match: [...new Set([...params('match'), matcherOf(name)])], offset: null });
}

/** @param {{targets: Target[], close: () => void}} props */
function TargetMenu({ targets, close }) {
  const [text, setText] = useState('');
  const found = targets.filter(({ name }) => name.toLowerCase().includes(text.trim().toLowerCase()));
  const items = found.slice(0, MAX_MENU_TARGETS)
    .map(({ name, state }) => ({ text: name, note: state, href: targetLink(name) }));
  return h('div', { class: 'stack' }, h(TextField, { label: 'Search targets', value: text, onInput: setText }),
    h(Items, { items, close }),
    found.length > items.length && h('p', { class: 'muted' }, `and ${formatNumber(found.length - items.length)} more`));
}

/** @param {Target} props */
function TargetButton({ name, state }) {
  const level = STATES[state];
  if (params('match').includes(matcherOf(name))) return h(Sign, { level }, state);
  const isTrouble = state === 'down' || state === 'missing';
  return h(Button, { href: targetLink(name) }, h(Sign, { level, label: state }, isTrouble && state), name);
}

/** @param {Props} props */
export function Targets(props) {
  const load = useLoad((signal) => loadTargets(props, signal), [props.range], { live: 'poll' });
  const shown = isPhone.value ? 4 : 8;
  return h('div', { class: 'bar grow', role: 'group', 'aria-label': 'Targets' },
    load.key && loaded(load, (targets) => [
      targets.slice(0, shown).map((target) => h(TargetButton, target)),
      targets.length > shown && h(Popover,
        { text: formatCount(targets.length, 'target'), content: (close) => h(TargetMenu, { targets, close }) }),
    ]));
}
