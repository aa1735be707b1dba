/**
 * The first screen: the jobs and their health, or with `match` in the URL the graphs of some series.
 *
 * *Invariants:* it reads only series, so it shows what the caller may read, whoever scraped it; a job without `up` is
 * never called well; no query counts as a use of a metric.
 * *Not here:* the graphs (grid.js); the scrapes of this cluster (targets/).
 */

import { Fragment, h, useEffect, useState } from '../vendor/libs.js';
import { call, LONG_SPACING_SECONDS, loadSpacing, loadTimeLimits, maySee, useLoad } from '../core/api.js';
import { formatCount, formatNumber } from '../core/format.js';
import { formatMatcher, selector } from '../core/promql.js';
import { href, hrefWith, minute, now, param, params, setParams } from '../core/state.js';
import {
  Empty, Failure, lazy, Notice, RemoteWrite, RowLink, severityLevel, Sign, useSteadyList, warningNotice,
} from '../parts/content.js';
import { SearchField } from '../parts/controls.js';
import { offset, Pages } from '../parts/params.js';

/**
 * @typedef {{metric: import('../core/promql.js').Labels, value: [number, string], values: [number, string][]}} Row
 * @typedef {object} Job
 * @property {string} name
 * @property {number} up targets, like `down`
 * @property {number} down
 * @property {number} expected the targets that reported in the last hour, and were not removed
 * @property {number} [spacing] the seconds between its samples, if they are rare
 * @property {{critical: number, warning: number, info: number}} alerts
 * @property {(number | undefined)[]} past the share of its targets that were up in each slot; empty without `up`
 */

const Grid = lazy(async () => (await import('./grid.js')).Grid);

const OWN_JOB = 'metrolith';
const PAGE_JOBS = 60;
const SLOTS = 30;
const SLOT_SECONDS = 120;
/**
 * With this lookback, `up` also has the targets that have gone quiet. One that was removed on purpose stays out, since
 * its series ends with a staleness marker.
 */
export const MISSING_SECONDS = SLOTS * SLOT_SECONDS;
/** The list waits this long for the last hour, which may add jobs and so move the others. */
const PAST_WAIT_MS = 2000;
const MAX_SLOW_JOBS = 30;
const SEVERITIES = /** @type {const} */ (['critical', 'warning', 'info']);

/** Counts targets by state. One whose probe fails is down. @param {import('../core/promql.js').Matcher[]} matchers */
function statesQuery(matchers) {
  const [up, probe] = ['up', 'probe_success'].map((name) => selector(name, matchers));
  return `count_values by (job) ("up", (${probe} and ${up}) or ${up})`;
}

/** @param {AbortSignal} signal */
async function loadPresent(signal) {
  const queries = [
    { query: statesQuery([]) },
    { query: 'count by (job) (up)', lookback_delta: MISSING_SECONDS },
    { query: 'count by (job, severity) (ALERTS{alertstate="firing"})' },
  ];
  const warnings = new Set();
  /** @type {Row[][]} */
  const rows = await Promise.all(queries.map(async (query) =>
    (await call('query', { ...query, track: 'false' }, { signal, warnings })).result));
  return { rows, warnings };
}

/**
 * The jobs whose samples are too rare for the usual lookback, with the states of their targets.
 * @param {number} longest the limit on a query @param {AbortSignal} signal
 * @returns {Promise<{name: string, spacing: number, states: Row[]}[]>}
 */
async function loadSlowJobs(longest, signal) {
  const span = Math.floor(Math.min(SLOTS * SLOT_SECONDS, longest));
  const counts = `max by (job) (count_over_time(up{job!=""}[${span}s])) < ${span / LONG_SPACING_SECONDS}`;
  /** @type {{result: Row[]}} */
  const { result } = await call('query', { query: `bottomk(${MAX_SLOW_JOBS}, ${counts})`, track: 'false' }, { signal });
  const found = await Promise.all(result.map(async ({ metric: { job: name } }) => {
    const matchers = [{ name: 'job', op: '=', value: name }];
    const { spacing } = await loadSpacing(selector('up', matchers), now(), longest, signal);
    if (spacing <= LONG_SPACING_SECONDS) return [];
    const query = { query: statesQuery(matchers), lookback_delta: 2 * spacing, track: 'false' };
    return [{ name, spacing, states: (await call('query', query, { signal })).result }];
  }));
  return found.flat();
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<{names: string[], rows: Row[], end: number, slow: Awaited<ReturnType<typeof loadSlowJobs>>}>}
 */
async function loadPast(signal) {
  const { length } = await loadTimeLimits(signal);
  const end = Math.ceil(now() / SLOT_SECONDS) * SLOT_SECONDS;
  const start = end - SLOT_SECONDS * Math.min(SLOTS - 1, Math.floor(length / SLOT_SECONDS));
  const query = `avg by (job) (min_over_time(up[${SLOT_SECONDS}s]) or up)`;
  const [names, { result }, slow] = await Promise.all([
    call('label/job/values', { start, end, track: 'false' }, { signal }),
    call('query_range', { query, start, end, step: SLOT_SECONDS, track: 'false' }, { signal }),
    loadSlowJobs(length, signal),
  ]);
  return { names, rows: result, end, slow };
}

/** @param {Job} job @returns {{level: import('../parts/content.js').Level, text: string, trouble: number}} */
function healthOf({ up, down, expected, past }) {
  if (up + down === 0) {
    return past.length + expected > 0 ? { level: 'warning', text: 'No longer reports', trouble: 1 }
      : { level: 'unknown', text: 'Health unknown without “up”', trouble: 0 };
  }
  const all = Math.max(expected, up + down);
  if (up === all) return { level: 'well', text: `${formatCount(up, 'target')} up`, trouble: 0 };
  const missing = all - up - down;
  const share = `${formatNumber(down || missing)} of ${formatCount(all, 'target')} ${down ? 'down' : 'missing'}`;
  const text = down && missing ? `${share}, ${formatNumber(missing)} missing` : share;
  return up > 0 ? { level: 'warning', text, trouble: 1 } : { level: 'critical', text, trouble: 2 };
}

/** Trouble first, and Metrolith last. @param {Row[][]} present @param {Awaited<ReturnType<typeof loadPast>>} [past] */
function toJobs([targets, expected, alerts], { names, rows, end, slow } = { names: [], rows: [], end: 0, slow: [] }) {
  /** @type {Map<string, Job>} */
  const jobs = new Map();
  const jobOf = (name = '') => {
    const job = jobs.get(name)
      ?? { name, up: 0, down: 0, expected: 0, alerts: { critical: 0, warning: 0, info: 0 }, past: [] };
    if (name) jobs.set(name, job);
    return job;
  };
  names.forEach(jobOf);
  for (const { name, spacing } of slow) jobOf(name).spacing = spacing;
  const all = [...targets.filter(({ metric }) => !jobOf(metric.job).spacing), ...slow.flatMap(({ states }) => states)];
  for (const { metric, value } of all) jobOf(metric.job)[metric.up === '0' ? 'down' : 'up'] += Number(value[1]);
  for (const { metric, value } of expected) jobOf(metric.job).expected = Number(value[1]);
  for (const { metric, value } of alerts) jobOf(metric.job).alerts[severityLevel(metric.severity)] += Number(value[1]);
  for (const { metric, values } of rows) {
    const shares = new Map(values.map(([time, share]) => [SLOTS - 1 - (end - time) / SLOT_SECONDS, Number(share)]));
    jobOf(metric.job).past = Array.from({ length: SLOTS }, (_, slot) => shares.get(slot));
  }
  const trouble = (/** @type {Job} */ job) =>
    Math.max(healthOf(job).trouble, job.alerts.critical && 2, job.alerts.warning && 1, job.alerts.info && 0.5)
    || -Number(job.name === OWN_JOB);
  return [...jobs.values()].sort((a, b) => trouble(b) - trouble(a) || a.name.localeCompare(b.name));
}

/** @param {Job} job */
function Past({ past }) {
  const tones = Array.from({ length: SLOTS }, (_, slot) => past[slot])
    .map((share) => (share === undefined ? '' : share >= 1 ? 'well' : share > 0 ? 'warning' : 'critical'));
  const failures = past.some((share = 1) => share < 1) ? 'Scrapes failed' : 'No failed scrape is known';
  const title = `${failures} in the last hour`;
  return h('div', { class: 'job-past', role: 'img', title }, tones.map((tone) => h('span', { class: tone })));
}

/** In an hour, the first samples of a new job would be a dot, and so would a slow job. @param {Job} job */
function firstView({ spacing, past, up, down }) {
  if (spacing) return { from: spacing > 900 ? 'now-24h' : 'now-6h' };
  const first = past.findIndex((share) => share !== undefined);
  const age = first >= 0 ? SLOT_SECONDS * (SLOTS - first) : up + down > 0 ? 0 : Infinity;
  return age <= 300 ? { from: 'now-5m', refresh: '5s' } : age <= 900 ? { from: 'now-15m', refresh: '15s' } : {};
}

/** @param {Job} job */
function JobCard(job) {
  const { level, text } = healthOf(job);
  const match = formatMatcher({ name: 'job', op: '=', value: job.name });
  const view = param('from') ? {} : firstView(job);
  const worst = SEVERITIES.find((severity) => job.alerts[severity] > 0);
  const firing = SEVERITIES.reduce((sum, severity) => sum + job.alerts[severity], 0);
  const alerts = worst && h(Sign, { level: worst }, formatCount(firing, 'alert'));
  return h('li', { class: 'card job' },
    h('h2', null, h(RowLink, { href: hrefWith({ match, ...view, search: null, offset: null }) }, job.name)),
    h('div', { class: 'bar' }, h('span', { class: 'grow' }, h(Sign, { level }, text)),
      alerts && maySee('team') ? h('a', { href: href('alerts', { match }) }, alerts) : alerts),
    h(Past, job));
}

function NoJobs() {
  return h('div', { class: 'card' }, h(Empty, { title: 'No job of yours has recent samples' }, maySee('team') && [
    h('p', null, h('a', { href: href('targets') }, 'Let Metrolith scrape a target'),
      ', or add this to the configuration of Prometheus:'),
    h(RemoteWrite, null),
    h('p', null, 'Older series and those without a job are in ', h('a', { href: href('metrics') }, 'Metrics'), '.'),
  ]));
}

function Jobs() {
  const present = useLoad(loadPresent, [], { live: 'poll' });
  const past = useLoad(loadPast, []);
  const [hasWaited, setWaited] = useState(false);
  useEffect(() => {
    const timer = setTimeout(setWaited, PAST_WAIT_MS, true);
    return () => clearTimeout(timer);
  }, []);
  // Aborting the running call would starve it on a busy node.
  useEffect(() => { if (!past.loading) past.reload(); }, [minute.value]);
  const all = present.data && (past.key || hasWaited) ? toJobs(present.data.rows, past.data) : undefined;
  const found = all?.filter(({ name }) => name.toLowerCase().includes(param('search').trim().toLowerCase()));
  const list = useSteadyList({ ...present, data: found, key: param('search') }, (jobs) => jobs.map(({ name }) => name),
    (jobs) => h('div', { class: 'stack' },
      jobs.length > 0 && h('ul', { class: 'jobs', 'aria-label': 'Jobs' },
        jobs.slice(offset(), offset() + PAGE_JOBS).map((job) => h(JobCard, { ...job, key: job.name }))),
      jobs.length > 0 && h('p', { class: 'muted small' },
        'Open a job to see its graphs. The bars cover the last hour; tall ones mark failed scrapes.'),
      h(Pages, { total: jobs.length, size: PAGE_JOBS }),
      past.data && all?.every(({ name }) => name === OWN_JOB) ? h(NoJobs, null)
        : past.key && jobs.length === 0 && h(Empty, { title: 'No job matches' })));
  const onInput = (/** @type {string} */ search) => setParams({ search, offset: null });
  return h(Fragment, null,
    param('at') && h(Notice, { level: 'info' }, 'Choose the job in which to look for changes.'),
    h('div', { class: 'bar' }, h(SearchField, { label: 'Search jobs', value: param('search'), onInput })),
    past.error && !present.error && h(Failure, { error: past.error, onRetry: past.reload }, 'Jobs may be missing.'),
    warningNotice(present.data?.warnings), list,
    all && !past.key && h('p', { class: 'muted', role: 'status' }, 'The last hour is loading. Jobs may be missing.'));
}

export function Screen() {
  return params('match').length > 0 ? h(Grid, null) : h(Jobs, null);
}
