/** The panel of one target: its last scrape, and what each relabelling rule did to its labels. */

import { h, useState } from '../vendor/libs.js';
import { call, maySee, useLoad } from '../core/api.js';
import { formatCount, formatRough, formatValue } from '../core/format.js';
import { formatLabels, formatMatcher, labelValue, matchersOf, quote } from '../core/promql.js';
import { href } from '../core/state.js';
import { LabelChips, loaded, Notice, Sign, When } from '../parts/content.js';
import { Button } from '../parts/controls.js';
import { Facts, Inspector, Section } from '../parts/figures.js';

/**
 * @typedef {import('../core/promql.js').Labels} Labels
 * @typedef {{id: string, scrapePool: string, discoveredLabels: Labels}} Discovered
 * @typedef {Discovered & {health: 'up' | 'down' | 'unknown', labels: Labels, scrapeUrl: string, lastError: string,
 *   lastWriteError: string, lastScrape: string, lastScrapeDuration: number, lastSamples: number | null,
 *   scrapeInterval: string, scrapeTimeout: string, node: string | null}} Active
 * @typedef {Active | Discovered & {health: 'dropped'}} Target
 * @typedef {{action: string, source_labels: string[], separator: string, regex: string, modulus: number,
 *   target_label: string, replacement: string}} Rule
 * @typedef {{rule: Rule, output: Labels, keep: boolean}} Step
 */

const HEALTH = /** @type {const} */ ({
  up: ['well', 'Up'], down: ['critical', 'Down'], unknown: ['unknown', 'Unknown'], dropped: ['unknown', 'Dropped'],
});
/** The fields of a rule that are shown, unless they have these values. */
const RULE_DEFAULTS = /** @type {const} */ ([
  ['source_labels', ''], ['separator', ';'], ['regex', '(.*)'], ['modulus', '0'], ['target_label', ''],
  ['replacement', '$1'],
]);

/** @param {Target} target */
export function nameOf(target) {
  return (target.health === 'dropped' ? target.discoveredLabels.__address__ : target.labels.instance) ?? 'No address';
}

/** @param {Target} target */
export function healthSign(target) {
  const [level, word] = HEALTH[target.health];
  const isLosing = target.health === 'up' && target.lastWriteError;
  return h('span', { class: 'unbroken' }, h(Sign, { level: isLosing ? 'warning' : level }, word));
}

/** The figures of the last scrape, or dashes if there is none. @param {Target} target */
export function lastScrape(target) {
  if (target.health !== 'up' && target.health !== 'down') return { time: '–', samples: '–', duration: '–' };
  return {
    time: h(When, { time: Date.parse(target.lastScrape) / 1000, seconds: true }),
    samples: target.lastSamples === null ? '–' : formatValue(target.lastSamples),
    duration: formatRough(target.lastScrapeDuration, 'seconds'),
  };
}

/** @param {{labels: Labels, when: string}} props */
function AllLabels({ labels, when }) {
  const [open, setOpen] = useState(false);
  return h('details', { class: 'target-labels', onToggle: () => setOpen(true) },
    h('summary', null, `${formatCount(Object.keys(labels).length, 'label')} ${when}`),
    open && h(LabelChips, { labels }));
}

/** What a rule has set and removed. @param {Labels} before @param {Labels} after */
function changes(before, after) {
  const set = Object.entries(after).filter(([name, value]) => labelValue(before, name) !== value);
  const removed = Object.keys(before).filter((name) => !labelValue(after, name));
  if (set.length + removed.length === 0) return h('p', { class: 'muted' }, 'No change');
  return [
    set.length > 0 && h('p', null, 'Sets ', h(LabelChips, { labels: Object.fromEntries(set) })),
    removed.length > 0 && h('p', null, 'Removes ', h('code', null, removed.join(', '))),
    h(AllLabels, { labels: after, when: 'after this rule' }),
  ];
}

/** @param {Step} step @param {Labels} before @param {number} index */
function stepItem({ rule, output, keep }, before, index) {
  const fields = RULE_DEFAULTS.filter(([name, fallback]) => String(rule[name]) !== fallback)
    .map(([name]) => `${name}: ${[rule[name]].flat().join(', ') || '""'}`);
  const source = rule.source_labels.map((name) => labelValue(before, name)).join(rule.separator);
  return h('li', null,
    h('b', null, `${index + 1}. ${rule.action}`),
    h('code', { class: 'muted' }, fields.join('\n')),
    keep ? changes(before, output)
      : h(Notice, { level: 'warning' }, 'Drops the target. Its source value is ', h('code', null, quote(source))));
}

/** @param {{target: Target}} props */
function Steps({ target: { scrapePool, discoveredLabels } }) {
  const labels = JSON.stringify(discoveredLabels);
  // Annotations can make the labels too long for a URL.
  /** @type {import('../core/api.js').Load<{steps: Step[] | null}>} */
  const load = useLoad((signal) => call('targets/relabel_steps', { scrapePool, labels }, { signal, method: 'POST' }),
    [scrapePool, labels]);
  return loaded(load, ({ steps }) => (!steps?.length
    ? h('p', { class: 'muted' }, steps ? 'The job has no relabel_configs.' : 'Another server relabels this job.')
    : h('ol', { class: 'target-steps' }, steps.filter((_, index) => steps[index - 1]?.keep ?? true)
      .map((step, index) => stepItem(step, steps[index - 1]?.output ?? discoveredLabels, index)))));
}

/** @param {Active} target */
function scrapeDetails(target) {
  const { time, samples, duration } = lastScrape(target);
  const explore = (/** @type {string[]} */ metrics) =>
    href('explore', { q: metrics.map((__name__) => formatLabels({ ...target.labels, __name__ })) });
  const { job = '', instance = '' } = target.labels;
  const graphs = href('jobs', { match: matchersOf({ job, instance }).map(formatMatcher) });
  return [
    target.lastError && h(Notice, { level: 'critical' }, target.lastError),
    target.lastWriteError && h(Notice, { level: 'warning' }, `Not all samples were stored: ${target.lastWriteError}`),
    h(Facts, { facts: [
      ['URL', h('code', null, target.scrapeUrl)], ['Scraped by', target.node ?? 'no node'], ['Last scrape', time],
      ['Samples', samples], ['Duration', duration], ['Interval', target.scrapeInterval],
      ['Timeout', target.scrapeTimeout],
    ] }),
    h('div', { class: 'bar' }, h(Button, { kind: 'primary', icon: 'grid', href: graphs }, 'Graphs'), h(Button,
      { icon: 'explore', href: explore(['up', 'scrape_samples_scraped', 'scrape_duration_seconds']) }, 'History')),
    h(Section, { title: 'Labels' }, h(LabelChips, { labels: target.labels })),
  ];
}

/** @param {{target: Target | null}} props */
export function TargetDetails({ target }) {
  if (!target) {
    return h(Inspector, { title: 'Unknown target', param: 'target' },
      h('p', null, 'It is no longer discovered, or its labels have changed.'));
  }
  return h(Inspector, { title: nameOf(target), param: 'target' },
    healthSign(target),
    target.health !== 'dropped' && scrapeDetails(target),
    h(Section, { title: `Relabelling in job ${target.scrapePool}` },
      h(AllLabels, { labels: target.discoveredLabels, when: 'as discovered' }),
      maySee('tenant') && h(Steps, { target })));
}
