/**
 * One graph of a grid, with the labels that break it down and its link to Explore.
 *
 * *Invariants:* it asks the node only while it is in view; no query counts as a use of a metric; it says so if it
 * leaves out lines.
 * *Not here:* its queries (plans.js, lines.js), drawing (graph/).
 */

import { h, useEffect, useRef, useState } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { formatRough } from '../core/format.js';
import { sharedLabels } from '../core/promql.js';
import { href, param, params, setParams, toggled } from '../core/state.js';
import { COLOURS } from '../graph/data.js';
import { Graph, Swatch } from '../graph/graph.js';
import { Failure, loaded, When } from '../parts/content.js';
import { Button, Menu } from '../parts/controls.js';
import { matchers } from '../parts/params.js';
import { setRange, zoomOut } from '../parts/range.js';
import { CLEAR_CHANGE } from './change.js';
import { loadLines } from './lines.js';
import { targetLink } from './targets.js';

/**
 * @typedef {import('./plans.js').Plan} Plan
 * @typedef {import('../core/time.js').Range} Range
 * @typedef {import('../graph/graph.js').Band} Band
 * @typedef {import('./comparison.js').Finding} Finding
 * @typedef {Awaited<ReturnType<typeof loadLines>>} Lines
 */

const SHOWN_LABELS = 3;
/** Up to this number of series, labels with a single value are recognised, and not offered. */
const MAX_SERIES = 100;
/** A graph that only scrolls past is not queried. */
const DWELL_MS = 100;

/** `seen` is the value as it was when `element` was last in view. @template T @param {T} value */
function useWhileInView(value) {
  const element = useRef(/** @type {HTMLElement | null} */ (null));
  const seen = useRef(/** @type {T | undefined} */ (undefined));
  const [isInView, setInView] = useState(false);
  useEffect(() => {
    let timer = 0;
    const observer = new IntersectionObserver((entries) => {
      clearTimeout(timer);
      if (entries.at(-1)?.isIntersecting) timer = window.setTimeout(setInView, DWELL_MS, true);
      else setInView(false);
    });
    if (element.current) observer.observe(element.current);
    return () => {
      clearTimeout(timer);
      observer.disconnect();
    };
  }, []);
  if (isInView) seen.current = value;
  return { element, seen: seen.current };
}

/** The labels that can break a graph down. @param {{plan: Plan, range: Range}} wanted @param {AbortSignal} signal */
async function loadLabels({ plan, range }, signal) {
  const query = { 'match[]': plan.series, start: range.from, end: range.to, track: 'false' };
  const useless = ['__name__', 'le', 'quantile', ...matchers().filter(({ op }) => op === '=').map(({ name }) => name)];
  /** @type {import('../core/promql.js').Labels[]} */
  const series = await call('series', { ...query, limit: MAX_SERIES }, { signal });
  const shared = sharedLabels(series);
  /** @type {string[]} */
  const names = series.length < MAX_SERIES
    ? [...new Set(series.flatMap(Object.keys))].filter((name) => !Object.hasOwn(shared, name))
    : await call('labels', query, { signal });
  const isShared = (/** @type {string} */ name) => Number(Object.hasOwn(shared, name));
  return names.filter((name) => !useless.includes(name)).sort((a, b) => isShared(a) - isShared(b));
}

/** The URL has `by=title/label` for each choice. @param {{title: string, labels: string[], by: string}} props */
function Breakdown({ title, labels, by }) {
  const choose = (/** @type {string} */ label) => () => {
    const others = params('by').filter((choice) => !choice.startsWith(`${title}/`));
    setParams({ by: [...others, `${title}/${label === by ? '' : label}`] }, { push: true });
  };
  const shown = [...new Set([...labels.slice(0, SHOWN_LABELS), by])].filter(Boolean);
  const items = labels.filter((label) => !shown.includes(label)).map((text) => ({ text, run: choose(text) }));
  return shown.length > 0 && h('div', { class: 'bar breakdown', role: 'group', 'aria-label': 'Break down by' },
    h('span', { class: 'muted' }, 'by'),
    shown.map((label) => h(Button, { key: label, pressed: label === by, onClick: choose(label) }, label)),
    items.length > 0 && h(Menu, { icon: 'more', label: 'More labels', items }));
}

/** ` for code=500`, or nothing. @param {import('../core/promql.js').Labels} labels */
function forLabels(labels) {
  const which = Object.entries(labels).map((pair) => pair.join('=')).join(', ');
  return which && ` for ${which}`;
}

/** @param {number | undefined} value @param {Plan} plan */
function formatSample(value, { unit, blank }) {
  return (Number.isNaN(value) && blank) || formatRough(value, unit);
}

/** `Rose from 0.2 to 14 on average for code=500`. @param {Finding} finding */
function describe({ before, after, labels, unit }) {
  const [from, to] = [before, after].map((value) => formatRough(value, unit));
  const what = before === undefined ? 'Began' : after === undefined ? 'Ended'
    : `${after > before ? 'Rose' : 'Fell'} from ${from} to ${to} on average`;
  return what + forLabels(labels);
}

/** `web-2 has 14 for code=500 since 12:40. The median is 0.` @param {Lines} props */
function Outliers({ outliers, hasMoreOutliers, plan }) {
  return outliers.length > 0 && h('ul', { class: 'tile-outliers small' },
    outliers.map(({ target, labels, value, median, isOver, time }) => h('li', null,
      h('a', { href: targetLink(target) }, target), isOver ? ' had ' : ' has ',
      h('b', null, formatSample(value, plan)), forLabels(labels),
      time && [isOver ? ' at ' : ' since ', h(When, { time })],
      `. The median ${isOver ? 'was' : 'is'} ${formatSample(median, plan)}.`)),
    hasMoreOutliers && h('li', null, 'More targets differ.'));
}

/** The lines with their newest values. @param {Lines} props */
function Legend({ lines, plan }) {
  const unnamed = lines.length > 1 ? 'without the label' : lines[0].present.at(-1) ? 'last' : '';
  return h('ul', { class: 'tile-legend small' }, lines.map((line) => h('li', null, h(Swatch, { line }),
    h('span', { class: 'muted', title: line.key }, Object.keys(line.labels).length > 0 ? line.name : unnamed),
    line.present.at(-1) ? h('b', null, formatSample(line.last, plan)) : 'ended')));
}

/** @param {{plan: Plan, range: Range, lookback?: number, bands?: Band[], findings?: Map<string, Finding>}} props */
export function Tile({ plan, range, lookback, bands, findings }) {
  const { title, help } = plan;
  const finding = findings?.get(title);
  const change = finding && finding.score >= CLEAR_CHANGE ? finding : undefined;
  const label = params('by').find((choice) => choice.startsWith(`${title}/`))?.slice(title.length + 1)
    ?? Object.keys(change?.labels ?? {}).find((name) => name !== 'quantile') ?? plan.by ?? '';
  const by = label ? [label] : [];
  const isRaw = params('raw').includes(title);
  const toggleRaw = () => setParams({ raw: toggled(params('raw'), title) }, { push: true });
  const { element, seen } = useWhileInView({ plan, by, range, lookback, isRaw });
  const load = useLoad(async (signal) => seen && loadLines(seen, signal), [seen]);
  const labels = useLoad(async (signal) => seen && loadLabels(seen, signal), [seen?.plan.series, seen?.range]);
  const { caption, query } = load.data ?? { ...plan, query: plan.query(by), ...!label && plan.each };
  const explore = href('explore', { q: query, from: param('from'), to: param('to') });
  return h('article', { class: 'card tile', ref: element, 'aria-label': title },
    h('header', null,
      h('div', { class: 'grow' }, h('h3', null, title),
        h('p', { class: 'muted small cut', title: help }, caption, help && ` · ${help}`)),
      load.data?.isMoment && h(Button, { kind: 'bare', pressed: isRaw, onClick: toggleRaw }, 'Value'),
      h(Button, { kind: 'bare', icon: 'explore', label: `Open ${title} in Explore`, href: explore })),
    change && h('p', { class: 'tile-change small' }, describe(change)),
    findings && !finding && h('p', { class: 'warning small' }, 'Not compared'),
    seen && loaded(load, (data) => data && [
      h(Outliers, data),
      h(Graph, {
        label: `Graph of ${title}`, range: data.range, grid: data.grid, lines: data.lines, unit: data.plan.unit, bands,
        height: 144, hourlyUntil: data.hourlyUntil, onZoom: setRange, onZoomOut: () => zoomOut(range),
      }),
      data.lines.length > 0 ? h(Legend, data)
        : h('p', { class: 'muted small' }, 'No value in this range.'),
      data.truncated
        && h('p', { class: 'muted small' }, `The ${COLOURS} lines that differ most. Explore has the others.`),
      data.warnings.map((warning) => h('p', { class: 'warning small' }, warning)),
    ]),
    labels.error && !load.error && h(Failure, { error: labels.error, onRetry: labels.reload }),
    h(Breakdown, { title, labels: labels.data ?? [], by: label }));
}
