/**
 * The largest metrics that no rule reads and no query has selected, the labels that no reader needs, and the rules
 * that save them.
 *
 * *Invariants:* the view says since when queries are known; the rule drops only ticked metrics.
 * *Not here:* the rules (parts/advice.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, MAX_ROWS, search, useLoad } from '../core/api.js';
import { formatBytes, formatCount, formatNumber } from '../core/format.js';
import { escapeRegex, selector } from '../core/promql.js';
import { href, now, params, setParams, toggled } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { Age, Empty, loaded, Notice, RowLink, table, warningNotice } from '../parts/content.js';
import { Card, Footnote, formatCost } from '../parts/figures.js';
import { offset, Pages } from '../parts/params.js';
import { DropRules, loadUndroppable, RecordingSteps } from '../parts/advice.js';
import { WEEK } from './trend.js';
import { approximately } from './usage.js';

/** @typedef {import('./usage.js').Row & {newest?: string}} Row */
/** @typedef {{name: string, bytes: number, use: import('../parts/advice.js').Use}} Reducible */

/** Queries that are known for less time may miss a monthly report. */
const RELIABLE_SECONDS = 30 * 86_400;
/** A proof evaluates each reader of a metric twice. */
const MAX_PROOFS = 20;
/** Few enough that the advice on labels, which often saves more, stays in view. */
const PAGE_METRICS = 10;

/** @param {AbortSignal} signal */
async function loadUnused(signal) {
  /** @type {import('./usage.js').Usage} */
  const usage = await call('status/usage', { by: 'metric', start: now() - WEEK, limit: MAX_ROWS }, { signal });
  const written = await loadUndroppable(signal);
  const names = usage.rows.map(({ name }) => escapeRegex(name)).join('|');
  // No sender can drop what a node ingests about itself.
  const match = names
    && selector('', [{ name: '__name__', op: '=~', value: names }, { name: 'job', op: '!=', value: 'metrolith' }]);
  // The search covers the last hour, and so leaves out metrics that are no longer sent.
  const { results, trailer } = await search('metric_names',
    { 'match[]': match, include_stats: 'true', include_labels: 'true', limit: MAX_ROWS }, { signal, method: 'POST' });
  const rows = usage.rows.flatMap((row) => {
    const metric = results.find(({ name }) => name === row.name);
    const isUnused = metric && !written.includes(row.name) && !metric.last_queried && metric.rules === 0;
    return isUnused ? [{ ...row, newest: metric.newest_sample }] : [];
  });
  const since = secondsOf(trailer.queried_since);
  const reducible = usage.rows.flatMap(({ name, bytes }) => {
    const use = results.find((metric) => metric.name === name);
    const unread = use?.unread_labels;
    const series = unread ? unread.series - unread.series_left : 0;
    return series > 0 ? [{ name, bytes, use, saved: bytes * series / unread.series }] : [];
  }).sort((a, b) => b.saved - a.saved);
  return { usage, rows, since, reducible, warnings: trailer.warnings };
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
        ` a week and ${formatCount(sum((row) => row.series ?? 0), 'series', 'series')}. Stored samples stay.`,
        ' Their graphs in Jobs end.',
        cost && ` Each such week costs ${cost} a month to keep.`),
      h(DropRules, { metrics: rows.map(({ name }) => name) }),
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
    { title: 'Newest sample', numeric: true, wide: true,
      cell: ({ newest }) => newest && [h(Age, { time: secondsOf(newest) }), ' ago'] },
    { title: approximately('Samples', estimated.samples), numeric: true, wide: true,
      cell: (row) => formatNumber(row.samples) },
    { title: approximately('Bytes', estimated.bytes), numeric: true, cell: ({ bytes }) => formatBytes(bytes) },
  ] });
}

/** Asks for one proof at a time. @param {Reducible[]} metrics @param {AbortSignal} signal */
async function loadProposals(metrics, signal) {
  /** @type {{blocks: {minTime: number}[]}} */
  const { blocks } = await call('status/tsdb/blocks', {}, { signal });
  const oldest = blocks.reduce((first, { minTime }) => Math.min(first, minTime / 1000), now() - WEEK);
  const rows = [];
  const withheld = [];
  for (const { name, bytes, use } of metrics.slice(0, MAX_PROOFS)) {
    signal.throwIfAborted();
    /** @type {import('../parts/advice.js').Proposal | {withheld: string}} */
    const proposal = await call('advice/labels', { metric: name }, { signal })
      .catch((error) => ({ withheld: error.message }));
    if ('withheld' in proposal) withheld.push(`No rule for ${name}: ${proposal.withheld}.`);
    else rows.push({ name, use, proposal, bytes: bytes * (1 - proposal.series_left / proposal.series) });
  }
  return { rows, withheld, oldest };
}

/** @param {{metrics: Reducible[]}} props */
function UnreadLabels({ metrics }) {
  const load = useLoad((signal) => loadProposals(metrics, signal), metrics.map(({ name }) => name));
  return h(Card, { title: 'Labels that no reader needs', remark: 'What a week of history would save without them' },
    loaded(load, ({ rows, withheld, oldest }) => h(Fragment, null,
      rows.length > 0 && table({ label: 'Unread labels', rows, rowKey: ({ name }) => name, columns: [
        { title: 'Metric', cell: ({ name, use, proposal }) => h('details', null,
          h('summary', null, `${name}: ${proposal.names.join(', ')}`),
          h(RecordingSteps, { metric: name, use, proposal, oldest })) },
        { title: 'Series', numeric: true, wide: true,
          cell: ({ proposal }) => formatNumber(proposal.series - proposal.series_left) },
        { title: approximately('Bytes', true), numeric: true, cell: ({ bytes }) => formatBytes(bytes) },
      ] }),
      withheld.map((text) => h(Footnote, null, text)))),
    h(Footnote, null, 'Do not drop these labels by relabelling: that mixes series.',
      metrics.length > MAX_PROOFS && ` The ${MAX_PROOFS} largest of ${metrics.length} candidates were examined.`));
}

export function UnusedView() {
  const load = useLoad(loadUnused, []);
  return loaded(load, ({ usage, rows, since, reducible, warnings }) => h(Fragment, null,
    warningNotice(warnings),
    h(Notice, { level: now() - since < RELIABLE_SECONDS ? 'warning' : 'info' },
      'The reads of all nodes are known for the last ', h(Age, { time: since }), '.',
      now() - since < RELIABLE_SECONDS && ' A monthly report may be missing, so wait for 30 days before you act.'),
    h('div', { class: 'split' },
      h(Card, { title: 'Sent, but not read', remark: 'No rule and no known query reads them. Sizes are of 7 days' },
        rows.length === 0
          ? h(Empty, { title: 'No unused metric was found' })
          : unusedTable(rows.slice(offset(), offset() + PAGE_METRICS), usage.estimated),
        h(Pages, { total: rows.length, size: PAGE_METRICS }),
        h(Footnote, null, usage.total > MAX_ROWS
          ? `The ${MAX_ROWS} largest of ${formatCount(usage.total, 'metric')} were examined.`
          : `${formatCount(usage.total, 'metric was', 'metrics were')} examined.`,
        ' The graphs of Jobs count as no read. A dropped metric leaves the list after an hour.')),
      h(Saving, { rows: rows.filter(({ name }) => params('drop').includes(name)) })),
    reducible.length > 0 && h(UnreadLabels, { metrics: reducible })));
}
