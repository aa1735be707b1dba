/**
 * "What else changed?": runs the comparison of a grid, and says how far it got.
 *
 * *Invariants:* a graph that was not compared never passes for unchanged; the node's warnings and a short time before
 * or after the moment are named; graphs do not move while the comparison runs.
 * *Not here:* the queries (comparison.js), the graphs (grid.js).
 */

import { Fragment, h, useMemo, useState } from '../vendor/libs.js';
import { ApiError, call, maySee, useLoad } from '../core/api.js';
import { formatCount, formatDuration, formatNumber, toSentence } from '../core/format.js';
import { quote } from '../core/promql.js';
import { href, hrefWith, now, param } from '../core/state.js';
import { allowedRange } from '../graph/data.js';
import { errorText, Notice, warningNotice, When } from '../parts/content.js';
import { Button } from '../parts/controls.js';
import { CLEAR_CHANGE } from './change.js';
import { Comparison } from './comparison.js';

/**
 * @typedef {import('./plans.js').Plan} Plan
 * @typedef {Map<string, import('./comparison.js').Finding>} Findings
 * @typedef {{plans: Plan[], at: number, show: (findings: Findings) => import('../parts/controls.js').Children}} Props
 */

const SECONDS_BEFORE = 2700;
export const SECONDS_AFTER = 600;
const STEP_SECONDS = 60;
const MAX_NAMED_FAILURES = 20;

/** The scores change only when a run ends, fails or is stopped. @param {Plan[]} plans @param {number} at */
function useComparison(plans, at) {
  const [comparison] = useState(() => new Comparison());
  const [warnings] = useState(() => new Set());
  const [end] = useState(() => Math.floor(Math.min(now(), at + SECONDS_AFTER)));
  const [, showProgress] = useState(0);
  const moment = Math.min(at, end);
  const load = useLoad(async (signal) => {
    const { from } = await allowedRange({ from: moment - SECONDS_BEFORE, to: end }, signal);
    // The steps are counted from the end, so that an alert of the last seconds has one.
    const start = end - Math.floor((end - from) / STEP_SECONDS) * STEP_SECONDS;
    comparison.start = start;
    await comparison.read(plans, (query) => {
      showProgress(comparison.outlines.size);
      const params = { query, start, end, step: STEP_SECONDS, track: 'false' };
      return call('query_range', params, { method: 'POST', signal, warnings })
        .then(({ result }) => result, (error) => (error instanceof ApiError ? error : Promise.reject(error)));
    });
  }, plans.map(({ title }) => title), { delayMs: 250 });
  const { findings, from } = useMemo(() => comparison.score(moment, end), [load.key, load.loadedAt, load.error]);
  return { load, comparison, warnings, findings, before: moment - from, after: end - moment };
}

/** @param {ReturnType<typeof useComparison> & {missing: Plan[]}} props */
function Incomplete({ load: { error, reload }, comparison: { failures }, missing }) {
  const reasons = missing.filter(({ title }) => failures.has(title)).slice(0, MAX_NAMED_FAILURES)
    .map(({ title }) => h('p', null, `${title}: ${toSentence(failures.get(title)?.message ?? '')}`));
  return h(Notice, { level: 'warning' },
    h('b', null, `The order is incomplete: ${formatCount(missing.length, 'graph was', 'graphs were')} not compared. `),
    error ? errorText(error, true) : 'Try a single target.', ' ',
    h(Button, { kind: 'link', onClick: reload }, 'Compare the rest'),
    !error && h('details', null, h('summary', null, 'Reasons'), reasons));
}

/** @param {Props & {onRestart: () => void}} props */
function Attempt({ plans, at, show, onRestart }) {
  const state = useComparison(plans, at);
  const { load, comparison, warnings, findings, before, after } = state;
  const missing = plans.filter(({ title }) => !(load.loading ? comparison.outlines : findings).has(title));
  const done = plans.length - missing.length;
  const clear = plans.filter(({ title }) => (findings.get(title)?.score ?? 0) >= CLEAR_CHANGE).length;
  const alert = param('alert');
  const link = maySee('team') ? h('a', { href: href('alerts', { match: `alertname=${quote(alert)}` }) }, alert) : alert;
  const when = [alert && ['the start of ', link, ' at '], h(When, { time: at })];
  const action = (/** @type {string} */ text, /** @type {() => void} */ onClick) =>
    [h(Button, { kind: 'link', onClick }, text), ' · '];
  const progress = [
    `Compared ${formatNumber(done)} of ${formatCount(plans.length, 'graph')}. `, action('Stop here', load.stop),
  ];
  const outcome = before <= 0 ? ['There is nothing from before ', when, ' to compare with. '] : [
    `${formatNumber(clear)} of ${formatCount(done, 'graph')} changed clearly around `, when,
    '. The largest change comes first. ',
    before < SECONDS_BEFORE / 2 && `The samples begin only ${formatDuration(before)} earlier, so this is uncertain. `
      + 'The first minutes of rates are left out. ',
    after <= SECONDS_AFTER - STEP_SECONDS
      && [`This covers only the first ${formatDuration(after)}. `, action('Compare again', onRestart)],
  ];
  return h(Fragment, null,
    h(Notice, { level: 'info' }, h('b', null, 'What else changed? '), load.loading ? progress : done > 0 && outcome,
      h('a', { href: hrefWith({ at: null, alert: null, offset: null }) }, 'Order by name')),
    !load.loading && missing.length > 0 && h(Incomplete, { ...state, missing }),
    warningNotice([...warnings].map((warning) => `The order may be wrong: ${warning}`)),
    load.key ? show(findings) : h('div', { class: 'skeleton' }));
}

/** @param {Props} props */
export function Ranking(props) {
  const [key, setKey] = useState(0);
  return h(Attempt, { ...props, key, onRestart: () => setKey(key + 1) });
}
