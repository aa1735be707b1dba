/**
 * The graphs of a job, of a target, or of whatever `match` selects. With `at`, those that changed then come first.
 *
 * *Invariants:* the URL holds the whole view; graphs are never shown under other matchers than their own; a refresh
 * does not reorder them.
 * *Not here:* their queries (plans.js), one graph (tile.js), the comparison (ranking.js), health (targets.js).
 */

import { Fragment, h, useEffect, useLayoutEffect, useRef } from '../vendor/libs.js';
import {
  call, effectiveTenant, LONG_SPACING_SECONDS, loadSpacing, loadTimeLimits, search, useLoad,
} from '../core/api.js';
import { formatNumber } from '../core/format.js';
import { formatMatcher, selector } from '../core/promql.js';
import {
  currentRange, DEFAULT_FROM, href, hrefWith, now, param, params, rangeParams, setParams, zone,
} from '../core/state.js';
import { parseTime, roundStep, toDuration } from '../core/time.js';
import { allowedRange } from '../graph/data.js';
import { Empty, loaded, Notice, warningNotice } from '../parts/content.js';
import { CopyButton, MatcherField } from '../parts/controls.js';
import { matchers, offset, Pages, seriesMatchers } from '../parts/params.js';
import { RangePicker, refreshes, RefreshMenu } from '../parts/range.js';
import { STEPS } from './lines.js';
import { plansOf, withBucketTypes } from './plans.js';
import { Ranking, SECONDS_AFTER } from './ranking.js';
import { loadTargetLabels, Targets } from './targets.js';
import { Tile } from './tile.js';

/** @typedef {Awaited<ReturnType<typeof loadContents>>} Contents */

/** The most that the node's search lists. */
const MAX_METRICS = 10_000;
const PAGE_GRAPHS = 120;
/** It holds three samples, unless their spacing is long. */
const RATE_SECONDS = 300;

/**
 * The lookback, unless it is the usual one, the shortest range of `rate`, and whether all series have just begun.
 * @param {import('../core/time.js').Range} range @param {AbortSignal} signal
 */
async function loadWindows(range, signal) {
  const [end, longest] = [Math.min(range.to, now()), (await loadTimeLimits(signal)).length];
  const load = (/** @type {import('../core/promql.js').Matcher[]} */ more) =>
    loadSpacing(selector('', [...seriesMatchers(), ...more]), end, longest, signal);
  // The results of rules have a spacing of their own.
  const scraped = await load([{ name: '__name__', op: '!~', value: 'ALERTS.*|.*:.*' }]);
  const { spacing, first } = scraped.first ? scraped : await load([]);
  if (spacing > LONG_SPACING_SECONDS) return { lookback: 2 * spacing, shortest: 3 * spacing };
  const before = { 'match[]': selector('', seriesMatchers()), start: range.from, end: end - RATE_SECONDS };
  const isNew = first > before.end
    && (before.end < before.start || !(await call('series', { ...before, limit: 1, track: 'false' }, { signal }))[0]);
  // A rate is too low until its range is full. Several jobs may differ in their spacing.
  const isOneJob = matchers().some(({ name, op }) => name === 'job' && op === '=');
  return { isNew, shortest: (isOneJob && first > range.from - RATE_SECONDS && 3 * spacing) || RATE_SECONDS };
}

/** @param {AbortSignal} signal */
async function loadContents(signal) {
  const [wanted, scope, all] = [currentRange(), matchers(), selector('', seriesMatchers())];
  const at = parseTime(param('at'), now(), zone.value);
  if (typeof wanted === 'string') throw new Error(wanted);
  if (param('at') && at === undefined) throw new Error(`“${param('at')}” is not a time. Remove “at” from the link.`);
  const range = await allowedRange(wanted, signal);
  const times = { start: range.from, end: range.to };
  const { lookback, shortest, isNew } = await loadWindows(range, signal);
  const [{ results, trailer }, targets, targetLabels] = await Promise.all([
    search('metric_names', { 'match[]': all, ...times, include_metadata: 'true', limit: MAX_METRICS }, { signal }),
    /** @type {Promise<string[]>} */
    (call('label/instance/values', { 'match[]': all, ...times, track: 'false' }, { signal })),
    loadTargetLabels(times, signal),
  ]);
  const metrics = await withBucketTypes(results, (more) => call('label/__name__/values',
    { 'match[]': selector('', [...scope, ...more]), ...times, track: 'false' }, { signal }));
  const plan = (/** @type {number} */ seconds) =>
    plansOf(metrics, scope, toDuration(seconds), targets.length, targetLabels);
  const window = Math.max(shortest, roundStep(range.to - range.from, STEPS));
  return {
    range, scope, targets, window, at, isNew, isCut: Boolean(trailer.has_more),
    outlines: at === undefined ? [] : plan(Math.max(RATE_SECONDS, shortest)),
    plans: plan(window), warnings: trailer.warnings, lookback,
  };
}

/** @param {Contents} contents */
function Heading({ scope, targets, range, lookback, window }) {
  const link = () =>
    new URL(hrefWith({ ...rangeParams(range), t: effectiveTenant.value, tz: zone.value }), location.href).href;
  const steps = scope.map((matcher, index) => {
    const text = (matcher.op === '=' && matcher.value) || formatMatcher(matcher);
    const wider = hrefWith({ match: scope.slice(0, index + 1).map(formatMatcher), offset: null });
    return [h('span', { class: 'muted' }, ' / '), index < scope.length - 1 ? h('a', { href: wider }, text) : text];
  });
  return h('div', { class: 'bar grid-heading' },
    h('h2', null, h('a', { href: href('jobs') }, 'Jobs'), steps),
    h(Targets, { names: targets, range, lookback }),
    h('span', { class: 'muted small' }, `Rates over ${toDuration(window)}`),
    h(CopyButton, { kind: 'link', text: link }, 'Copy link'));
}

/** Those that have all words of the search. @param {import('./plans.js').Plan[]} plans */
function searched(plans) {
  const words = param('search').toLowerCase().split(/\s+/);
  return plans.filter(({ title, help = '' }) => words.every((word) => `${title} ${help}`.toLowerCase().includes(word)));
}

function endsNow() {
  return param('to', 'now') === 'now';
}

function NoSamples() {
  const wanted = h('code', null, selector('', matchers()));
  return endsNow()
    ? h(Empty, { title: 'Waiting for the first sample' },
      h('p', null, 'The graphs appear by themselves when ', wanted, ' has one. For older ones, choose a longer range.'))
    : h(Empty, { title: 'No samples in this range' }, h('p', null, 'Choose another range for ', wanted, '.'));
}

/** @param {Contents & {findings?: import('./ranking.js').Findings}} props */
function Tiles({ plans, range, lookback, at, findings }) {
  if (plans.length === 0) return h(NoSamples, null);
  const score = (/** @type {import('./plans.js').Plan} */ { title }) => findings?.get(title)?.score ?? 0;
  const found = searched(plans).sort((a, b) => score(b) - score(a));
  if (found.length === 0) return h(Empty, { title: 'No metric matches' }, h('p', null, 'Remove a word.'));
  const bands = at === undefined ? [] : [{ from: at, to: at + SECONDS_AFTER }];
  return h(Fragment, null,
    h('div', { class: 'tiles' }, found.slice(offset(), offset() + PAGE_GRAPHS).map((plan) =>
      h(Tile, { key: plan.title, plan, range, lookback, bands, findings }))),
    h(Pages, { total: found.length, size: PAGE_GRAPHS }));
}

/**
 * Waits for a first sample, and then follows it, unless the link has a time.
 * @param {import('../core/api.js').Load<Contents>} load
 */
function useFirstSamples({ data: contents, key, reload }) {
  const isOpen = !['from', 'to', 'at'].some((name) => param(name));
  // The key changes after a failure too, so the wait outlasts a restart of the node.
  useEffect(() => {
    const timer = endsNow() && contents?.plans.length === 0 ? setTimeout(reload, 5000) : 0;
    return () => clearTimeout(timer);
  }, [key]);
  const hasChosen = useRef(false);
  useEffect(() => {
    if (!contents?.plans.length || hasChosen.current) return;
    hasChosen.current = true;
    if (isOpen && contents.isNew) setParams({ from: 'now-5m', refresh: '5s' });
  }, [contents]);
}

function Graphs() {
  const load = useLoad(loadContents, [param('from'), param('to'), refreshes.value]);
  useFirstSamples(load);
  useLayoutEffect(() => { scrollTo(0, 0); }, [offset()]);
  return loaded(load, (contents) => {
    const { range, at, isCut, outlines, warnings } = contents;
    return [
      h(Heading, contents),
      range.limit && h(Notice, { level: 'warning' }, `The graphs cover only ${range.limit}.`),
      isCut && h(Notice, { level: 'warning' }, `Only ${formatNumber(MAX_METRICS)} metrics are listed. Add a matcher.`),
      warningNotice(warnings),
      at === undefined ? h(Tiles, contents)
        : h(Ranking, { plans: searched(outlines), at, show: (findings) => h(Tiles, { ...contents, findings }) }),
    ];
  });
}

export function Grid() {
  return h(Fragment, null,
    h('div', { class: 'bar' },
      h(MatcherField, {
        label: 'Search graphs', placeholder: 'a word, or a matcher', matchers: params('match'), search: param('search'),
        onChange: ({ matchers: match, search }) => setParams({ match, search, offset: null }),
      }),
      h(RangePicker, { defaultFrom: DEFAULT_FROM }), h(RefreshMenu, null)),
    h(Graphs, { key: JSON.stringify([params('match'), param('at')]) }));
}
