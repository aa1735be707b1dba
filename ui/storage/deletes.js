/**
 * The tenant's retention, its deletes, and the dialog that deletes series.
 *
 * *Invariants:* a delete is sent only with the selector and the times of the dry run that is on the screen.
 * *Not here:* changing the retention, which the configuration file does.
 */

import { Fragment, h, useState } from '../vendor/libs.js';
import { call, effectiveTenant, request, session, useLoad } from '../core/api.js';
import { formatBytes, formatCount } from '../core/format.js';
import { href, now, param, params, setParams, zone } from '../core/state.js';
import { formatMoment, parseDuration, parseTime, secondsOf } from '../core/time.js';
import { adminRequirement, Confirm, mayDelete } from '../parts/actions.js';
import { Failure, loaded, Notice, Query, Sign, table, When } from '../parts/content.js';
import { Button, TextField } from '../parts/controls.js';
import { Card, Footnote } from '../parts/figures.js';
import { offset, PAGE_SIZE, Pages } from '../parts/params.js';
import { rollupHour } from './trend.js';

/**
 * @typedef {{version: number, undone?: boolean, selectors: string[] | null, start: string | null, end: string,
 *   requested: string | null} & ({state: 'finished', finished: string, filesDeletedBy: string}
 *   | {state: 'hidden', blocksLeft: number, bytesLeft: number, unreadableBlocks: string[]})} Delete
 * @typedef {{match: string | null, samples: string, rollups: string | null}} RetentionRow
 * @typedef {{match: string, start: string | null, end: string, series: number, examples: string[],
 *   wholeHours: boolean, widensEnd: boolean}} DryRun
 */

const MAX_EXAMPLES = 5;

/** @param {string} time RFC 3339 */
function when(time) {
  return h(When, { time: secondsOf(time) });
}

function Retention() {
  /** @type {import('../core/api.js').Load<{tenant: string, retention: RetentionRow[]}>} */
  const load = useLoad((signal) => call('status/tenant', {}, { signal }), []);
  const kept = (/** @type {string} */ duration) => (parseDuration(duration) === 0 ? 'for ever' : duration);
  const remark = 'the first row that matches a series decides';
  return h(Card, { title: 'Retention', remark }, loaded(load, ({ tenant: name, retention: rows }) => [
    table({ label: 'Retention', rows, columns: [
      { title: 'Series', cell: ({ match }) =>
        (match ? h(Query, { query: match }) : rows.length > 1 ? 'All others' : 'All') },
      { title: 'Samples are kept', numeric: true, cell: ({ samples }) => kept(samples) },
      { title: 'Rollups are kept', numeric: true, cell: ({ rollups }) => (rollups ? kept(rollups) : '–') },
    ] }),
    h(Footnote, null, 'Samples may stay up to an eighth longer. The retention is one of ',
      h('a', { href: href('config', { view: 'tenants', tenant: name }) }, 'the tenant’s limits'), ', as ',
      session.value?.node, ' has them. While nodes differ in it, nothing expires.'),
  ]));
}

/** @param {string} text @returns {number | undefined} undefined for an open end */
function boundary(text) {
  const time = parseTime(text.trim(), now(), zone.value);
  if (time === undefined && text.trim()) throw new Error(`“${text}” is not a time. Write now-6h or 2026-12-22 12:54.`);
  return time;
}

/** @param {{dryRun: DryRun, owner: string}} props */
function Consequence({ dryRun: { start, end, series, examples, wholeHours, widensEnd }, owner }) {
  if (series === 0) return h(Notice, { level: 'info' }, 'No series matches in this range.');
  const moment = (/** @type {string} */ time, /** @type {false | 'from' | 'to'} */ edge) =>
    formatMoment(edge ? rollupHour(secondsOf(time))[edge] : secondsOf(time), zone.value);
  return h(Fragment, null,
    wholeHours && h(Notice, { level: 'critical' },
      'Only rollups are left here, so every hour that the range touches is deleted whole. The real range follows.'),
    h(Notice, { level: 'warning' },
      'This deletes the samples of ', h('b', null, formatCount(series, 'series', 'series')),
      ` of ${owner} from ${start ? moment(start, wholeHours && 'from') : 'the beginning'} `,
      `to ${moment(end, widensEnd && 'to')}. Only "metrolith table restore" can undo it. `,
      'Stop the sender first: later samples are stored again.'),
    h('ul', { 'aria-label': 'Examples' },
      examples.slice(0, MAX_EXAMPLES).map((query) => h('li', null, h(Query, { query }))),
      series > MAX_EXAMPLES && h('li', { class: 'muted' }, `and ${formatCount(series - MAX_EXAMPLES, 'other')}`)));
}

/** @param {{onClose: () => void}} props */
function DeleteDialog({ onClose }) {
  const [match, setMatch] = useState(param('delete'));
  const [from, setFrom] = useState('');
  const [to, setTo] = useState('');
  /** @type {import('../core/api.js').Load<DryRun | undefined>} */
  const load = useLoad(async (signal) => {
    if (!match.trim()) return undefined;
    const preview = (/** @type {import('../core/state.js').Params} */ range) =>
      call('admin/tsdb/delete_series', { 'match[]': match, ...range, dry_run: 'true' }, { method: 'POST', signal });
    const found = await preview({ start: boundary(from), end: boundary(to) });
    // The flag stands for either end, and the later one may still have its raw samples.
    const widensEnd = found.wholeHours && (await preview({ start: found.end, end: found.end })).wholeHours;
    return { ...found, match, widensEnd };
  }, [match, from, to], { delayMs: 400 });
  const dryRun = load.loading || load.error ? undefined : load.data;
  const owner = effectiveTenant.value;
  const run = () => request('admin/tsdb/delete_series',
    { 'match[]': dryRun?.match, start: dryRun?.start, end: dryRun?.end }, { method: 'POST' });
  return h(Confirm, { title: 'Delete series', verb: 'Delete', run, onClose, word: owner, disabled: !dryRun?.series },
    h(TextField, { label: 'Selector', placeholder: '{user="42"}', value: match, onInput: setMatch }),
    h('div', { class: 'delete-range' },
      h(TextField, { label: `From (${zone.value})`, placeholder: 'the beginning', value: from, onInput: setFrom }),
      h(TextField, { label: 'To', placeholder: 'the newest sample', value: to, onInput: setTo })),
    load.error && h(Failure, { error: load.error, onRetry: load.reload }),
    dryRun && h(Consequence, { dryRun, owner }));
}

/** @param {Delete} row */
function progress(row) {
  if (row.undone) return h(Sign, { level: 'well' }, 'Undone');
  if (row.state === 'finished') {
    const erasure = h('p', { class: 'muted' }, 'The files are gone by ', when(row.filesDeletedBy));
    return [h(Sign, { level: 'well' }, 'Finished ', when(row.finished)), erasure];
  }
  const { blocksLeft, bytesLeft, unreadableBlocks } = row;
  return [
    h(Sign, { level: 'pending' }, 'Hidden from queries'),
    h('p', { class: 'muted' }, `${formatCount(blocksLeft, 'block')} of ${formatBytes(bytesLeft)} left to rewrite`),
    unreadableBlocks.length > 0
      && h(Sign, { level: 'critical' }, `${formatCount(unreadableBlocks.length, 'block')} cannot be read`),
  ];
}

/** @param {Delete} row */
function subject(row) {
  if (!row.selectors) return h('span', { class: 'muted' }, `Delete ${row.version}`);
  return [
    row.selectors.map((query) => h('div', null, h(Query, { query }))),
    h('p', { class: 'muted' }, 'from ', row.start ? when(row.start) : 'the beginning', ' to ', when(row.end)),
  ];
}

function Deletes() {
  /** @type {import('../core/api.js').Load<Delete[]>} */
  const load = useLoad((signal) => call('admin/tsdb/deletes', {}, { signal }), [], { live: 'poll' });
  const onClose = () => {
    setParams({ delete: null });
    load.reload();
  };
  const controls = h(Button, { onClick: () => setParams({ delete: [''] }) }, 'Delete series…');
  const list = (/** @type {Delete[]} */ all) => table({
    label: 'Deletes', rows: all.toSorted((a, b) => b.version - a.version).slice(offset(), offset() + PAGE_SIZE),
    rowKey: ({ version }) => String(version),
    columns: [
      { title: 'Series', cell: subject },
      { title: 'Progress', cell: progress },
      { title: 'Requested', numeric: true, wide: true, cell: ({ requested }) => (requested ? when(requested) : '–') },
    ],
  });
  return h(Card, { title: 'Deletes', remark: 'unfinished, or finished in the last two days', controls },
    loaded(load, (all) =>
      all.length === 0 ? h(Footnote, null, 'There are none.') : [list(all), h(Pages, { total: all.length })]),
    params('delete').length > 0 && h(DeleteDialog, { onClose }));
}

export function RetentionView() {
  return h(Fragment, null, h(Retention, null), mayDelete()
    ? h(Deletes, null)
    : h(Card, { title: 'Deletes' }, h(Footnote, null, adminRequirement('Deleting series or listing deletes'))));
}
