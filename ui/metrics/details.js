/**
 * An opened metric: its graph, labels, ready queries and use.
 *
 * *Invariants:* all figures cover the screen's range and matchers; looking at a metric does not count as querying it.
 * *Not here:* the list (metrics.js), deleting (storage/deletes.js).
 */

import { Fragment, h, useState } from '../vendor/libs.js';
import { call, maySee, search, tenants, useLoad } from '../core/api.js';
import { formatCount, formatNumber } from '../core/format.js';
import { boundsUnit, unitOf } from '../core/meaning.js';
import { formatMatcher, selector } from '../core/promql.js';
import { currentRange, href, hrefWith, param, params } from '../core/state.js';
import { roundStep, secondsOf, toDuration } from '../core/time.js';
import { QueryGraph } from '../graph/graph.js';
import { mayDelete } from '../parts/actions.js';
import { Age, loaded, Query, When } from '../parts/content.js';
import { Button } from '../parts/controls.js';
import { Facts, Inspector, Meter, Section } from '../parts/figures.js';
import { matchers } from '../parts/params.js';
import { refreshes } from '../parts/range.js';
import { DropRules, loadUndroppable, readerFacts } from '../parts/advice.js';
import { suggest } from './suggest.js';

/**
 * @typedef {{name: string, type?: string, help?: string, unit?: string, series: number, newest_sample: string | null,
 *   last_queried: string | null, rules: number, rule_names: string[], readers: Record<string, string>}} Metric
 * @typedef {{total: number, rows: {name: string, series: number}[]}} LabelUsage
 * @typedef {import('../core/time.js').Range} Range
 */

const MAX_LABELS = 20;
const MAX_VALUES = 5;

/** The parameters for a search with statistics in the range of the URL. Call it within a load. */
export function statsParams() {
  const range = currentRange();
  if (typeof range === 'string') throw new Error(range);
  return { start: range.from, end: range.to, include_metadata: 'true', include_stats: 'true' };
}

/** `4 min ago`. @param {string | null} time RFC 3339 */
export function ago(time) {
  return time && h('span', null, h(Age, { time: secondsOf(time) }), ' ago');
}

/** The screen Storage and cost for the opened metric. @param {import('../core/state.js').Params} view */
function usageLink(view) {
  const metric = formatMatcher({ name: '__name__', op: '=', value: param('m') });
  return href('storage', { ...view, match: [...params('match'), metric] });
}

/** @param {{label: string, metric: Metric, narrowing: import('../core/promql.js').Matcher[], range: Range}} props */
function LabelValues({ label, metric, narrowing, range }) {
  const match = selector(metric.name, [...narrowing, { name: label, op: '!=', value: '' }]);
  const query = {
    by: 'label', label, selector: match, start: range.from, end: range.to, sort: 'series', limit: MAX_VALUES,
  };
  /** @type {import('../core/api.js').Load<LabelUsage>} */
  const { data, error } = useLoad((signal) => call('status/usage', query, { signal }), [query]);
  const narrowed = (/** @type {string} */ value) =>
    hrefWith({ match: [...new Set([...params('match'), formatMatcher({ name: label, op: '=', value })])] });
  const usage = usageLink({ by: 'label', label, sort: 'series' });
  return h('li', { class: 'label-values' },
    h('div', { class: 'bar' }, h('code', { class: 'token-label grow' }, label),
      data && h('a', { class: 'small', href: usage }, formatCount(data.total, 'value'))),
    error && h('p', { class: 'critical small' }, error.message),
    h('ul', null, data?.rows.map(({ name, series }) => h('li', null,
      h('a', { class: 'cut', href: narrowed(name), title: name }, name),
      h(Meter, { share: series / metric.series }),
      h('span', { class: 'num muted' }, formatNumber(series))))));
}

/** @param {string} name @param {AbortSignal} signal */
async function loadMetric(name, signal) {
  const [stats, narrowing] = [statsParams(), matchers()];
  const [match, range] = [selector(name, narrowing), { from: stats.start, to: stats.end }];
  const [found, labels] = await Promise.all([
    search('metric_names', { ...stats, 'match[]': match }, { signal }),
    search('label_names', { 'match[]': match, start: stats.start, end: stats.end, limit: 1000 }, { signal }),
  ]);
  return {
    metric: /** @type {Metric | undefined} */ (found.results[0]),
    queriedSince: secondsOf(found.trailer.queried_since),
    labels: labels.results.map((label) => String(label.name)).filter((label) => label !== '__name__'),
    match, narrowing, range,
  };
}

/** @param {{metric: Metric, suggestion: import('./suggest.js').Suggestion, range: Range}} props */
function Preview({ metric, suggestion: { title, query, view }, range }) {
  const asHeatmap = view === 'heatmap';
  const load = useLoad(async (signal) => {
    const tree = await call('parse_query', { query }, { signal, method: 'POST' });
    return (asHeatmap ? boundsUnit : unitOf)(tree, new Map([[metric.name, metric.unit ?? '']]));
  }, [query]);
  return h(Section, { title },
    loaded(load, (unit) => h(QueryGraph, { label: title, query, range, unit, asHeatmap, height: 150 })));
}

/** @param {{name: string}} props */
function DropAdvice({ name }) {
  return loaded(useLoad(loadUndroppable, []), (names) => names.includes(name) || name.startsWith('metrolith_')
    ? h('p', { class: 'muted' }, 'A rule, a scrape or a node writes this metric itself, without relabelling.')
    : h(DropRules, { metrics: [name] }));
}

/** Looks for the metric's source only once it is opened. @param {{name: string}} props */
function StopSending({ name }) {
  const [wasOpened, setOpened] = useState(false);
  return h('details', { onToggle: () => setOpened(true) },
    h('summary', null, 'Stop sending this metric'), wasOpened && h(DropAdvice, { name }));
}

/** @param {{metric: Metric, queriedSince: number}} props */
function Use({ metric, queriedSince }) {
  const { name, rules, last_queried: lastQueried } = metric;
  return h(Section, { title: 'Use' },
    h(Facts, { facts: [
      ...readerFacts(metric),
      ['Queried', ago(lastQueried) || ['not since ', h(When, { time: queriedSince })]],
    ] }),
    rules === 0 && !lastQueried && maySee('tenant') && tenants.value.length <= 1 && h(StopSending, { name }));
}

/** @param {Awaited<ReturnType<typeof loadMetric>>} found */
function describe({ metric, queriedSince, labels, match, narrowing, range }) {
  if (!metric) {
    return h('p', null, `The metric has no ${narrowing.length > 0 ? 'matching ' : ''}series in this range. `,
      param('from') !== 'now-1y' && h('a', { href: hrefWith({ from: 'now-1y', to: null }) }, 'Search the last year'));
  }
  const window = toDuration(Math.max(300, roundStep(range.to - range.from, 120)));
  const [preview, ...others] = suggest(metric, narrowing, window, labels);
  const explore = (/** @type {import('./suggest.js').Suggestion} */ { query, view }) =>
    href('explore', { q: query, view, from: param('from'), to: param('to') });
  return h(Fragment, null,
    metric.help && h('p', null, metric.help),
    h('p', { class: 'muted' },
      [metric.type, metric.unit, formatCount(metric.series, 'series', 'series')].filter(Boolean).join(' · '),
      metric.newest_sample && [' · newest sample ', ago(metric.newest_sample)]),
    h('div', { class: 'bar' },
      h(Button, { kind: 'primary', icon: 'explore', href: explore(preview) }, 'Explore'),
      maySee('tenant') && h(Button, { icon: 'storage', href: usageLink({}) }, 'Usage'),
      mayDelete() && h(Button, { href: href('storage', { view: 'retention', delete: match }) }, 'Delete…')),
    h(Preview, { metric, suggestion: preview, range }),
    labels.length > 0 && tenants.value.length === 1 && maySee('tenant') && h(Section, { title: 'Series by label' },
      h('ul', { class: 'stack' }, labels.slice(0, MAX_LABELS).map((label) =>
        h(LabelValues, { key: label, label, metric, narrowing, range }))),
      labels.length > MAX_LABELS
        && h('p', { class: 'muted small' }, `Further labels: ${labels.slice(MAX_LABELS).join(', ')}`)),
    h(Section, { title: 'More queries' }, others.map((other) => h('div', null,
      h('a', { href: explore(other) }, other.title), h('div', null, h(Query, { query: other.query }))))),
    maySee('tenant') && h(Use, { metric, queriedSince }));
}

/** @param {{name: string}} props */
export function MetricDetails({ name }) {
  const load = useLoad((signal) => loadMetric(name, signal),
    [name, params('match'), param('from'), param('to'), refreshes.value]);
  return h(Inspector, { title: name, param: 'm' }, loaded(load, describe));
}
