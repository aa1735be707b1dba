/** The panel that the link in a notification opens: that of the alert, or what `ALERTS` still knows of it. */

import { h, useState } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { formatLabels, labelValue } from '../core/promql.js';
import { href, now, rangeParams } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { queryRange, stepOf } from '../graph/data.js';
import { QueryGraph } from '../graph/graph.js';
import { spans } from '../graph/matrix.js';
import { loaded, severityLevel, When } from '../parts/content.js';
import { Button } from '../parts/controls.js';
import { DAY, useUnit } from './history.js';
import { valueQuery, valueQueryOf } from './model.js';
import { ChangesButton, LabelsAndAnnotations, Panel, thresholdLine } from './panel.js';
import { StoryPanel } from './story.js';

/** @typedef {import('./model.js').Labels} Labels */
/** @typedef {{labels: Labels, fired: string, query: string}} Link `query` is that of the rule when the alert fired */

const MARGIN_SECONDS = 1800;

/** The number of labels in `some` that `others` does not share. @param {Labels} some @param {Labels} others */
function differences(some, others) {
  return Object.entries(some).filter(([name, value]) => labelValue(others, name) !== value).length;
}

/** The alert, while the ruler has it. @param {string} fingerprint @param {AbortSignal} signal */
export async function findAlert(fingerprint, signal) {
  /** @type {import('./model.js').Instances} */
  const { alerts } =
    await call('alerting/instances', { fingerprint, state: ['firing', 'pending', 'inactive'] }, { signal });
  return alerts.at(0);
}

/** @param {{alert: import('./model.js').Alert, onClose: () => void}} props */
export function AlertStory({ alert: { rule, fingerprint }, onClose }) {
  const scope = { matchers: [], search: '', severities: [] };
  return h(StoryPanel, { rule, fingerprint, state: 'firing', filter: {}, scope, onClose });
}

/** When an alert ended, to a step of a graph; undefined if unknown. @param {Link} link @param {AbortSignal} signal */
async function loadEnd({ labels, fired }, signal) {
  const from = secondsOf(fired);
  const query = formatLabels({ ...labels, __name__: 'ALERTS', alertstate: 'firing' });
  const latest = Math.max(from, now());
  // Most alerts are short, and a short range has fine steps.
  for (const length of [3600, DAY, 30 * DAY]) {
    const range = { from, to: Math.min(from + length, latest) };
    const { series, grid } = await queryRange(query, range, stepOf(range), { signal, params: { track: 'false' } });
    const own = series.find((one) => Object.keys(one.labels).length === Object.keys(labels).length + 2);
    // Without a point, it has ended before the first step.
    const end = (own && spans(own, grid).at(0)?.to) ?? grid.start;
    if (end <= range.to || range.to === latest) return Math.max(from, Math.min(end, latest));
  }
  return undefined;
}

/**
 * The query for the values of one alert. Its rule may have replaced labels, so the closest result counts.
 * @param {Link} link @param {AbortSignal} signal
 */
async function loadValueQuery({ labels, fired, query }, signal) {
  /** @type {{result: {metric: Labels}[]}} */
  const { result } = await call('query', { query, time: fired, track: 'false' }, { method: 'POST', signal });
  const sources = result.map(({ metric: { __name__: _, ...source } }) => source)
    .sort((a, b) => differences(a, labels) - differences(b, labels));
  const rule = /** @type {const} */ ({ type: 'alerting', query, labels: {} });
  return sources.length > 1 ? valueQueryOf(rule, [{ labels: sources[0] }]) : valueQuery(rule);
}

/** @param {Link & {onClose: () => void}} props */
function PastAlert({ onClose, ...link }) {
  const { labels: { alertname: name, ...labels }, fired, query } = link;
  const load = useLoad((signal) => Promise.all([loadEnd(link, signal), loadValueQuery(link, signal)]), []);
  const [openedAt] = useState(now());
  const unit = useUnit(query);
  const [from, end] = [secondsOf(fired), load.data?.[0]];
  const range = { from: from - MARGIN_SECONDS, to: Math.min(openedAt, (end ?? from) + MARGIN_SECONDS) };
  const status = h('span', { class: 'muted' }, 'Fired at ', h(When, { time: from }),
    end && [', ended at about ', h(When, { time: end })]);
  return h(Panel, { title: name, status, onClose },
    h('p', { class: 'muted' }, 'This alert is no longer active: it has ended, or its rule has changed.'),
    h('div', { class: 'bar actions' },
      h(Button, { href: href('alerts', { match: formatLabels({ alertname: name }) }) }, 'Current alerts of this name'),
      h(Button, { icon: 'explore', href: href('explore', { q: query, ...rangeParams(range) }) }, 'Explore'),
      h(ChangesButton, { labels: link.labels, starts: [fired] })),
    loaded(load, ([, values]) => h(QueryGraph, {
      label: `Graph of ${name}`, query: values, range, height: 136, zero: false, unit,
      threshold: thresholdLine(query, unit),
      bands: end ? [{ from, to: end, level: severityLevel(labels.severity) }] : [],
    })),
    h(LabelsAndAnnotations, { labels, annotations: {} }));
}

/** @param {{fingerprint: string, fired: string, query: string, onClose: () => void}} props as the URL has them */
export function LinkedAlert({ fingerprint, fired, query, onClose }) {
  const load = useLoad(async (signal) => {
    if (!fingerprint || !query) throw new Error('The link lacks the alert or its query. It may have been cut off.');
    const alert = await findAlert(fingerprint, signal);
    /** @type {{labels: Labels | null}} */
    const { labels } = alert ?? await call('alerting/past_alert', { fingerprint, fired }, { signal });
    if (!labels) throw new Error('The series ALERTS do not have this alert. Check the tenant, and its retention.');
    return { labels, alert };
  }, [], { live: 'alerts' });
  if (load.data?.alert) return h(AlertStory, { alert: load.data.alert, onClose });
  return h('div', { class: 'aside stack' },
    loaded(load, ({ labels }) => h(PastAlert, { labels, fired, query, onClose })));
}
