/**
 * The largest metrics that no rule reads and no query has named, and the rule that drops them.
 *
 * *Invariants:* the view says on which node and since when queries are known; the rule drops only ticked metrics.
 * *Not here:* dropping, which the sender does.
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, MAX_ROWS, search, useLoad } from '../core/api.js';
import { formatBytes, formatCount, formatNumber } from '../core/format.js';
import { escapeRegex, selector } from '../core/promql.js';
import { dropRule } from '../core/relabel.js';
import { href, now, params, setParams, toggled } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { Age, Empty, loaded, Notice, RowLink, Snippet, table } from '../parts/content.js';
import { Card, Footnote, formatCost } from '../parts/figures.js';
import { offset, PAGE_SIZE, Pages } from '../parts/params.js';
import { WEEK } from './trend.js';
import { approximately } from './usage.js';

/** @typedef {import('./usage.js').Row} Row */

/** Queries that are known for less time may miss a monthly report. */
const RELIABLE_SECONDS = 30 * 86_400;

/** @param {AbortSignal} signal */
async function loadUnused(signal) {
  /** @type {import('./usage.js').Usage} */
  const usage = await call('status/usage', { by: 'metric', start: now() - WEEK, limit: MAX_ROWS }, { signal });
  /** @type {{groups: {rules: {name: string}[]}[]}} */
  const { groups } = await call('rules', { type: 'record' }, { signal });
  // No sender can drop what the rules write, or what a node ingests about itself.
  const written = ['ALERTS', 'ALERTS_FOR_STATE', ...groups.flatMap(({ rules }) => rules.map(({ name }) => name))];
  const names = usage.rows.map(({ name }) => escapeRegex(name)).join('|');
  const match = names
    && selector('', [{ name: '__name__', op: '=~', value: names }, { name: 'job', op: '!=', value: 'metrolith' }]);
  // The search covers the last hour, and so leaves out metrics that are no longer sent.
  const { results, trailer } = await search('metric_names',
    { 'match[]': match, include_stats: 'true', limit: MAX_ROWS }, { signal, method: 'POST' });
  const isUnused = (/** @type {string} */ name) => !written.includes(name)
    && results.some((metric) => metric.name === name && !metric.last_queried && metric.rules === 0);
  const since = secondsOf(trailer.queried_since);
  return { usage, rows: usage.rows.filter(({ name }) => isUnused(name)), since, node: String(trailer.node) };
}

/** @param {{rows: Row[]}} props */
function Saving({ rows }) {
  const sum = (/** @type {(row: Row) => number} */ value) => rows.reduce((total, row) => total + value(row), 0);
  const bytes = sum((row) => row.bytes);
  const cost = formatCost(bytes);
  return h('section', { class: 'card padded stack' }, h('h2', null, 'Stop sending them'), rows.length === 0
    ? h('p', { class: 'muted' }, 'Tick metrics to see the saving and the rule that drops them.')
    : [
      h('p', null, `Dropping ${formatCount(rows.length, 'metric')} saves about `, h('b', null, formatBytes(bytes)),
        ` a week and ${formatCount(sum((row) => row.series ?? 0), 'series', 'series')}.`,
        cost && ` Each such week costs ${cost} a month to keep.`),
      h('p', { class: 'muted' }, 'Add this to remote_write in Prometheus. Stored samples stay.'),
      h(Snippet, { text: dropRule(rows.map(({ name }) => name)) }),
    ]);
}

/** @param {Row[]} rows @param {import('./usage.js').Usage['estimated']} estimated */
function unusedTable(rows, estimated) {
  const ticked = params('drop');
  const tick = (/** @type {Row} */ { name }) => h('label', { class: 'checkbox' }, h('input', {
    type: 'checkbox', 'aria-label': `Drop ${name}`, checked: ticked.includes(name),
    onChange: () => setParams({ drop: toggled(ticked, name) }),
  }));
  return table({ label: 'Unused metrics', rows, rowKey: ({ name }) => name, columns: [
    { title: 'Metric', cell: (row) =>
      h('div', { class: 'tickable' }, tick(row), h(RowLink, { href: href('metrics', { m: row.name }) }, row.name)) },
    { title: 'Series', numeric: true, wide: true, cell: ({ series }) => formatNumber(series ?? 0) },
    { title: approximately('Samples', estimated.samples), numeric: true, wide: true,
      cell: (row) => formatNumber(row.samples) },
    { title: approximately('Bytes', estimated.bytes), numeric: true, cell: ({ bytes }) => formatBytes(bytes) },
  ] });
}

export function UnusedView() {
  const load = useLoad(loadUnused, []);
  return loaded(load, ({ usage, rows, since, node }) => h(Fragment, null,
    h(Notice, { level: now() - since < RELIABLE_SECONDS ? 'warning' : 'info' },
      `Only the queries that ${node} answered in the last `, h(Age, { time: since }),
      ' are known, and only if they name the metric. Check the other nodes before you drop a metric.'),
    h('div', { class: 'split' },
      h(Card, { title: 'Sent, but not read', remark: 'No rule and no known query reads them; last 7 days' },
        rows.length === 0
          ? h(Empty, { title: 'No unused metric was found' })
          : unusedTable(rows.slice(offset(), offset() + PAGE_SIZE), usage.estimated),
        h(Pages, { total: rows.length }),
        h(Footnote, null, usage.total > MAX_ROWS
          ? `The ${MAX_ROWS} largest of ${formatCount(usage.total, 'metric')} were examined.`
          : `${formatCount(usage.total, 'metric was', 'metrics were')} examined.`)),
      h(Saving, { rows: rows.filter(({ name }) => params('drop').includes(name)) }))));
}
