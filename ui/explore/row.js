/**
 * One query of Explore: its field, its menu, and the errors and notes below it. The row also runs the query.
 *
 * *Invariants:* the node has the last word: the grammar's objection is not shown for a text that the node has run,
 * and a remedy is offered only once the node has parsed its outcome.
 * *Not here:* results (panels.js, views.js).
 */

import { h, useLayoutEffect, useState } from '../vendor/libs.js';
import { ApiError, call, mayEditRules, maySee, tenant, tenants, useLoad } from '../core/api.js';
import { formatCount, formatDuration, formatNumber, shellQuote } from '../core/format.js';
import { offsetOf, placeAt, syntaxProblem } from '../core/promql.js';
import { currentRange, href, hrefWith, orReload, param, preference } from '../core/state.js';
import { toDuration, toRfc3339 } from '../core/time.js';
import { QueryField } from '../editor/field.js';
import { errorText, formatAge, Sign } from '../parts/content.js';
import { Button, copyText, Menu } from '../parts/controls.js';

/** @typedef {import('./run.js').Result} Result */
/** @typedef {import('../core/promql.js').Problem} Problem */
/** @typedef {{result?: Result, loading: boolean, failed: boolean, stop: () => void}} RowState */

/**
 * @typedef {object} RowProps
 * @property {string} letter
 * @property {string} text as it is typed
 * @property {string} query as it was last run
 * @property {import('./run.js').Job | undefined} job
 * @property {number} runs changes whenever the queries are to run again
 * @property {boolean} hidden
 * @property {(text: string) => void} onInput
 * @property {(text: string) => void} onReplace sets the text and runs it
 * @property {() => void} onRun
 * @property {() => void} onHide
 * @property {(() => void) | undefined} onDuplicate
 * @property {() => void} onRemove
 * @property {(state: RowState | undefined) => void} onState
 */

const MAX_RECENT = 30;
const recent = preference('recentQueries', '[]');

function loadRunner() {
  return orReload(import('./run.js'));
}

/** @returns {[tenant: string, query: string][]} */
function recentEntries() {
  return JSON.parse(recent.value);
}

/** @param {string} query */
function remember(query) {
  const others = recentEntries().filter(([name, other]) => name !== tenant.value || other !== query);
  recent.value = JSON.stringify([[tenant.value, query], ...others].slice(0, MAX_RECENT));
}

/** The same query for `metrolith query`. @param {string} query @param {import('./run.js').Job} job */
function commandLine(query, { kind, range, step }) {
  const times = kind === 'table'
    ? ['--time', toRfc3339(range.to)]
    : ['--start', toRfc3339(range.from), '--end', toRfc3339(range.to), '--step', toDuration(step)];
  const target = ['--url', new URL('..', location.href).href, ...(tenant.value ? ['--tenant', tenant.value] : [])];
  return ['metrolith', 'query', ...target, ...times, '--', query].map(shellQuote).join(' ');
}

/** @param {{level: import('../parts/content.js').Level, children?: import('preact').ComponentChildren}} props */
function Remark({ level, children }) {
  return h('div',
    { class: `remark ${level === 'unknown' ? 'muted' : level}`, role: level === 'critical' ? 'alert' : 'status' },
    h(Sign, { level }), h('p', null, children));
}

/** @param {{result: Result}} props */
function Absence({ result }) {
  const { data, error, loading } =
    useLoad(async (signal) => (await loadRunner()).explainAbsence(result, signal), [result.query, result.job]);
  return h(Remark, { level: 'unknown' }, 'No result. ', !loading && (error?.message ?? data));
}

/** A link of Prometheus opens a table, so this leads on to its alert. @param {{result: Result}} props */
function Origin({ result }) {
  const { data = [], error, loading } =
    useLoad(async (signal) => (await loadRunner()).rulesOf(result, signal), [result.query]);
  if (error) return h(Remark, { level: 'unknown' }, `The alerts of this query are unknown: ${error.message}`);
  return !loading && data.length > 0 && h(Remark, { level: 'info' }, 'An alerting rule has this query. ',
    data.map(({ id, name }) => [h('a', { href: href('alerts', { rule: id }) }, `Open the alert ${name}`), ' · ']),
    h('a', { href: hrefWith({ view: null }) }, 'Show the graph'));
}

/** @param {{result: Result}} props */
function Notes({ result }) {
  const withPlace = (/** @type {string} */ note) => note.replace(/(?<=\()\d+:\d+(?=\)$)/,
    (position) => placeAt(result.query, offsetOf(result.query, position)).toLowerCase());
  return [
    result.truncated && h(Remark, { level: 'warning' },
      `Only the first ${formatNumber(result.maxSeries)} series are shown. Add matchers, aggregate, or use topk.`),
    result.warnings.map((warning) => h(Remark, { level: 'warning' }, withPlace(warning))),
    result.infos.map((info) => h(Remark, { level: 'info' }, withPlace(info))),
    result.seriesCount === 0 && h(Absence, { result }),
    result.job.kind === 'table' && tenants.value.length === 1 && h(Origin, { result }),
  ];
}

/** @param {{text: string, message: string, onReplace: (text: string) => void}} props */
function SyntaxRemark({ text, message, onReplace }) {
  const { data: remedy, loading } = useLoad(async (signal) => (await loadRunner()).findRemedy(text, signal), [text]);
  if (loading || !remedy) return h(Remark, { level: 'critical' }, message);
  return h(Remark, { level: 'critical' }, remedy.message, ' ',
    h(Button, { kind: 'link', onClick: () => onReplace(remedy.fixed) }, remedy.action));
}

/** @param {{error: Error, keptSince?: number}} props */
function ErrorRemark({ error, keptSince }) {
  const type = /invalid expression type "(.+)" for range query/.exec(error.message)?.[1];
  if (type) {
    return h(Remark, { level: 'critical' }, `Only the table can show a ${type}. `,
      type === 'range vector' && 'For a graph, remove the range, or apply a function such as rate. ',
      h('a', { href: hrefWith({ view: 'table' }) }, 'Show the table'));
  }
  const isUnavailable = error instanceof ApiError && error.status === 503 && !param('partial');
  return h(Remark, { level: 'critical' }, errorText(error, Boolean(keptSince)),
    keptSince && ` The result below is ${formatAge(keptSince)} old.`, ' ',
    isUnavailable && h('a', { href: hrefWith({ partial: true }) }, 'Ask for what is there'));
}

/** @param {RowProps & {onError: (error: Error) => void}} props */
function RowMenu({ letter, text, job, hidden, onReplace, onHide, onDuplicate, onRemove, onError }) {
  const format = () => {
    // The URL holds the rows, so a late answer must not replace what was typed or opened since.
    const startedAt = location.href;
    call('format_query', { query: text }, { method: 'POST' })
      .then((formatted) => location.href === startedAt && onReplace(formatted), onError);
  };
  const withText = [
    { text: 'Format', run: format },
    ...(maySee('tenant') ? [{ text: 'Explain', href: hrefWith({ view: 'explain' }) }] : []),
    ...(mayEditRules() ? [{ text: 'New rule', href: href('rules', { new: true, q: text }) }] : []),
    ...(job ? [{ text: 'Copy as command', run: () => copyText(commandLine(text, job)) }] : []),
    ...(onDuplicate ? [{ text: 'Duplicate', run: onDuplicate }] : []),
  ];
  const items = [
    ...(text.trim() ? withText : []), { text: hidden ? 'Show' : 'Hide', run: onHide },
    { text: 'Remove', run: onRemove },
  ];
  return h(Menu, { kind: 'bare', icon: 'more', label: `More for ${letter}`, items });
}

/** Runs the row's query, and tells the screen its state. @param {RowProps} props */
function useResult({ query, job, runs, hidden, onState }) {
  const isActive = Boolean(query.trim()) && !hidden;
  const load = useLoad(async (signal) => {
    if (!isActive || !job) return undefined;
    const result = await (await loadRunner()).runQuery(query, job, signal);
    // The tenant may have changed while the answer was parsed.
    signal.throwIfAborted();
    remember(query);
    return result;
  }, [query, runs, hidden], { keepsData: true });
  // After an error, only a result of the same query is worth keeping.
  const isShown = isActive && load.data?.job.kind === job?.kind && (!load.error || load.data?.query === query);
  const result = isShown ? load.data : undefined;
  const loading = isActive && load.loading;
  useLayoutEffect(() => onState({ result, loading, failed: Boolean(load.error), stop: load.stop }),
    [result, loading, load.error]);
  useLayoutEffect(() => () => onState(undefined), []);
  return { ...load, result, loading };
}

/** @param {RowProps} props */
export function Row(props) {
  const { letter, text, query, hidden, onInput, onRun, onReplace, onHide } = props;
  const { result, loading, error: runError, loadedAt } = useResult(props);
  const [objection, setObjection] = useState(/** @type {Problem | undefined} */ (undefined));
  const [menuError, setMenuError] = useState(/** @type {{text: string, error: Error} | undefined} */ (undefined));
  const isEdited = text !== query;
  const error = menuError?.text === text ? menuError.error : isEdited ? undefined : runError;
  let problem = error && syntaxProblem(text, error.message)?.message;
  if (isEdited && objection && !error) problem = `${placeAt(text, objection.offset)}: ${objection.message}`;
  let status = loading ? 'running' : text.trim() && 'not run';
  if (result && !loading && !isEdited && !error) {
    const time = formatDuration(result.stats?.timings.execTotalTime ?? 0);
    status = `${formatCount(result.seriesCount, 'series', 'series')} · ${time}`;
  }
  const range = () => {
    const current = currentRange();
    return typeof current === 'string' ? undefined : current;
  };
  const recentQueries = () => recentEntries().filter(([name]) => name === tenant.value).map(([, other]) => other);
  return h('div', { class: 'query' },
    h('b', { class: 'letter' }, letter),
    h(QueryField, {
      label: `Query ${letter}`, value: text, onInput, onEnter: onRun, onProblem: setObjection, range,
      recent: recentQueries,
    }),
    h('div', { class: 'query-actions' },
      h('span', { class: 'wide' }, hidden ? 'hidden' : status),
      h(Button, {
        kind: 'bare', class: hidden ? '' : 'wide', icon: hidden ? 'hidden' : 'eye', onClick: onHide,
        label: `${hidden ? 'Show' : 'Hide'} ${letter}`,
      }),
      h(RowMenu, { ...props, onError: (cause) => setMenuError({ text, error: cause }) })),
    problem
      ? h(SyntaxRemark, { text, message: problem, onReplace })
      : error && h(ErrorRemark, { error, keptSince: result && loadedAt }),
    result?.query === query && h(Notes, { result }));
}
