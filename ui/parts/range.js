/**
 * The control for the time range, which is `from` and `to` in the URL, and for `refresh`.
 *
 * *Invariants:* a relative range stays relative until it is moved or zoomed.
 * *Not here:* reading times (core/time.js).
 */

import { Fragment, h, signal, useEffect, useState } from '../vendor/libs.js';
import { loadTimeLimits, pendingLoads, useLoad } from '../core/api.js';
import { useKeys } from '../core/keys.js';
import { currentRange, now, param, rangeParams, setParams, zone } from '../core/state.js';
import { formatWhen, parseDuration, parseRange, parseTime, toDuration, toEditable, toRfc3339 } from '../core/time.js';
import { Notice } from './content.js';
import { Button, Form, Items, Menu, Popover, TextField } from './controls.js';

/** @typedef {import('../core/time.js').Range} Range */

const PRESETS = new Map([
  ['now-5m', '5 minutes'], ['now-15m', '15 minutes'], ['now-1h', 'hour'], ['now-6h', '6 hours'],
  ['now-24h', '24 hours'], ['now-7d', '7 days'], ['now-30d', '30 days'], ['now-1y', 'year'],
]);

const INTERVALS = ['', '5s', '15s', '30s', '1m', '5m'];
/** The last hour still fits a limit of one hour when the query starts a moment later. */
const REACH_SLACK_SECONDS = 60;

/** Counts the automatic refreshes. */
export const refreshes = signal(0);

/** The interval starts when the last answer has arrived, so slow queries never pile up. */
export function RefreshMenu() {
  const [every, isBusy] = [INTERVALS.find((text) => text === param('refresh')) ?? '', pendingLoads.value > 0];
  useEffect(() => {
    const seconds = isBusy ? undefined : parseDuration(every);
    const timer = seconds && setInterval(() => document.hidden || (refreshes.value += 1), 1000 * seconds);
    return () => clearInterval(timer);
  }, [every, isBusy]);
  const items = INTERVALS.map((refresh) =>
    ({ text: refresh ? `Every ${refresh}` : 'Off', checked: refresh === every, run: () => setParams({ refresh }) }));
  return h(Menu, { icon: 'refresh', label: `Refresh: ${every || 'off'}`, text: every, items });
}

/** Names the limit if it hides samples that are `reach` seconds old. @param {number} reach @param {number} lookback */
export function lookbackNote(reach, lookback) {
  return reach > lookback + REACH_SLACK_SECONDS
    && `The limit max_query_lookback hides samples older than ${toDuration(lookback)}.`;
}

/** The screen's own list reports a failure of the node. @param {{from: number}} props */
export function LookbackNotice({ from }) {
  const note = lookbackNote(now() - from, useLoad(loadTimeLimits, []).data?.lookback ?? Infinity);
  return note && h(Notice, { level: 'warning' }, note);
}

/** Shows a range in whole seconds, as a new entry of the browser's history. @param {Range} range */
export function setRange({ from, to }) {
  // The step follows from the length, so an hour must stay 3,600 s.
  const length = Math.max(1, Math.round(to - from));
  const end = Math.ceil(to);
  setParams(rangeParams({ from: end - length, to: end }), { push: true });
}

/** Doubles a range around its middle, without reaching further into the future. @param {Range} range */
export function zoomOut({ from, to }) {
  const end = Math.min(to + (to - from) / 2, Math.max(to, now()));
  setRange({ from: end - 2 * (to - from), to: end });
}

/** An end of the range as it is typed: relative, or on the wall clock. @param {string} text */
function editable(text) {
  const time = text.startsWith('now') ? undefined : parseTime(text, now(), zone.value);
  return time === undefined ? text : toEditable(time, zone.value);
}

/** @param {{from: string, to: string, close: () => void}} props */
function RangeForm({ close, ...current }) {
  const [from, setFrom] = useState(editable(current.from));
  const [to, setTo] = useState(editable(current.to));
  const [error, setError] = useState('');
  const onSubmit = () => {
    const range = parseRange(from, to, now(), zone.value);
    if (typeof range === 'string') return setError(range);
    const inUrl = (/** @type {string} */ text, /** @type {number} */ time) =>
      text.includes('now') ? text.trim() : toRfc3339(time);
    setParams({ from: inUrl(from, range.from), to: inUrl(to, range.to) }, { push: true });
    close();
  };
  return h(Form, { onSubmit },
    h(TextField, { label: `From (${zone.value})`, value: from, onInput: setFrom }),
    h(TextField, { label: 'To', value: to, onInput: setTo, error }),
    h(Button, { submit: true }, 'Apply'));
}

/** Earlier, the range, later; with the keys `[`, `]` and `-`. @param {{defaultFrom: string}} props */
export function RangePicker({ defaultFrom }) {
  const [from, to] = [param('from', defaultFrom), param('to', 'now')];
  const withRange = (/** @type {(range: Range) => void} */ use) => () => {
    const range = currentRange(defaultFrom);
    if (typeof range !== 'string') use(range);
  };
  const move = (/** @type {number} */ share) => withRange((range) => {
    const shift = share * (range.to - range.from);
    setRange({ from: range.from + shift, to: range.to + shift });
  });
  useKeys([
    { key: '[', help: 'Earlier', run: move(-0.5) },
    { key: ']', help: 'Later', run: move(0.5) },
    { key: '-', help: 'Zoom out', run: withRange(zoomOut) },
  ]);
  const range = currentRange(defaultFrom);
  const when = (/** @type {number} */ time) => formatWhen(time, zone.value, now());
  let text = typeof range === 'string' ? 'Choose a range' : `${when(range.from)} – ${when(range.to)}`;
  if (typeof range !== 'string' && to === 'now' && from.startsWith('now-')) {
    text = `Last ${PRESETS.get(from) ?? from.slice(4)}`;
  }
  const items = [...PRESETS].map(([preset, name]) => ({
    text: `Last ${name}`,
    checked: preset === from && to === 'now',
    run: () => setParams({ from: preset, to: null }, { push: true }),
  }));
  const content = (/** @type {() => void} */ close) =>
    h(Fragment, null, h(Items, { items, close }), h(RangeForm, { from, to, close }));
  return h('div', { class: 'range', role: 'group', 'aria-label': 'Time range' },
    h(Button, { icon: 'left', label: 'Earlier', onClick: move(-0.5) }),
    h(Popover, { text, content }),
    h(Button, { icon: 'right', label: 'Later', onClick: move(0.5) }));
}
