/**
 * Explore: rows of queries above their results.
 *
 * *Invariants:* the URL holds the rows as they are typed; typing runs nothing, and any other change of the URL that
 * affects the results runs the rows; all rows of a run share one range and step.
 * *Not here:* a row (row.js) and the results (panels.js, views.js).
 */

import { Fragment, h, useEffect, useRef, useState } from '../vendor/libs.js';
import { maySee } from '../core/api.js';
import { formatDuration } from '../core/format.js';
import { useKeys } from '../core/keys.js';
import { currentRange, DEFAULT_FROM, param, params, setParams } from '../core/state.js';
import { parseDuration, roundStep } from '../core/time.js';
import { focusField } from '../editor/field.js';
import { lazy, Notice } from '../parts/content.js';
import { Button, Checkbox, Form, Popover, Segments, TextField } from '../parts/controls.js';
import { RangePicker, refreshes, RefreshMenu } from '../parts/range.js';
import { Row } from './row.js';

/** @typedef {import('./run.js').Job} Job */
/** @typedef {import('./row.js').RowState} RowState */

const LETTERS = [...'ABCDEFGHIJKLMNOPQRSTUVWXYZ'];
/** @type {[string, string][]} */
const VIEWS = [
  ['table', 'Table'], ['graph', 'Graph'], ['stacked', 'Stacked'], ['heatmap', 'Heatmap'], ['explain', 'Explain'],
];
const offeredViews = () => VIEWS.filter(([name]) => name !== 'explain' || maySee('tenant'));
/** The automatic step ignores the window's width, so that a link shows the same points on every screen. */
const MAX_POINTS = 500;
/** Run turns into Stop only after this time, so that a second click on Run does not stop a quick query. */
const STOP_AFTER_MS = 400;

const Results = lazy(async () => (await import('./views.js')).Results);
const Suggestions = lazy(async () => (await import('./views.js')).Suggestions);

function currentView() {
  return offeredViews().find(([name]) => name === param('view'))?.[0] ?? 'graph';
}

/** @param {string} view */
function setView(view) {
  setParams({ view: view !== 'graph' && view }, { push: true });
}

/** The settings in the URL as of now, or the reason why they cannot run. @returns {Job | string} */
function currentJob() {
  const range = currentRange();
  if (typeof range === 'string') return range;
  const view = currentView();
  const kind = /** @type {Job['kind']} */ (view === 'stacked' ? 'graph' : view);
  const step = param('step') ? parseDuration(param('step')) : roundStep(range.to - range.from, MAX_POINTS);
  if (!step) return `“${param('step')}” is not a step. Write a duration such as 30s or 5m.`;
  const compare = view === 'graph' ? parseDuration(param('cmp')) ?? 0 : 0;
  return { kind, range, step, compare, partial: Boolean(param('partial')) };
}

/** The rows in the URL, and the last run of them. */
function useRows() {
  const texts = params('q').length > 0 ? params('q').slice(0, LETTERS.length) : [''];
  const [clicks, setClicks] = useState(0);
  const [typed, refreshed] = [useRef(''), useRef(0)];
  const last = useRef({ settings: '', queries: texts, job: /** @type {Job | string} */ (''), runs: 0 });
  const view = currentView() === 'stacked' && !param('cmp') ? 'graph' : currentView();
  const names = ['from', 'to', 'step', 'cmp', 'partial'];
  const settings = JSON.stringify([clicks, view, names.map((name) => param(name))]);
  if (JSON.stringify(texts) !== typed.current) typed.current = '';
  const isNew = typed.current === '' && JSON.stringify(texts) !== JSON.stringify(last.current.queries);
  if (isNew || settings !== last.current.settings) {
    last.current = { settings, queries: texts, job: currentJob(), runs: last.current.runs + 1 };
    typed.current = '';
  } else if (refreshed.current !== refreshes.value) {
    last.current = { ...last.current, job: currentJob(), runs: last.current.runs + 1 };
  }
  refreshed.current = refreshes.value;
  return {
    ...last.current,
    texts,
    run: () => setClicks((count) => count + 1),
    /**
     * The first change after a run adds an entry to the history, so that Back returns to that run.
     * @param {string[]} q
     */
    type(q) {
      const push = typed.current === '';
      typed.current = JSON.stringify(q);
      setParams({ q }, { push });
    },
  };
}

/** @param {{close: () => void}} props */
function Options({ close }) {
  const [step, setStep] = useState(param('step'));
  const error = step && !parseDuration(step) ? 'Write a duration such as 30s or 5m.' : '';
  const onSubmit = () => {
    if (error) return;
    setParams({ step }, { push: true });
    close();
  };
  return h(Form, { onSubmit },
    h(TextField, { label: 'Step', placeholder: 'automatic', value: step, onInput: setStep, error }),
    h(Checkbox, {
      label: 'Start the axis at zero', checked: param('y') !== 'fit', onChange: (on) => setParams({ y: !on && 'fit' }),
    }),
    h(Checkbox, { label: 'Logarithmic axis', checked: Boolean(param('log')), onChange: (log) => setParams({ log }) }),
    [['1d', 'day'], ['1w', 'week']].map(([shift, name]) => h(Checkbox, {
      label: `Compare with the ${name} before`, checked: param('cmp') === shift,
      onChange: (on) => setParams({ cmp: on && shift }, { push: true }),
    })),
    h(Button, { submit: true }, 'Apply'));
}

/** @param {{job?: Job, running: boolean, onAdd?: () => void, onRun: () => void, onStop: () => void}} props */
function Toolbar({ job, running, onAdd, onRun, onStop }) {
  const [canStop, setCanStop] = useState(false);
  useEffect(() => {
    const timer = setTimeout(setCanStop, running ? STOP_AFTER_MS : 0, running);
    return () => clearTimeout(timer);
  }, [running]);
  const step = job ? `step ${formatDuration(job.step)}` : 'step';
  const content = (/** @type {() => void} */ close) => h(Options, { close });
  const isStop = running && canStop;
  return h('div', { class: 'bar toolbar' },
    h(Button, { kind: 'bare', icon: 'plus', label: 'Add a query', disabled: !onAdd, onClick: onAdd },
      h('span', { class: 'wide' }, 'Query')),
    h(Segments, { label: 'View', value: currentView(), options: offeredViews(), onChange: setView }),
    h('div', { class: 'toolbar-end' }, h(RangePicker, { defaultFrom: DEFAULT_FROM }), h(RefreshMenu, null),
      h(Popover, { class: 'muted wide', text: step, title: 'Step, axis and comparison', content }),
      h(Popover, { class: 'muted narrow', icon: 'settings', label: 'Step, axis and comparison', content }),
      h(Button, { kind: 'primary', class: 'run', onClick: isStop ? onStop : onRun },
        isStop ? 'Stop' : ['Run ', h('kbd', { class: 'wide', 'aria-hidden': true }, 'Ctrl ⏎')])));
}

/** @param {(index: number) => number} choose gets the row that has the focus, or -1 */
function focusRow(choose) {
  const rows = [...document.querySelectorAll('.query')];
  focusField(rows.at(choose(rows.findIndex((row) => row.contains(document.activeElement))) % rows.length));
}

export function Screen() {
  const { texts, queries, job, runs, run, type } = useRows();
  const [states, setStates] = useState(/** @type {(RowState | undefined)[]} */ ([]));
  const hidden = texts.map((_, index) => param('h').includes(LETTERS[index]));
  const validJob = typeof job === 'string' ? undefined : job;
  const hasRoom = texts.length < LETTERS.length;
  useKeys([
    { key: 'Ctrl Enter', help: 'Run', run },
    { key: '/', help: 'Edit the first query', run: () => focusRow(() => 0) },
    { key: 'Alt ArrowDown', help: 'Next query', run: () => focusRow((index) => index + 1) },
    { key: 'Alt ArrowUp', help: 'Previous query', run: () => focusRow((index) => Math.max(index, 0) - 1) },
    ...offeredViews().map(([view, help], index) => ({ key: `Alt ${index + 1}`, help, run: () => setView(view) })),
  ]);
  useEffect(() => { if (texts.at(-1) === '') focusRow(() => -1); }, [texts.length]);
  const set = (/** @type {string[]} */ q, /** @type {boolean[]} */ flags) =>
    setParams({ q, h: LETTERS.filter((_, index) => flags[index]).join('') }, { push: true });
  const rows = texts.map((text, index) => h(Row, {
    key: index, letter: LETTERS[index], text, query: queries[index] ?? '', job: validJob, runs, hidden: hidden[index],
    onRun: run,
    onInput: (next) => type(texts.with(index, next)),
    onReplace: (next) => set(texts.with(index, next), hidden),
    onHide: () => set(texts, hidden.with(index, !hidden[index])),
    onDuplicate: hasRoom ? () => set([...texts, text], hidden) : undefined,
    onRemove: () => set(texts.toSpliced(index, 1), hidden.toSpliced(index, 1)),
    onState: (state) => setStates((all) => Object.assign([...all], { [index]: state })),
  }));
  return h(Fragment, null,
    h('section', { class: 'card', 'aria-label': 'Queries' }, rows, h(Toolbar, {
      job: validJob, running: states.some((state) => state?.loading), onRun: run,
      onAdd: hasRoom ? () => type([...texts, '']) : undefined,
      onStop: () => states.forEach((state) => state?.stop()),
    })),
    typeof job === 'string' && h(Notice, { level: 'critical' }, job),
    queries.some((query) => query.trim())
      ? validJob && h(Results, { states, queries, letters: LETTERS, job: validJob })
      : h(Suggestions, null));
}
