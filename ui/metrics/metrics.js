/**
 * The Metrics screen: a search of the tenant's metrics, with their series, cost and use.
 *
 * *Invariants:* the node filters, sorts and pages; a metric matches if its name or help has each word of the search;
 * the list does not wait for the costs.
 * *Not here:* an opened metric (details.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, maySee, search, tenants, useLoad } from '../core/api.js';
import { formatBytes, formatCount, formatNumber } from '../core/format.js';
import { escapeRegex, selector } from '../core/promql.js';
import { DEFAULT_FROM, hrefWith, param, params, setParams } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { Empty, Failure, loaded, RemoteWrite, RowLink, table, warningNotice, When } from '../parts/content.js';
import { classes, MatcherField, Menu } from '../parts/controls.js';
import { Footnote, formatCost } from '../parts/figures.js';
import { ANY_SERIES, choice, offset, PAGE_SIZE, Pages, seriesMatchers } from '../parts/params.js';
import { LookbackNotice, RangePicker, refreshes, RefreshMenu } from '../parts/range.js';
import { ago, MetricDetails, statsParams } from './details.js';

/** @typedef {import('./details.js').Metric} Metric */
/** @typedef {import('../core/promql.js').Matcher} Matcher */

const TYPES = ['', 'counter', 'gauge', 'histogram', 'summary'];
const SORTS = ['series', 'alpha', 'newest_sample', 'rules', 'last_queried'];
/** The columns that the node fills only for callers without selectors. */
const OF_TENANT = ['Cost of 7 days', 'Rules', 'Last queried'];
/** The most that the node's search lists. */
const MAX_CANDIDATES = 10_000;
/** Without a threshold, this algorithm matches substrings only. */
const SUBSTRINGS = { fuzz_alg: 'jarowinkler', case_sensitive: 'false' };

/** @param {string[]} names @returns {Matcher} */
function anyOf(names) {
  return { name: '__name__', op: '=~', value: names.map(escapeRegex).join('|') };
}

/**
 * The node accepts a metric that has any one of several terms. So it searches for the longest word, and the page
 * checks the others.
 * @param {string[]} words @param {import('../core/state.js').Params} filters @param {AbortSignal} signal
 */
async function withAllWords(words, filters, signal) {
  const [longest] = words.toSorted((a, b) => b.length - a.length);
  const query = { ...filters, 'search[]': longest, include_metadata: 'true', limit: MAX_CANDIDATES };
  const { results, trailer } = await search('metric_names', query, { signal });
  if (trailer.has_more) throw new Error(`Too many metrics have “${longest}”. Add a longer word, or a matcher.`);
  return results.filter(({ name, help = '' }) => words.every((word) => `${name} ${help}`.toLowerCase().includes(word)))
    .map(({ name }) => String(name));
}

/** @param {string} text @param {string} type @param {string} sort @param {AbortSignal} signal */
async function findMetrics(text, type, sort, signal) {
  const [stats, matchers] = [statsParams(), seriesMatchers()];
  const words = text.toLowerCase().split(/\s+/);
  const common = { ...SUBSTRINGS, start: stats.start, end: stats.end };
  const filters = { ...common, type, search_help: 'true', 'match[]': matchers.length > 0 && selector('', matchers) };
  const names = words.length > 1 && await withAllWords(words, filters, signal);
  const terms = names ? { 'match[]': selector('', [ANY_SERIES, anyOf(names), ...matchers]) } : { 'search[]': text };
  const order = { sort_by: sort, sort_dir: sort === 'alpha' ? 'asc' : 'dsc', offset: offset(), limit: PAGE_SIZE };
  // A list of names may be too long for a URL.
  const { results, trailer } =
    await search('metric_names', { ...stats, ...filters, ...terms, ...order }, { method: 'POST', signal });
  const fuzzy = { ...common, 'search[]': text, fuzz_threshold: 75, sort_by: 'score', limit: 5 };
  const nearest = trailer.total === 0 && text ? (await search('metric_names', fuzzy, { signal })).results : [];
  return {
    metrics: /** @type {Metric[]} */ (results),
    nearest: nearest.map(({ name }) => String(name)),
    from: stats.start,
    matchers,
    total: Number(trailer.total),
    queriedSince: secondsOf(trailer.queried_since),
    warnings: trailer.warnings,
    isFiltered: Boolean(text || type || matchers.length > 0),
  };
}

/** @param {{nearest: string[], isFiltered: boolean}} props */
function NoMetrics({ nearest, isFiltered }) {
  const widen = param('from') !== 'now-1y'
    && h('p', null, h('a', { href: hrefWith({ from: 'now-1y', to: null }) }, 'Search the last year'));
  if (isFiltered) {
    return h(Empty, { title: 'No metric matches in this range' },
      nearest.length > 0 && h('p', null, 'Nearest names: ', nearest.map((name, index) =>
        [index > 0 && ', ', h('a', { href: hrefWith({ search: name, type: null, match: null }) }, name)])),
      widen);
  }
  return h(Empty, { title: 'This tenant has no samples in this range' },
    h('p', null, 'To send samples, add this to the configuration of Prometheus:'),
    h(RemoteWrite, null),
    widen);
}

/**
 * The usage of the last seven days, by metric.
 * @param {string[]} names @param {Matcher[]} matchers @param {AbortSignal} signal
 * @returns {Promise<import('../storage/usage.js').Row[]>}
 */
async function loadCosts(names, matchers, signal) {
  if (names.length === 0 || tenants.value.length > 1 || !maySee('tenant')) return [];
  const query = { by: 'metric', selector: selector('', [anyOf(names), ...matchers]), limit: PAGE_SIZE };
  return (await call('status/usage', query, { signal })).rows;
}

/** @param {{rows: Metric[], matchers: Matcher[], sort: string, opened: string}} props */
function MetricTable({ rows, matchers, sort, opened }) {
  const names = rows.map(({ name }) => name).sort();
  const costs = useLoad((signal) => loadCosts(names, matchers, signal), [names, matchers]);
  const none = h('span', { class: 'muted' }, '–');
  const describe = (/** @type {Metric} */ { name, help }) => [
    h(RowLink, { href: hrefWith({ m: name }) }, name), help && h('p', { class: 'metric-help muted' }, help),
  ];
  const cost = (/** @type {Metric} */ { name }) => {
    const used = costs.data?.find((row) => row.name === name);
    const price = used && formatCost(used.bucketBytes);
    return used ? [formatBytes(used.bytes), price && h('p', { class: 'muted' }, `${price} a month`)] : none;
  };
  /** @type {import('../parts/content.js').Column<Metric>[]} */
  const columns = [
    { title: 'Metric', sort: 'alpha', cell: describe },
    { title: 'Type', wide: true, cell: ({ type, unit }) =>
      h('div', { class: 'unbroken' }, type ?? none, unit && h('p', { class: 'muted' }, unit)) },
    { title: 'Series', sort: 'series', numeric: true, cell: ({ series }) => formatNumber(series) },
    { title: 'Cost of 7 days', numeric: true, wide: true, cell: cost },
    { title: 'Newest sample', sort: 'newest_sample', numeric: true, wide: true,
      cell: (row) => ago(row.newest_sample) ?? none },
    { title: 'Rules', sort: 'rules', numeric: true, wide: true,
      cell: ({ rules }) => (rules > 0 ? formatNumber(rules) : none) },
    { title: 'Last queried', sort: 'last_queried', numeric: true, wide: true,
      cell: (row) => ago(row.last_queried) ?? none },
  ];
  return [costs.error && h(Failure, { error: costs.error, onRetry: costs.reload }, 'The costs are missing.'), table({
    label: 'Metrics', rows, columns: columns.filter(({ title }) => maySee('tenant') || !OF_TENANT.includes(title)),
    sort, onSort: (next) => setParams({ sort: next, offset: null }, { push: true }),
    rowKey: ({ name }) => name, isSelected: ({ name }) => name === opened,
  })];
}

/** @param {Awaited<ReturnType<typeof findMetrics>>} found @param {string} sort @param {string} opened */
function results({ metrics, matchers, total, queriedSince, nearest, isFiltered }, sort, opened) {
  if (total === 0) return h(NoMetrics, { nearest, isFiltered });
  return [
    h('p', { class: 'metric-count muted', role: 'status' }, formatCount(total, 'metric')),
    h(MetricTable, { rows: metrics, matchers, sort, opened }), h(Pages, { total }),
    maySee('tenant') && h(Footnote, null, 'Series are counted within the range; costs are estimates. ',
      'The queries of all nodes are known since ', h(When, { time: queriedSince }), '.'),
  ];
}

export function Screen() {
  const [text, type, sort, opened] = [param('search'), choice('type', TYPES), choice('sort', SORTS), param('m')];
  const load = useLoad((signal) => findMetrics(text.trim(), type, sort, signal),
    [text.trim(), type, sort, params('match'), param('from'), param('to'), offset(), refreshes.value],
    { delayMs: 150 });
  const typeName = (/** @type {string} */ name) => name || 'All types';
  const items = TYPES.map((name) =>
    ({ text: typeName(name), checked: name === type, run: () => setParams({ type: name, offset: null }) }));
  return h(Fragment, null,
    h('div', { class: 'bar' },
      h(MatcherField, {
        label: 'Search metrics', placeholder: 'name, help, or a matcher such as job=api',
        matchers: params('match'), search: text,
        onChange: ({ matchers, search }) => setParams({ match: matchers, search, offset: null }),
      }),
      h(Menu, { text: typeName(type), items }), h(RangePicker, { defaultFrom: DEFAULT_FROM }), h(RefreshMenu, null)),
    load.data && h(LookbackNotice, load.data), warningNotice(load.data?.warnings),
    h('div', { class: classes(opened && 'split') },
      h('div', { class: 'stack' }, loaded(load, (found) => h('div', { class: 'card' }, results(found, sort, opened)))),
      opened && h(MetricDetails, { name: opened, key: opened })));
}
