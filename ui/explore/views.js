/**
 * The results of Explore: the statistics, the table, the explanation and the empty screen.
 *
 * *Invariants:* a table shows one page, while its files hold the whole result; both have every digit.
 * *Not here:* graphs (panels.js).
 */

import { Fragment, h, useMemo, useState } from '../vendor/libs.js';
import { call, effectiveTenant, loadTimeLimits, maySee, request, search, tenants, useLoad } from '../core/api.js';
import {
  descending, formatBytes, formatCount, formatDuration, formatExact, formatNumber, formatValue, parseValue,
} from '../core/format.js';
import { labelValue, selector, sharedLabels, withoutLabels } from '../core/promql.js';
import { href, hrefWith, isPhone, param, rangeParams, zone } from '../core/state.js';
import { formatMoment, toRfc3339 } from '../core/time.js';
import {
  CsvButton, Empty, LabelChips, loaded, Pager, Query, RemoteWrite, Sign, table, When,
} from '../parts/content.js';
import { Button, CopyButton, download, Icon } from '../parts/controls.js';
import { lookbackNote } from '../parts/range.js';
import { Panels, SplitMenu } from './panels.js';

/** @typedef {import('./panels.js').Lettered} Lettered */
/** @typedef {import('./run.js').Sample} Sample */
/** @typedef {import('../graph/matrix.js').Histogram} Histogram */
/** @template Row @typedef {import('../parts/content.js').Column<Row>} Column */

/**
 * @typedef {object} Step an expression in the answer to `explain=true`
 * @property {number} depth
 * @property {string} text
 * @property {string} meaning
 * @property {number | null} seriesIn
 * @property {number | null} seriesOut
 * @property {number | null} samplesRead
 * @property {number | null} seconds
 * @property {number | null} read
 * @property {boolean} reused
 * @property {boolean} partial
 */
/** @typedef {{reads: number, series: number, bucketBytes: number, cacheHits: number}} ReadTotals */
/**
 * @typedef {{seconds: number, totals: Record<string, ReadTotals>, sources: ({kind: string, name: string} &
 *   ReadTotals)[], sourcesOmitted: number}} Read
 */

const PAGE_ROWS = 100;
const MAX_LABEL_COLUMNS = 6;
const MAX_POINTS_IN_CELL = 10;

const OWN_QUERIES = [
  ['Memory of each node', 'process_resident_memory_bytes{job="metrolith"}'],
  ['CPU cores in use', 'rate(process_cpu_seconds_total{job="metrolith"}[5m])'],
  ['Queries per second', 'sum(rate(metrolith_query_seconds_count[5m]))'],
  ['Slow queries', 'histogram_quantile(0.99, sum by (le) (rate(metrolith_query_seconds_bucket[5m])))'],
  ['Slow disk writes', 'histogram_quantile(0.99, sum by (le) (rate(metrolith_raft_log_fsync_seconds_bucket[5m])))'],
];

/** @param {Sample} sample @returns {[number, string | Histogram][]} */
function pointsOf({ value, histogram, values = [], histograms = [] }) {
  return [...(value ? [value] : values), ...(histogram ? [histogram] : histograms)].sort((a, b) => a[0] - b[0]);
}

/** @param {{value: string | Histogram, result: Lettered}} props */
function Value({ value, result: { unit, boundsUnit } }) {
  if (typeof value === 'string') {
    const isText = Number.isNaN(parseValue(value)) || value === '';
    if (isText) return h('b', null, value);
    const number = parseValue(value);
    const [exact, short] = [formatExact(number), formatValue(number, unit)];
    // Only a unit or a prefix tells something that the digits do not.
    return h('span', null, /\s/.test(short) && h('span', { class: 'muted' }, `${short}\u2003`), h('b', null, exact));
  }
  const [count, sum] = [value.count, value.sum].map((text) => formatExact(parseValue(text)));
  return h('details', null, h('summary', null, `count ${count}, sum ${sum}`),
    value.buckets?.map(([, low, high, inside]) => h('div', null,
      `${formatValue(parseValue(low), boundsUnit)} to ${formatValue(parseValue(high), boundsUnit)}: `,
      h('b', null, formatExact(parseValue(inside))))));
}

/** @param {{sample: Sample, result: Lettered}} props */
function Values({ sample, result }) {
  const points = pointsOf(sample);
  if (sample.value || sample.histogram) return h(Value, { value: points[0][1], result });
  const earlier = points.length - MAX_POINTS_IN_CELL;
  return [
    earlier > 0 && h('div', { class: 'muted' }, `${formatNumber(earlier)} earlier in the CSV`),
    points.slice(-MAX_POINTS_IN_CELL).map(([time, value]) =>
      h('div', { class: 'point' }, h(Value, { value, result }), h(When, { time, seconds: true }))),
  ];
}

/** @param {Sample[]} samples */
function labelNames(samples) {
  return [...new Set(samples.flatMap(({ metric }) => Object.keys(metric)))].sort();
}

/** @param {Sample[]} samples */
function csvRows(samples) {
  const names = labelNames(samples);
  const cell = (/** @type {string | Histogram} */ value) => {
    if (typeof value !== 'string') return JSON.stringify(value);
    return Number.isNaN(parseValue(value)) ? value : parseValue(value);
  };
  return [[...names, 'time', 'value'], ...samples.flatMap((sample) => pointsOf(sample).map(([time, value]) =>
    [...names.map((name) => labelValue(sample.metric, name)), toRfc3339(time), cell(value)]))];
}

/** @param {{result: Lettered}} props */
function ResultTable({ result }) {
  const { letter, title, samples = [], job } = result;
  const [sort, setSort] = useState('');
  const [wanted, setOffset] = useState(0);
  if (samples.length === 0) return null;
  const offset = wanted < samples.length ? wanted : 0;
  const shared = sharedLabels(samples.map(({ metric }) => metric));
  const names = labelNames(samples).filter((name) => !Object.hasOwn(shared, name));
  const inColumns = names.length <= MAX_LABEL_COLUMNS && !isPhone.value;
  /** @type {Column<Sample>[]} */
  const labelColumns = inColumns
    ? names.map((name) => ({ title: name, sort: `label ${name}`, cell: ({ metric }) => labelValue(metric, name) }))
    : [{ title: 'labels', cell: ({ metric }) => h(LabelChips, { labels: withoutLabels(metric, shared) }) }];
  const last = (/** @type {Sample} */ { value, values }) => parseValue((value ?? values?.at(-1))?.[1] ?? 'NaN');
  const label = (/** @type {Sample} */ { metric }) => labelValue(metric, sort.replace('label ', ''));
  const collator = new Intl.Collator('en', { numeric: true });
  const rows = samples.toSorted((a, b) =>
    (sort === 'value' ? descending(last(a), last(b)) : collator.compare(label(a), label(b))));
  const saveJson = () => download(`query-${letter}.json`, JSON.stringify(samples));
  return h('section', { class: 'card', 'aria-label': `Result of ${letter}` },
    h('header', { class: 'bar' }, h('h2', null, `${letter}\u2002${title}`),
      h('span', { class: 'muted grow cut' }, `at ${formatMoment(job.range.to, zone.value)}`),
      h(SplitMenu, { result }), h(CsvButton, { name: `query-${letter}`, rows: () => csvRows(samples) }),
      h(Button, { kind: 'bare', icon: 'download', onClick: saveJson }, 'JSON')),
    Object.keys(shared).length > 0 && h('p', { class: 'shared' }, h(LabelChips, { labels: shared })),
    table({
      label: `Series of ${letter}`, rows: rows.slice(offset, offset + PAGE_ROWS), sort, onSort: setSort,
      columns: [
        ...labelColumns,
        { title: 'value', sort: 'value', numeric: true, cell: (sample) => h(Values, { sample, result }) },
      ],
    }),
    h(Pager, { offset, size: PAGE_ROWS, total: samples.length, onChange: setOffset, label: `page of ${letter}` }));
}

/** Where a selector's samples came from. @param {{read: Read}} props */
function Sources({ read: { seconds, totals, sources, sourcesOmitted } }) {
  const cost = (/** @type {ReadTotals} */ { bucketBytes, cacheHits }, count = '') => [
    count,
    bucketBytes > 0 && `${formatBytes(bucketBytes)} from the bucket`,
    cacheHits > 0 && formatCount(cacheHits, 'cache hit'),
  ].filter(Boolean).join(', ');
  // A series may lie in several blocks, so the series of a kind have no sum.
  const kinds = Object.entries(totals)
    .map(([kind, total]) => cost(total, formatCount(total.reads, `${kind.replace('_', ' ')} read`)));
  return h('details', { class: 'small muted' },
    h('summary', null, [`Fetched in ${formatDuration(seconds)}`, ...kinds].join(' · ')),
    sources.map((source) => h('div', null, `${source.kind.replace('_', ' ')} ${source.name}: `,
      cost(source, formatCount(source.series, 'series', 'series')))),
    sourcesOmitted > 0 && h('div', null, `and ${formatNumber(sourcesOmitted)} more`));
}

/** The meaning and the cost of each expression, as a tree. @param {{result: Lettered}} props */
function Explanation({ result: { letter, title, matrix } }) {
  /** @type {{nodes: Step[], reads: Read[], notes: string[]} | undefined} */
  const explain = matrix?.explain;
  const [offset, setOffset] = useState(0);
  if (!explain) return h('p', { class: 'muted' }, `The node that ran ${letter} does not explain queries. Upgrade it.`);
  const expression = (/** @type {Step} */ { depth, text, meaning, read, reused, partial }) =>
    h('div',
      { class: depth > 0 ? 'operand' : '', style: { marginLeft: `min(${Math.max(0, depth - 1) * 16}px, 20vw)` } },
      h(Query, { query: text }),
      h('p', { class: 'muted small' }, meaning, reused && '. Reuses an earlier result.',
        partial && '. Other nodes did a part.'),
      read !== null && h(Sources, { read: explain.reads[read] }));
  // Equal selectors share their reads, which count for the first.
  const steps = explain.nodes.map((step, _, all) =>
    (step.read !== null && step === all.find(({ read }) => read === step.read)
      ? { ...step, seconds: (step.seconds ?? 0) + explain.reads[step.read].seconds } : step));
  const total = steps.reduce((sum, { seconds }) => sum + (seconds ?? 0), 0);
  const time = (/** @type {Step} */ { seconds }) => seconds === null ? '–'
    : [formatDuration(seconds), h('div', { class: 'share', style: { width: `${(100 * seconds) / total || 0}%` } })];
  /** @type {Column<Step>[]} */
  const columns = [
    { title: 'expression', cell: expression },
    { title: 'series in', numeric: true, wide: true, cell: ({ seriesIn }) => formatValue(seriesIn) },
    { title: 'series out', numeric: true, cell: ({ seriesOut }) => formatValue(seriesOut) },
    { title: 'samples read', numeric: true, wide: true, cell: ({ samplesRead }) => formatValue(samplesRead) },
    { title: 'own time', numeric: true, cell: time },
  ];
  return h('section', { class: 'card', 'aria-label': `Explanation of ${letter}` },
    h('header', null, h('h2', null, `${letter}\u2002${title}`)),
    table({ label: `Expressions of ${letter}`, columns, rows: steps.slice(offset, offset + PAGE_ROWS) }),
    h(Pager, { offset, size: PAGE_ROWS, total: explain.nodes.length, onChange: setOffset, label: `page of ${letter}` }),
    explain.notes.map((note) => h('p', { class: 'shared muted small' }, note)));
}

/** @param {{results: Lettered[], failures: number, running: boolean}} props */
function Completeness({ results, failures, running }) {
  // If the limits cannot be loaded, the answers' own word stands.
  const { lookback = Infinity } = useLoad(loadTimeLimits, []).data ?? {};
  if (running) return h(Sign, { level: 'pending' }, 'Running');
  if (failures > 0) return h(Sign, { level: 'critical' }, `${formatCount(failures, 'query', 'queries')} failed`);
  if (results.some(({ job, warnings }) => job.partial && warnings.length > 0)) {
    return h(Sign, { level: 'warning' }, 'Partial');
  }
  const hidden = results.map((result) => lookbackNote(result.reach, lookback)).find(Boolean);
  if (hidden) return h(Sign, { level: 'warning' }, hidden);
  if (results.some(({ truncated }) => truncated)) return h(Sign, { level: 'warning' }, 'Cut');
  if (results.some(({ warnings }) => warnings.join().includes('hourly resolution'))) {
    return h(Sign, { level: 'info' }, 'Complete, with hourly resolution');
  }
  return h('span', { class: 'sign well' }, h(Icon, { name: 'check' }), 'Complete');
}

/**
 * Whether the results are complete, and what they cost. `queries` has each row's query as it ran.
 * @param {{results: Lettered[], queries: string[], failures: number, running: boolean}} props
 */
function Facts(props) {
  const { results, queries } = props;
  const limits = useLoad(async (signal) =>
    tenants.value.length === 1 && maySee('tenant') && (await request('user_limits', {}, { signal })).json(), []);
  const budget = limits.data?.max_fetched_chunk_bytes_per_query;
  const sum = (/** @type {(result: Lettered) => number | undefined} */ figure) =>
    results.reduce((total, result) => total + (figure(result) ?? 0), 0);
  const bold = (/** @type {string} */ text) => h('b', null, text);
  const counted = (/** @type {number} */ count, /** @type {string} */ noun) =>
    [bold(formatNumber(count)), ` ${noun}${count === 1 ? '' : 's'}`];
  const peak = Math.max(0, ...results.map(({ stats }) => stats?.storage.peakBytes ?? 0));
  const cached = sum(({ stats }) => stats?.storage.cachedSteps);
  const link = () => new URL(hrefWith({
    ...rangeParams(results[0].job.range), q: queries, t: effectiveTenant.value, tz: zone.value,
  }), location.href).href;
  return h('div', { class: 'facts' }, h('span', { role: 'status' }, h(Completeness, props)), results.length > 0 && [
    h('span', null, bold(formatNumber(sum((one) => one.seriesCount))), ' series, ',
      counted(sum((one) => one.points), 'point')),
    h('span', null, counted(sum(({ stats }) => stats?.storage.samplesRead), 'sample'), ' read in ',
      bold(formatDuration(sum(({ stats }) => stats?.timings.execTotalTime)))),
    h('span', { class: 'wide' }, 'peak ', bold(formatBytes(peak)), budget > 0 && ` of ${formatBytes(budget)}`),
    cached > 0 && h('span', { class: 'wide' },
      `${formatNumber(cached)} of ${formatCount(sum(({ matrix }) => matrix?.grid.steps), 'step')} from the cache`),
    h(CopyButton, { kind: 'link', text: link }, 'Copy link'),
    param('partial') && h('a', { href: hrefWith({ partial: null }) }, 'Require complete results'),
  ]);
}

/**
 * The results of the rows, in the chosen view.
 * @param {{states: (import('./row.js').RowState | undefined)[], queries: string[], letters: string[],
 *   job: import('./run.js').Job}} props
 */
export function Results({ states, queries, letters, job }) {
  // The graphs are drawn again only if a result changes, not when a row starts to run.
  const results = useMemo(
    () => states.flatMap((state, index) => (state?.result ? [{ ...state.result, letter: letters[index] }] : [])),
    letters.map((_, index) => states[index]?.result));
  const failures = states.filter((state) => state?.failed).length;
  const running = states.some((state) => state?.loading);
  // A row keeps its last result while the next query runs.
  const shown = queries.map((query, index) => states[index]?.result?.query ?? query);
  const List = job.kind === 'table' ? ResultTable : Explanation;
  return h(Fragment, null,
    (results.length > 0 || failures > 0 || running) && h(Facts, { results, queries: shown, failures, running }),
    running && results.length === 0 && h('div', { class: 'skeleton' }),
    job.kind === 'table' || job.kind === 'explain'
      ? results.filter((result) => result.job.kind === job.kind)
        .map((result) => h(List, { key: result.letter, result }))
      : h(Panels, { results, job }));
}

/** @param {AbortSignal} signal */
async function loadSuggestions(signal) {
  /** @type {[{seriesCountByMetricName: {name: string, value: number}[]}, {results: unknown[]}]} */
  const [status, own] = await Promise.all([
    call('status/tsdb', { limit: 10 }, { signal }),
    search('metric_names', { 'match[]': 'metrolith_build_info', limit: 1 }, { signal }),
  ]);
  return { metrics: status.seriesCountByMetricName, hasOwnMetrics: own.results.length > 0 };
}

/** The screen before the first query. Its counts are those of the whole tenant. */
export function Suggestions() {
  return maySee('tenant') ? h(TenantSuggestions, null)
    : h('p', { class: 'muted' }, 'Type a query, or open a graph of ', h('a', { href: href('jobs') }, 'Jobs'), '.');
}

function TenantSuggestions() {
  const open = (/** @type {string} */ query, /** @type {import('preact').ComponentChildren} */ text) =>
    h('a', { href: hrefWith({ q: [query] }), 'data-row': true }, text);
  return loaded(useLoad(loadSuggestions, []), ({ metrics, hasOwnMetrics }) => metrics.length === 0
    ? h('div', { class: 'card' }, h(Empty, { title: 'This tenant has no recent samples' },
      h('p', null, 'Add this to the configuration of Prometheus:'),
      h(RemoteWrite, null)))
    : h('div', { class: 'suggestions' },
      h('section', { class: 'card' },
        h('header', null, h('h2', { class: 'grow' }, 'Metrics with the most series'),
          h('a', { href: href('metrics') }, 'All metrics')),
        table({ label: 'Metrics', rows: metrics, columns: [
          { title: 'metric', cell: ({ name }) => open(selector(name), h('code', null, name)) },
          { title: 'series', numeric: true, cell: ({ value }) => formatNumber(value) },
        ] })),
      hasOwnMetrics && h('section', { class: 'card' },
        h('header', null, h('h2', null, 'Queries about Metrolith itself')),
        table({ label: 'Examples', rows: OWN_QUERIES, columns: [
          {
            title: 'question',
            cell: ([question, query]) => [open(query, question), h('div', null, h(Query, { query }))],
          },
        ] }))));
}
