/**
 * The blocks of the tenant, on a time axis and as a table.
 *
 * *Invariants:* the axis has one mark for blocks that overlap, so it does not grow with the number of shards.
 * *Not here:* the bytes of single metrics (usage.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { formatBytes, formatCount, formatDuration, formatNumber } from '../core/format.js';
import { currentRange, hrefWith, minute, param, rangeParams, zone } from '../core/state.js';
import { formatMoment, formatWhen } from '../core/time.js';
import { Empty, loaded, Notice, RowLink, Sign, Snippet, table, When } from '../parts/content.js';
import { classes } from '../parts/controls.js';
import { Card, Facts, Inspector, Section } from '../parts/figures.js';
import { offset, PAGE_SIZE, Pages } from '../parts/params.js';
import { DAY, joinOverlaps, WEEK } from './trend.js';

/**
 * @typedef {{ulid: string, minTime: number, maxTime: number, rollup: boolean, quarantined: boolean, files: string[],
 *   stats: {numSamples: number, numSeries: number, numBytes: number}}} ApiBlock
 * @typedef {ApiBlock & import('./trend.js').Span} Block
 */

export const DEFAULT_FROM = 'now-1y';
/** The periods of compaction, and their lengths. */
const PERIODS = { '2 hours': 7200, '8 hours': 28_800, 'a day': DAY, 'a week': WEEK, '4 weeks': Infinity };
const AXIS_LABELS = 5;

/** The node does not count the series of a rollup. @param {Block} block */
function seriesOf({ rollup, stats }) {
  return rollup ? '–' : formatNumber(stats.numSeries);
}

/** @param {AbortSignal} signal @returns {Promise<Block[]>} newest first */
async function loadBlocks(signal) {
  /** @type {{blocks: ApiBlock[]}} */
  const { blocks } = await call('status/tsdb/blocks', { include_rollups: 'true' }, { signal });
  return blocks
    .map((block) => ({ ...block, from: block.minTime / 1000, to: block.maxTime / 1000, bytes: block.stats.numBytes }))
    .sort((a, b) => b.to - a.to);
}

/** @param {Block} block */
function laneOf({ rollup, from, to }) {
  return rollup ? 'rollups' : Object.entries(PERIODS).find(([, length]) => to - from <= length)?.[0];
}

/** @param {{blocks: Block[]}} props */
function Timeline({ blocks }) {
  const from = blocks.reduce((first, block) => Math.min(first, block.from), Infinity);
  const length = blocks[0].to - from;
  const percent = (/** @type {number} */ seconds) => `${(seconds / length) * 100}%`;
  const when = (/** @type {number} */ time) => formatWhen(time, zone.value, minute.value);
  const mark = (/** @type {ReturnType<typeof joinOverlaps>[number]} */ span) => {
    const title = `${formatCount(span.count, 'block')}, ${formatBytes(span.bytes)}, `
      + `${when(span.from)} to ${when(span.to)}`;
    const style = { left: percent(span.from - from), width: percent(span.to - span.from) };
    // The keyboard reaches the same blocks through the range and the table.
    return h('a', {
      href: hrefWith({ ...rangeParams(span), offset: null }), title, 'aria-label': title, tabIndex: -1, style,
      class: classes(span.quarantined && 'critical'),
    });
  };
  const lanes = [...Object.keys(PERIODS), 'rollups'].map((lane) => {
    const marks = joinOverlaps(blocks.filter((block) => laneOf(block) === lane)).map(mark);
    return marks.length > 0 && [
      h('span', { class: 'muted' }, lane in PERIODS ? `up to ${lane}` : lane), h('div', { class: 'lane' }, marks),
    ];
  });
  const labels = Array.from({ length: AXIS_LABELS }, (_, index) =>
    h('span', { class: classes(index % (AXIS_LABELS - 1) !== 0 && 'wide') },
      when(from + (length * index) / (AXIS_LABELS - 1))));
  return h('div', { class: 'timeline', role: 'group', 'aria-label': 'Blocks on a time axis' },
    lanes, h('div', { class: 'axis muted' }, labels));
}

/** @param {{block: Block | undefined}} props */
function BlockDetails({ block }) {
  return h(Inspector, { title: 'Block', param: 'block', key: param('block') }, !block
    ? h('p', null, 'The table has no such block. Compaction may have replaced it.')
    : [
      block.quarantined
        && h(Notice, { level: 'critical' }, 'The compactor cannot read this block. The node’s log says why.'),
      h(Facts, { facts: [
        ['Name', h('code', null, block.ulid)],
        ['From', formatMoment(block.from, zone.value)],
        ['To', formatMoment(block.to, zone.value)],
        ['Series', seriesOf(block)],
        ['Samples', formatNumber(block.stats.numSamples)],
        ['Size', formatBytes(block.bytes)],
      ] }),
      h(Section, { title: 'Parquet files in the bucket' }, block.files.map((text) => h(Snippet, { text }))),
    ]);
}

/** @param {Block[]} rows */
function blockTable(rows) {
  const isSelected = (/** @type {Block} */ { ulid }) => ulid === param('block');
  return table({ label: 'Blocks', rows, rowKey: ({ ulid }) => ulid, isSelected, columns: [
    { title: 'First sample', cell: ({ ulid, from, rollup, quarantined }) => h('div', { class: 'bar' },
      h(RowLink, { href: hrefWith({ block: ulid }) }, h(When, { time: from })),
      rollup && h('span', { class: 'muted' }, 'rollup'),
      quarantined && h(Sign, { level: 'critical' }, 'quarantined')) },
    { title: 'Name', wide: true, cell: ({ ulid }) => h('code', { class: 'muted' }, ulid) },
    { title: 'Span', numeric: true, cell: ({ from, to }) => formatDuration(Math.round(to - from)) },
    { title: 'Series', numeric: true, wide: true, cell: seriesOf },
    { title: 'Samples', numeric: true, wide: true, cell: ({ stats }) => formatNumber(stats.numSamples) },
    { title: 'Size', numeric: true, cell: ({ bytes }) => formatBytes(bytes) },
  ] });
}

export function BlocksView() {
  const load = useLoad(loadBlocks, []);
  const range = currentRange(DEFAULT_FROM);
  if (typeof range === 'string') return h(Notice, { level: 'critical' }, range);
  return loaded(load, (all) => {
    if (all.length === 0) {
      return h('div', { class: 'card' }, h(Empty, { title: 'This tenant has no blocks yet' },
        h('p', null, 'Samples reach the bucket within three hours. With enable_admin_api, this writes them now:'),
        h(Snippet, { text: 'metrolith cluster flush' })));
    }
    const blocks = all.filter(({ from, to }) => from < range.to && to > range.from);
    const bytes = blocks.reduce((total, block) => total + block.bytes, 0);
    const quarantined = all.filter((block) => block.quarantined);
    const remark = `${formatNumber(blocks.length)} of ${formatNumber(all.length)} in this range, ${formatBytes(bytes)}`;
    return h(Fragment, null,
      quarantined.length > 0 && h(Notice, { level: 'critical' },
        `The compactor cannot read ${formatCount(quarantined.length, 'block')}. `,
        h('a', { href: hrefWith({ block: quarantined[0].ulid }) }, 'Show the newest')),
      h(Card, { title: 'Blocks', remark }, blocks.length > 0 && h(Timeline, { blocks })),
      h('div', { class: classes(param('block') && 'split') },
        h('div', { class: 'card' }, blocks.length === 0 ? h(Empty, { title: 'No block overlaps this range' })
          : [blockTable(blocks.slice(offset(), offset() + PAGE_SIZE)), h(Pages, { total: blocks.length })]),
        param('block') && h(BlockDetails, { block: all.find(({ ulid }) => ulid === param('block')) })));
  });
}
