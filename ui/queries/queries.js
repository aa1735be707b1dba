/**
 * The Queries screen: the queries that the cluster is running, and the most expensive finished ones.
 *
 * *Invariants:* Stop asks first and names its query, because the list changes by the second; stopping a query that has
 * ended succeeds.
 * *Not here:* the cost within a query, which Explore explains.
 */

import { Fragment, h, useEffect, useState } from '../vendor/libs.js';
import { ApiError, call, effectiveTenant, request, session, tenant, useLoad } from '../core/api.js';
import { formatCount, formatDuration, formatNumber, formatRough, formatValue } from '../core/format.js';
import { href, now, rangeParams, setParams } from '../core/state.js';
import { toDuration } from '../core/time.js';
import { Confirm, isOperator } from '../parts/actions.js';
import { CsvButton, Empty, Notice, Query, RowLink, Sign, table, useSteadyList, When } from '../parts/content.js';
import { Button } from '../parts/controls.js';
import { Card, Footnote } from '../parts/figures.js';
import { Choice, choice, chosen, PAGE_SIZE } from '../parts/params.js';
import { Block, BlockedQueries } from './blocked.js';

/**
 * @typedef {{caller: string | null, dashboard?: string, panel?: string}} Sender
 * @typedef {Sender & {tenant: string, kind: string, query: string, start: number | null, end: number | null,
 *   step: number | null, callers?: Sender[]}} Job
 * @typedef {Job & {id: string, node: string, age: number, heldBytes: number, bucketBytes: number}} Running
 * @typedef {Job & {truncated: boolean, count: number, failures: number, totalSeconds: number, maxSeconds: number,
 *   cpuSeconds: number, peakBytes: number, samples: number, lastRun: number, lastError: string | null}} Finished
 * @typedef {{start: number, total: number, complete: boolean, queries: Finished[]}} Top
 * @typedef {import('../parts/params.js').Options} Options
 */

/** @type {Options} */
const SCOPES = [['', 'This tenant'], ['all', 'All tenants']];
/** @type {Options} */
const PERIODS = [['1h', '1 h'], ['6h', '6 h'], ['24h', '24 h']];
const SORTS = ['total_time', 'max_time', 'peak_bytes', 'samples', 'count', 'failures', 'cpu_time'];
const CSV_FIELDS = /** @type {const} */ (
  ['tenant', 'kind', 'query', 'count', 'failures', 'totalSeconds', 'maxSeconds', 'peakBytes', 'samples', 'caller',
    'cpuSeconds']);
/** Longer texts are cut before they are coloured; the rows show three lines at most. */
const MAX_SHOWN_CHARACTERS = 600;

/** @param {Job} job */
function text({ query, kind }) {
  if (!query) return h('span', { class: 'muted' }, `Look-up of ${kind}`);
  return h(Query, { query: query.length > MAX_SHOWN_CHARACTERS ? `${query.slice(0, MAX_SHOWN_CHARACTERS)}…` : query });
}

/**
 * Explore's explanation of a query; undefined unless it is one whole expression.
 * @param {Job & {truncated?: boolean}} job
 */
function explainLink({ tenant: owner, caller, kind, query, start, end, step, truncated }) {
  // The ruler evaluates several expressions as one query, one per line.
  const isBatch = caller === 'ruler' && query.includes('\n');
  if (!['instant', 'range'].includes(kind) || truncated || isBatch || start === null || end === null) return undefined;
  const range = rangeParams({ from: start < end ? start : end - 1, to: end });
  const t = owner === session.value?.defaultTenant && !tenant.value ? null : owner;
  return href('explore', { t, q: query, view: 'explain', ...range, step: step && toDuration(step) });
}

/** The query above a line about its origin. @param {Job} job @param {boolean} withTenant @param {string} [more] */
function queryCell(job, withTenant, more) {
  const { tenant: owner, callers = [job], kind, start, end, step } = job;
  const link = explainLink(job);
  const span = step && start !== null && end !== null
    ? ` of ${formatDuration(end - start)}, step ${formatDuration(step)}` : '';
  const from = callers.map(({ caller, dashboard, panel }) => [caller, dashboard, panel].filter(Boolean).join(' / '));
  const origin = [withTenant && owner, `${kind}${span}`, from[0] && `from ${from.join(', ')}`].filter(Boolean)
    .join(' · ');
  return h(Fragment, null,
    h('div', { class: 'query-text' }, link ? h(RowLink, { href: link }, text(job)) : text(job)),
    h('p', { class: 'muted small' }, origin, more && h('span', { class: 'narrow' }, ` · ${more}`)));
}

/** Counts up from the age that the node reported. @param {{age: number, reportedAt: number}} props */
function Elapsed({ age, reportedAt }) {
  const [, tick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => tick(now()), 1000);
    return () => clearInterval(timer);
  }, []);
  return h('span', null, formatDuration(Math.max(0, Math.floor(age + now() - reportedAt))));
}

/** @param {{query: Running, prefix: string, onClose: () => void}} props */
function Stop({ query, prefix, onClose }) {
  const run = () => request(`${prefix}/active_queries/${query.id}`, { node: query.node }, { method: 'DELETE' })
    .catch((error) => { if (!(error instanceof ApiError && error.status === 404)) throw error; });
  let outcome = `${query.caller ?? 'Its caller'} gets an error instead of a result, and may send the query again.`;
  if (query.caller === 'ruler') outcome = 'The ruler gets an error instead of a result for these rules.';
  if (query.kind === 'fragment') outcome = 'It is part of a query on another node, which may then fail.';
  return h(Confirm, { title: 'Stop this query', verb: 'Stop', run, onClose },
    queryCell(query, true), h('p', null, outcome));
}

/** @param {{prefix: string, onStop: () => void}} props */
function RunningQueries({ prefix, onStop }) {
  /** @type {import('../core/api.js').Load<{data: Running[], warnings?: string[]}>} */
  const load = useLoad(async (signal) =>
    (await request(`${prefix}/active_queries`, { all_nodes: 'true' }, { signal })).json(),
  [prefix], { live: 'queries' });
  const [stopping, setStopping] = useState(/** @type {Running | undefined} */ (undefined));
  const onClose = () => {
    setStopping(undefined);
    load.reload();
    onStop();
  };
  const total = load.data?.data.length ?? 0;
  const remark = total > PAGE_SIZE ? `the ${PAGE_SIZE} oldest of ${formatNumber(total)}` : total > 0 && 'oldest first';
  const refresh = h(Button, { kind: 'bare', onClick: load.reload }, 'Refresh');
  const list = (/** @type {Running[]} */ queries, /** @type {number} */ reportedAt) => table({
    label: 'Running queries',
    rows: queries.toSorted((a, b) => b.age - a.age).slice(0, PAGE_SIZE), rowKey: ({ id, node }) => id + node,
    columns: [
      { title: 'Query', cell: (query) => queryCell(query, prefix === 'admin') },
      { title: 'Node', wide: true, cell: ({ node }) => node },
      { title: 'Running for', numeric: true, cell: ({ age }) => h(Elapsed, { age, reportedAt }) },
      { title: 'Memory held', numeric: true, wide: true, cell: ({ heldBytes }) => formatValue(heldBytes, 'bytes') },
      { title: 'Read from the bucket', numeric: true, wide: true,
        cell: (query) => formatValue(query.bucketBytes, 'bytes') },
      { title: 'Action', untitled: true, numeric: true,
        cell: (query) => h(Button, { onClick: () => setStopping(query) }, 'Stop…') },
    ],
  });
  const rows = useSteadyList(load, ({ data }) => data.map(({ id }) => id).sort(), ({ data: queries }, loadedAt) =>
    (queries.length > 0 ? list(queries, loadedAt) : h('p', { class: 'idle muted' }, 'No query is running.')));
  return h(Card, { title: 'Running', remark, controls: refresh }, h('div', { class: 'running' }, rows),
    load.data?.warnings?.map((warning) => h(Notice, { level: 'warning' }, warning)),
    stopping && h(Stop, { query: stopping, prefix, onClose }));
}

/** @param {Finished} query */
function keyOf(query) {
  return JSON.stringify([query.tenant, query.kind, query.query]);
}

/** @param {Top} top @param {string} sort @param {boolean} withTenant @param {(job: Job) => void} onBlock */
function finishedTable({ queries }, sort, withTenant, onBlock) {
  const duration = (/** @type {number} */ seconds) => formatRough(seconds, 'seconds');
  /** @type {(import('../parts/content.js').Column<Finished> & {sort: string})[]} */
  const figures = [
    { title: 'Total time', sort: 'total_time', cell: ({ totalSeconds }) => duration(totalSeconds) },
    { title: 'Longest', sort: 'max_time', cell: ({ maxSeconds }) => duration(maxSeconds) },
    { title: 'Peak memory', sort: 'peak_bytes', cell: ({ peakBytes }) => formatValue(peakBytes, 'bytes') },
    { title: 'Samples read', sort: 'samples', cell: ({ samples }) => formatNumber(samples) },
    { title: 'Runs', sort: 'count', cell: ({ count }) => formatNumber(count) },
    { title: 'Failures', sort: 'failures', cell: ({ failures }) =>
      failures > 0 ? h(Sign, { level: 'critical' }, formatNumber(failures)) : '0' },
    { title: 'CPU time', sort: 'cpu_time', cell: ({ cpuSeconds }) => duration(cpuSeconds) },
  ];
  const describe = (/** @type {Finished} */ query) => [
    queryCell(query, withTenant, formatCount(query.count, 'run')),
    query.lastError && h('p', { class: 'query-error critical small', title: query.lastError },
      `Last error: ${query.lastError}`),
  ];
  return table({
    label: 'Finished queries', rows: queries, sort, onSort: (next) => setParams({ sort: next }, { push: true }),
    rowKey: keyOf,
    columns: [
      { title: 'Query', cell: describe },
      ...figures.map((column) => ({ ...column, numeric: true, wide: column.sort !== sort })),
      { title: 'Last run', numeric: true, wide: true, cell: ({ lastRun }) => h(When, { time: lastRun }) },
      { title: 'Action', untitled: true, numeric: true, wide: true, cell: (job) =>
        isOperator() && explainLink(job) && job.caller !== 'ruler' && !job.tenant.includes('|')
          && h(Button, { onClick: () => onBlock(job) }, 'Block…') },
    ],
  });
}

export function Screen() {
  const prefix = isOperator() && chosen('scope', SCOPES) === 'all' ? 'admin' : 'status';
  const [sort, since] = [choice('sort', SORTS), chosen('since', PERIODS)];
  /** @type {import('../core/api.js').Load<Top>} */
  const load = useLoad((signal) =>
    call(`${prefix}/top_queries`, { all_nodes: 'true', sort, since, limit: PAGE_SIZE }, { signal }),
  [prefix, sort, since], { live: 'poll' });
  const [blocking, setBlocking] = useState(/** @type {Job | undefined} */ (undefined));
  const only = prefix === 'admin' ? undefined : effectiveTenant.value;
  const csv = () =>
    [[...CSV_FIELDS], ...(load.data?.queries ?? []).map((query) => CSV_FIELDS.map((field) => query[field]))];
  const controls = [
    h(CsvButton, { name: 'queries', rows: csv }), h(Choice, { name: 'since', label: 'Period', options: PERIODS }),
  ];
  const keysOf = (/** @type {Top} */ top) => top.queries.map(keyOf);
  const remark = load.data && ['finished since ', h(When, { time: load.data.start })];
  return h(Fragment, null,
    isOperator() && h('div', null, h(Choice, { name: 'scope', label: 'Tenants', options: SCOPES })),
    h(RunningQueries, { prefix, onStop: load.reload }),
    blocking ? h(Block, { job: blocking, onClose: () => setBlocking(undefined) })
      : isOperator() && only !== '' && !only?.includes('|') && h(BlockedQueries, { only }),
    h(Card, { title: 'Most expensive', remark, controls }, useSteadyList(load, keysOf, (top) => top.total === 0
      ? h(Empty, { title: 'No query has finished in this period' },
        h('p', null, h('a', { href: href('explore') }, 'Run one in Explore')))
      : [finishedTable(top, sort, prefix === 'admin', setBlocking), h(Footnote, null,
        `${formatNumber(top.queries.length)} of ${formatCount(top.total, 'distinct query', 'distinct queries')}. `,
        'Runs of the same text are added up; the range is that of the last run.',
        !top.complete && ' A node is silent, started later or has dropped cheap queries, so sums may be too low.')])));
}
