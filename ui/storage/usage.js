/**
 * Usage: totals, bytes per day, and a table by tenant, metric or label.
 *
 * *Invariants:* every figure names its period, and an estimate carries `≈`; the week before is loaded only on request.
 * *Not here:* counting, which the node does.
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, callAllPages, MAX_ROWS, useLoad } from '../core/api.js';
import { formatBytes, formatCount, formatNumber, formatValue, toCsv } from '../core/format.js';
import { formatMatcher, selector } from '../core/promql.js';
import { href, hrefWith, now, param, params, setParams } from '../core/state.js';
import { formatDate, parseTime, toRfc3339 } from '../core/time.js';
import { isOperator, useAction } from '../parts/actions.js';
import { Empty, Failure, loaded, RowLink, table, warningNotice } from '../parts/content.js';
import { Button, Checkbox, download, MatcherField, SearchField } from '../parts/controls.js';
import { Card, Figures, Footnote, formatCost, Meter } from '../parts/figures.js';
import { Choice, choice, chosen, offset, PAGE_SIZE, Pages, seriesMatchers } from '../parts/params.js';
import { LookbackNotice } from '../parts/range.js';
import { dailyMean, DAY, midnight, parseDay, WEEK } from './trend.js';

/**
 * @typedef {{series: number | null, headSeries: number, samples: number, bytes: number, headBytes: number,
 *   bucketBytes: number, rollupBytes: number, queryCpuSeconds?: number}} Volume
 * @typedef {Volume & {name: string}} Row
 * @typedef {{total: number, sum: Volume, rows: Row[], days: import('./trend.js').Day[], notes: string[],
 *   estimated: {samples: boolean, bytes: boolean, days: boolean}}} Usage
 * @typedef {{by: string, label: string, sort: string, day: number | undefined, compares: boolean}} View
 */

const CHART_DAYS = 28;
/** @type {import('../parts/params.js').Options} */
const GROUPINGS = [['metric', 'By metric'], ['label', 'By label'], ['tenant', 'By tenant']];

/** @param {string} text @param {boolean} isEstimate */
export function approximately(text, isEstimate) {
  return isEstimate ? `≈\u202f${text}` : text;
}

/** `+12 %`. @param {number} change */
function formatChange(change) {
  const percent = Math.round(change * 100);
  return `${percent > 0 ? '+' : ''}${formatNumber(percent)}\u202f%`;
}

/** @param {{usage: Usage, owner: string}} props */
function Totals({ usage: { sum, days, estimated }, owner }) {
  const mean = dailyMean(days, now());
  const rollups = sum.rollupBytes > 0 ? `, of which ${formatBytes(sum.rollupBytes)} are rollups` : '';
  /** @type {[string, string, string][]} */
  const figures = [
    mean
      ? ['Added per day', approximately(formatBytes(mean.bytes), estimated.days),
        `mean of the last ${formatCount(mean.days, 'whole day')}`]
      : ['Added per day', '–', 'known after the first whole day'],
    ['In the bucket', approximately(formatBytes(sum.bucketBytes), estimated.bytes),
      `all history of ${owner}${rollups}`],
    ['Samples', approximately(formatNumber(sum.samples), estimated.samples),
      `stored in all${sum.samples > 0 ? `, at ${formatNumber(sum.bytes / sum.samples)} bytes each` : ''}`],
    ['Not flushed yet', formatBytes(sum.headBytes),
      `${formatCount(sum.headSeries, 'series', 'series')} in the heads, one replica`],
  ];
  const cost = formatCost(sum.bucketBytes);
  const price = formatCost(2 ** 30, 6);
  if (cost) figures.push(['Cost per month', cost, `the bucket at ${price} per GiB, without requests`]);
  return h(Figures, { figures });
}

/** @param {{usage: Usage, chosenDay: number | undefined}} props */
function Days({ usage: { days, estimated }, chosenDay }) {
  const bytesOf = new Map(days.map(({ day, bytes }) => [parseDay(day), bytes]));
  const shown = Array.from({ length: CHART_DAYS }, (_, index) => midnight(now()) - (CHART_DAYS - 1 - index) * DAY);
  const highest = Math.max(...shown.map((day) => bytesOf.get(day) ?? 0));
  const bars = shown.map((day, index) => {
    const bytes = bytesOf.get(day) ?? 0;
    const title = `${formatDate(day, 'UTC')}: ${approximately(formatBytes(bytes), estimated.days)}`;
    const link = hrefWith({ day: day !== chosenDay && toRfc3339(day).slice(0, 10), offset: null });
    const bar = h('span', { style: { height: `${(bytes / highest) * 100}%` } });
    return h('li', null,
      bytes > 0 && h('a', { href: link, title, 'aria-label': title, 'aria-current': day === chosenDay }, bar),
      index % 7 === 6 && h('span', { class: 'muted' }, index === CHART_DAYS - 1 ? 'today' : formatDate(day, 'UTC')));
  });
  const peak = approximately(formatBytes(highest), estimated.days);
  const remark = `UTC, up to ${peak}; a day shrinks when it is compacted`;
  return highest > 0 ? h(Card, { title: 'Bytes per day', remark }, h('ol', { class: 'days' }, bars)) : null;
}

/** @param {View} view */
function usagePath({ by }) {
  return by === 'tenant' && isOperator() ? 'admin/usage' : 'status/usage';
}

/** The parameters that select the rows of the table. @param {View} view */
function tableQuery({ by, label, sort, day }) {
  const matchers = by === 'tenant' ? [] : seriesMatchers();
  const grouping = by === 'tenant' ? {} : { by, label: by === 'label' && label };
  const start = day ?? midnight(now()) - 6 * DAY;
  const end = (day ?? midnight(now())) + DAY - 0.001;
  return { ...grouping, sort, selector: matchers.length > 0 && selector('', matchers), start, end };
}

/** Saves all pages of the table. @param {View} view @param {import('../core/api.js').CallOptions} options */
async function saveCsv(view, options) {
  const rows = await callAllPages(usagePath(view), 'rows', tableQuery(view), options);
  const fields = ['name', 'series', 'samples', 'bytes', 'headBytes', 'bucketBytes', 'rollupBytes'];
  if (view.by === 'tenant') fields.push('queries', 'queryCpuSeconds', 'querySamples', 'queryBucketBytes');
  download('usage.csv', toCsv([fields, ...rows.map((row) => fields.map((field) => row[field]))]));
}

/** @param {View} view @param {AbortSignal} signal */
async function loadTable(view, signal) {
  const query = tableQuery(view);
  // Today is not over, so the week before ends at this time of day.
  const earlier = { start: query.start - WEEK, end: Math.min(query.end, now()) - WEEK, limit: MAX_ROWS };
  const warnings = new Set();
  /** @type {[Usage, Usage | undefined]} */
  const [usage, before] = await Promise.all([
    call(usagePath(view), { ...query, offset: offset(), limit: PAGE_SIZE }, { signal, warnings }),
    view.compares ? call(usagePath(view), { ...query, ...earlier }, { signal }) : undefined,
  ]);
  return { usage, before, view, warnings };
}

/** A row leads one level down: from a tenant or a label's value to its metrics. @param {View} view @param {Row} row */
function rowLink({ by, label }, { name }) {
  if (by === 'metric') return href('metrics', { m: name, match: params('match'), from: 'now-7d' });
  if (by === 'tenant') return hrefWith({ t: name, by: null, offset: null });
  const match = [...new Set([...params('match'), formatMatcher({ name: label, op: '=', value: name })])];
  return hrefWith({ by: null, label: null, offset: null, match });
}

/** @param {Awaited<ReturnType<typeof loadTable>>} loadedTable */
function usageTable({ usage: { rows, sum, estimated }, before, view }) {
  const { by, label, sort } = view;
  const series = (/** @type {Volume} */ row) => row.series ?? row.headSeries;
  const weight = (/** @type {Volume} */ row) =>
    (sort === 'series' ? series(row) : sort === 'samples' ? row.samples : row.bytes);
  const share = (/** @type {Row} */ row) => weight(row) / (weight(sum) || 1);
  const change = (/** @type {Row} */ row) => {
    const old = before?.rows.find(({ name }) => name === row.name);
    if (old && weight(old) > 0) return formatChange(weight(row) / weight(old) - 1);
    return before && before.total <= before.rows.length ? 'new' : '–';
  };
  const figure = (/** @type {string} */ key) => ({ sort: key, numeric: true, wide: key !== sort });
  /** @type {(import('../parts/content.js').Column<Row> | false)[]} */
  const columns = [
    { title: { metric: 'Metric', tenant: 'Tenant' }[by] ?? label, cell: (row) =>
      h(RowLink, { href: rowLink(view, row) }, row.name || h('i', null, 'not set')) },
    { title: `Share of ${sort}`, wide: true, cell: (row) =>
      h('div', { class: 'usage-share' }, h(Meter, { share: share(row) }), formatValue(share(row), 'ratio')) },
    { title: by === 'tenant' ? 'Series in heads' : 'Series', ...figure('series'),
      cell: (row) => formatNumber(series(row)) },
    { title: approximately('Samples', estimated.samples), ...figure('samples'),
      cell: (row) => formatNumber(row.samples) },
    { title: approximately('Bytes', estimated.bytes), ...figure('bytes'), cell: (row) => formatBytes(row.bytes) },
    by === 'tenant' && { title: 'Query CPU', numeric: true, wide: true,
      cell: (row) => formatValue(row.queryCpuSeconds ?? 0, 'seconds') },
    Boolean(before) && { title: 'Change', numeric: true, cell: change },
    Boolean(formatCost(0)) && { title: 'Cost per month', numeric: true, wide: true,
      cell: (row) => formatCost(row.bucketBytes) },
  ];
  return table({
    label: 'Usage', rows, columns: columns.filter((column) => column !== false), rowKey: ({ name }) => name,
    sort, onSort: (next) => setParams({ sort: next, offset: null }, { push: true }),
  });
}

/** @param {{view: View}} props */
function Breakdown({ view }) {
  const load = useLoad((signal) => loadTable(view, signal), [view, params('match'), offset()], { delayMs: 200 });
  const saving = useAction('Save the usage as CSV');
  const controls = [
    view.day !== undefined && h(Button, { kind: 'link', href: hrefWith({ day: null }) }, 'Show seven days'),
    h(Checkbox, { label: 'Compare with a week before', checked: view.compares, onChange: (cmp) => setParams({ cmp }) }),
    h(Button, { kind: 'bare', icon: 'download', onClick: () => saving.run((options) => saveCsv(view, options)) },
      'CSV'),
  ];
  const title = view.day === undefined ? 'Today and the six days before' : formatDate(view.day, 'UTC', true);
  const { sum, estimated } = load.data?.usage ?? {};
  const remark = sum && estimated && `${approximately(formatBytes(sum.bytes), estimated.bytes)} for `
    + approximately(formatCount(sum.samples, 'sample'), estimated.samples);
  const notices = [saving.error && h(Failure, { error: saving.error }), warningNotice(load.data?.warnings)];
  return h(Card, { title, remark, controls }, notices, loaded(load, (data) => data.usage.total === 0
    ? h(Empty, { title: 'No samples in this period' }, h('p', null, 'Choose another day, or remove a matcher.'))
    : [usageTable(data), h(Pages, { total: data.usage.total }),
      h(Footnote, null, ['Bytes count bucket and heads; ≈ marks an estimate.', ...data.usage.notes].join(' '))]));
}

export function UsageView() {
  const day = parseTime(param('day'), now(), 'UTC');
  /** @type {View} */
  const view = {
    by: chosen('by', GROUPINGS), label: param('label') || 'job', sort: choice('sort', ['bytes', 'samples', 'series']),
    day: day === undefined ? undefined : midnight(day), compares: Boolean(param('cmp')),
  };
  const path = usagePath(view);
  /** @type {import('../core/api.js').Load<[Usage, string]>} */
  const totals = useLoad(async (signal) => [await call(path, { start: 0, limit: 1 }, { signal }), path], [path]);
  return h(Fragment, null,
    path !== 'admin/usage' && h(LookbackNotice, { from: 0 }),
    loaded(totals, ([usage, source]) => [
      h(Totals, { usage, owner: source === 'admin/usage' ? formatCount(usage.total, 'tenant') : 'this tenant' }),
      h(Days, { usage, chosenDay: view.day }),
    ]),
    h('div', { class: 'bar' },
      h(Choice, { name: 'by', label: 'Grouping', options: GROUPINGS }),
      view.by !== 'tenant' && h(MatcherField, {
        label: 'Count only some series', placeholder: 'add a matcher, such as job=api', matchers: params('match'),
        onChange: ({ matchers }) => setParams({ match: matchers, offset: null }),
      }),
      view.by === 'label' && h('div', { class: 'label-choice' }, h(SearchField, {
        label: 'Label', placeholder: 'label: job', value: param('label'),
        onInput: (label) => setParams({ label, offset: null }),
      }))),
    h(Breakdown, { view }));
}
