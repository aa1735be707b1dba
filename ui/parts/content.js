/**
 * Content: tables, labels, times, severities, and the empty, loading, partial and failed states of a screen.
 *
 * *Invariants:* foreign text becomes text nodes only; colour is never the only sign of a state.
 * *Not here:* buttons and fields (controls.js); graphs (graph/).
 */

import { Fragment, h, useEffect, useRef, useState } from '../vendor/libs.js';
import { ApiError, tenant, useLoad } from '../core/api.js';
import { formatCount, formatDuration, formatNumber, toCsv, toSentence } from '../core/format.js';
import { tokenize } from '../core/promql.js';
import { minute, now, orReload, zone } from '../core/state.js';
import { formatMoment, formatWhen, toRfc3339 } from '../core/time.js';
import { Button, classes, CopyButton, download, Icon } from './controls.js';

/** @typedef {import('./controls.js').Children} Children */
/** @typedef {keyof typeof SIGNS} Level */

/** The mouse counts as gone once it has rested this long, so that a parked one hides no row. */
const MOUSE_REST_MS = 5000;
const SHOWN_WARNINGS = 3;

/** The icon and the colour class of each level. */
const SIGNS = /** @type {const} */ ({
  critical: ['critical', 'critical'],
  warning: ['warning', 'warning'],
  info: ['info', 'info'],
  well: ['well', 'well'],
  unknown: ['unknown', 'muted'],
  pending: ['clock', 'muted'],
  silenced: ['silenced', 'muted'],
  inhibited: ['fork', 'muted'],
});

/** The level of a `severity` label. @param {string | undefined} severity @returns {'critical' | 'warning' | 'info'} */
export function severityLevel(severity = '') {
  if (/^(critical|page|error|emergency|fatal|p0|p1)$/i.test(severity)) return 'critical';
  return /^(warning|warn|p2|p3)$/i.test(severity) ? 'warning' : 'info';
}

/**
 * A level as colour and shape, with the children as its word. Without them, a screen reader says `label`.
 * @param {{level: Level, label?: string, children?: Children}} props
 */
export function Sign({ level, label = level, children }) {
  const [name, colour] = SIGNS[level];
  return h('span', { class: `sign ${colour}` }, h(Icon, { name, label: children ? undefined : label }), children);
}

/** Labels as chips. @param {{labels: import('../core/promql.js').Labels}} props */
export function LabelChips({ labels }) {
  return h('span', { class: 'labels' },
    Object.entries(labels).map(([name, value]) => h('span', { class: 'chip' }, `${name}=${value}`)));
}

/** A query in the colours of the editor. @param {{query: string, block?: boolean}} props */
export function Query({ query, block }) {
  return h(block ? 'pre' : 'code', null, tokenize(query).map(({ kind, text }) =>
    kind === 'other' || kind === 'metric' ? text : h('span', { class: `token-${kind}` }, text)));
}

/** Text to paste elsewhere, with a button that copies it. @param {{text: string}} props */
export function Snippet({ text }) {
  return h('div', { class: 'snippet' }, h('pre', null, text), h(CopyButton, { text, kind: 'bare', label: 'Copy' }));
}

/** The configuration with which Prometheus writes to this node and tenant. */
export function RemoteWrite() {
  const header = tenant.value && `\n    headers: {X-Scope-OrgID: ${JSON.stringify(tenant.value)}}`;
  return h(Snippet, { text: `remote_write:\n  - url: ${new URL('../api/v1/write', location.href)}${header}` });
}

/** The time since or until a moment: seconds at first, then whole minutes. @param {number} time */
export function formatAge(time) {
  const age = Math.abs(Math.max(minute.value, now()) - time);
  return formatDuration(age < 60 ? Math.round(age) : Math.floor(age / 60) * 60);
}

/** `34 min`, with the moment on hover. @param {{time: number}} props Unix seconds */
export function Age({ time }) {
  return h('time', { dateTime: toRfc3339(time), title: formatMoment(time, zone.value) }, formatAge(time));
}

/** `12:46`, with the date unless it is today, and the age on hover. @param {{time: number, seconds?: boolean}} props */
export function When({ time, seconds }) {
  const age = time > now() ? `in ${formatAge(time)}` : `${formatAge(time)} ago`;
  return h('time', { dateTime: toRfc3339(time), title: `${formatMoment(time, zone.value)}, ${age}` },
    formatWhen(time, zone.value, minute.value, seconds));
}

/**
 * @template Row
 * @typedef {object} Column
 * @property {string} title
 * @property {(row: Row) => Children} cell
 * @property {boolean} [numeric] right-aligned
 * @property {boolean} [wide] left out on a phone
 * @property {boolean} [untitled] only screen readers get the title
 * @property {string} [sort] the value passed to `onSort`; it makes the title a button
 */

/**
 * @template Row
 * @typedef {object} TableProps
 * @property {string} label
 * @property {Column<Row>[]} columns
 * @property {Row[]} rows one page of them
 * @property {(row: Row) => string} [rowKey]
 * @property {(row: Row) => boolean} [isSelected]
 * @property {string} [sort]
 * @property {boolean} [ascending] the direction of `sort`; by default numbers descend and text ascends
 * @property {(sort: string) => void} [onSort]
 */

/**
 * A table. It is a function rather than a component because `h` cannot infer `Row`.
 * @template Row @param {TableProps<Row>} props
 */
export function table({ label, columns, rows, rowKey, isSelected, sort, ascending, onSort }) {
  const cellClass = (/** @type {Column<Row>} */ column) => classes(column.numeric && 'num', column.wide && 'wide');
  const head = columns.map((column) => {
    const key = column.sort;
    const isSorted = key !== undefined && key === sort;
    const up = ascending ?? !column.numeric;
    const title = key === undefined
      ? h('span', { class: classes(column.untitled && 'unseen') }, column.title)
      : h('button', { type: 'button', onClick: () => onSort?.(key) },
        column.title, isSorted && h(Icon, { name: up ? 'up' : 'down' }));
    const order = up ? 'ascending' : 'descending';
    return h('th', { scope: 'col', class: cellClass(column), 'aria-sort': isSorted ? order : undefined }, title);
  });
  return h('table', { class: 'table', 'aria-label': label },
    h('thead', null, h('tr', null, head)),
    h('tbody', null, rows.map((row) => h('tr', { key: rowKey?.(row), class: classes(isSelected?.(row) && 'selected') },
      columns.map((column) => h('td', { class: cellClass(column) }, column.cell(row)))))));
}

/** The link that opens a row; `j` and `k` move between these. @param {{href: string, children?: Children}} props */
export function RowLink({ href, children }) {
  return h('a', { href, class: 'row-link', 'data-row': true }, children);
}

/**
 * `101–200 of 7,000` with buttons; nothing if one page holds all rows.
 * @param {{offset: number, size: number, total: number, onChange: (offset: number) => void, label?: string}} props
 */
export function Pager({ offset, size, total, onChange, label = 'page' }) {
  if (offset === 0 && total <= size) return null;
  const [first, last] = [offset + 1, offset + size].map((row) => formatNumber(Math.min(row, total)));
  const back = () => onChange(Math.max(0, Math.min(offset, total) - size));
  const forward = () => onChange(offset + size);
  return h('div', { class: 'pager' },
    h('span', { class: 'muted', role: 'status' }, `${first}–${last} of ${formatNumber(total)}`),
    h(Button, { icon: 'left', label: `Previous ${label}`, disabled: offset === 0, onClick: back }),
    h(Button, { icon: 'right', label: `Next ${label}`, disabled: offset + size >= total, onClick: forward }));
}

/** Saves rows, the first being the titles, as `name.csv`. @param {{name: string, rows: () => unknown[][]}} props */
export function CsvButton({ name, rows }) {
  return h(Button, { kind: 'bare', icon: 'download', onClick: () => download(`${name}.csv`, toCsv(rows())) }, 'CSV');
}

/**
 * Says why there is nothing to show; the children say what to do.
 * @param {{title: string, children?: Children}} props
 */
export function Empty({ title, children }) {
  return h('div', { class: 'empty stack' }, h('h2', null, title), children);
}

/** A coloured line; `warning` names what a partial answer lacks. @param {{level: Level, children?: Children}} props */
export function Notice({ level, children }) {
  return h('div', { class: `notice notice-${level}`, role: level === 'critical' ? 'alert' : 'status' },
    h(Sign, { level }), h('div', { class: 'grow' }, children));
}

/** The warnings of the node's answers, if there are any. @param {Iterable<string>} [warnings] */
export function warningNotice(warnings = []) {
  const lines = [...new Set(warnings)].map((warning) => h('p', null, toSentence(warning)));
  const more = lines.splice(SHOWN_WARNINGS);
  return lines.length > 0 && h(Notice, { level: 'warning' }, lines,
    more.length > 0 && h('details', null, h('summary', null, `${formatNumber(more.length)} more`), more));
}

/** Counts down the seconds that the node asked to wait. @param {{error: ApiError}} props */
function Countdown({ error }) {
  const [, tick] = useState(0);
  const left = Math.ceil(error.retryAt - now());
  useEffect(() => {
    const timer = left > 0 ? setTimeout(tick, 1000, now()) : undefined;
    return () => clearTimeout(timer);
  });
  return left > 0 ? h('span', { 'aria-hidden': true }, ` The node asks to wait ${formatCount(left, 'second')}.`) : null;
}

/** An error's message and the wait that it asks for. @param {Error} error */
export function errorText(error, isFollowed = false) {
  const isWaiting = error instanceof ApiError && error.retryAt > now();
  return [isFollowed || isWaiting ? toSentence(error.message) : error.message, isWaiting && h(Countdown, { error })];
}

/** An error in the node's own words. @param {{error: Error, onRetry?: () => void, children?: Children}} props */
export function Failure({ error, onRetry, children }) {
  return h(Notice, { level: 'critical' }, errorText(error, Boolean(children)), ' ',
    children, ' ', onRetry && h(Button, { kind: 'link', onClick: onRetry }, 'Try again'));
}

/**
 * Shows a `useLoad`: grey rows at first, then `show(data)`. After an error the old data stays, with its age.
 * @template T @param {import('../core/api.js').Load<T>} load @param {(data: T) => Children} show
 */
export function loaded({ data, error, loadedAt, reload }, show) {
  const age = data !== undefined && `The data below is ${formatAge(loadedAt)} old.`;
  const placeholder = !error && h('div', { class: 'skeleton', role: 'status', 'aria-label': 'Loading' });
  return h(Fragment, null,
    error && h(Failure, { error, onRetry: reload }, age),
    data === undefined ? placeholder : show(data));
}

/**
 * Like `loaded`, for a live list: while the mouse moves over it, a refresh that would move its rows waits, and "3 new"
 * says so. `show` also gets the time of its data.
 * @template T @param {import('../core/api.js').Load<T>} load @param {(data: T) => string[]} keysOf of the rows
 * @param {(data: T, loadedAt: number) => Children} show
 */
export function useSteadyList(load, keysOf, show) {
  const [isPointing, setPointing] = useState(false);
  const [shown, timer] = [useRef(load), useRef(0)];
  useEffect(() => () => clearTimeout(timer.current), []);
  const onPointerMove = (/** @type {PointerEvent} */ event) => {
    clearTimeout(timer.current);
    timer.current = window.setTimeout(setPointing, MOUSE_REST_MS, false);
    setPointing(event.pointerType === 'mouse');
  };
  const [before, after] = [shown.current, load].map(({ data }) => (data === undefined ? [] : keysOf(data)));
  const isHeld = isPointing && shown.current.key === load.key && before.length > 0 && before.join() !== after.join();
  if (!isHeld) shown.current = load;
  const waiting = isHeld ? after.filter((key) => !before.includes(key)).length : 0;
  const { data, loadedAt } = shown.current;
  return loaded({ ...load, data, loadedAt }, (list) =>
    h('div', { onPointerMove, onPointerLeave: () => setPointing(false) }, show(list, loadedAt),
      h('div', { role: 'status' }, waiting > 0 && h('b', { class: 'waiting' }, `${formatNumber(waiting)} new`))));
}

/**
 * A component whose module is not needed for the first paint. Its screen names the module in `later`.
 * @template {object} Props @param {() => Promise<(props: Props) => Children>} load
 */
export function lazy(load) {
  /** @type {((props: Props) => Children) | undefined} */
  let component;
  return (/** @type {Props} */ props) => {
    const module = useLoad(async () => { component = await orReload(load()); }, []);
    return component ? h(component, props) : loaded(module, () => null);
  };
}

/** One without a remark has got all alerts. @param {import('../alertmanager/model.js').Outcomes} outcomes */
export function receiverNotes(outcomes = {}) {
  return Object.entries(outcomes).map(([receiver, { alerts, sent, failed, muted, discarded, error }]) => {
    const remarks = Object.entries({ failed, muted, discarded, waiting: alerts - sent - failed - muted - discarded })
      .filter(([, count]) => count > 0)
      .map(([word, count]) => (count < alerts ? `${formatNumber(count)} ${word}` : word));
    return h('span', { class: failed > 0 ? 'critical' : sent > 0 ? '' : 'muted', title: error ?? receiver },
      h('span', { class: 'host cut' }, receiver), remarks.length > 0 && ` (${remarks.join(', ')})`);
  });
}
