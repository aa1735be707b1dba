/**
 * The rules that save series, and where they belong.
 *
 * *Invariants:* recording rules come from the node, which has proven them; readers move only once it has seen the
 * samples arrive in time; retention is shortened last.
 * *Not here:* finding the metrics (storage/unused.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, effectiveTenant, tenant, useLoad } from '../core/api.js';
import { formatNumber } from '../core/format.js';
import { escapeRegex, selector } from '../core/promql.js';
import { href } from '../core/state.js';
import { toRfc3339 } from '../core/time.js';
import { loaded, Notice, Snippet } from './content.js';
import { Facts } from './figures.js';

/**
 * @typedef {{names: string[], series: number, series_left: number, rules: Record<string, string>,
 *   check: {record: string, expr: string}, verified: boolean,
 *   readers: {before: string, after: string}[], keep: string, keep_1h: string | null}} Proposal
 * @typedef {{jobs: string[], pushed: boolean, possible_jobs: string[], warnings: string[]}} Sources
 * @typedef {{rules: number, rule_names: string[], readers: Record<string, string>}} Use
 */

const SCRAPE_REPORTS = ['duration_seconds', 'samples_scraped', 'samples_post_metric_relabeling', 'series_added',
  'timeout_seconds', 'sample_limit', 'body_size_bytes'].map((name) => `scrape_${name}`);
const MONITOR_JOB = /^(serviceMonitor|podMonitor|probe|scrapeConfig)\//;

/** A JSON string is also a YAML string. */
const yaml = JSON.stringify;
const shell = (/** @type {string} */ text) => `'${text.replaceAll("'", "'\\''")}'`;

/** What rules and scrapes write by themselves passes no relabelling. @param {AbortSignal} signal */
export async function loadUndroppable(signal) {
  /** @type {{groups: {rules: {name: string}[]}[]}} */
  const { groups } = await call('rules', { type: 'record' }, { signal });
  const recorded = groups.flatMap(({ rules }) => rules.map(({ name }) => name));
  return ['ALERTS', 'ALERTS_FOR_STATE', 'up', ...SCRAPE_REPORTS, ...recorded];
}

/** @param {import('./controls.js').Children} instruction @param {string} text */
function step(instruction, text) {
  return h(Fragment, null, h('p', { class: 'muted' }, instruction), h(Snippet, { text }));
}

/** The rule that drops metrics, for each place that they come from. @param {{metrics: string[]}} props */
export function DropRules({ metrics }) {
  /** @type {import('../core/api.js').Load<Sources>} */
  const load = useLoad((signal) => call('advice/sources', { metric: metrics }, { signal }), metrics);
  const rule = (list = 'metric_relabel_configs', labels = 'source_labels') => `${list}:
  - ${labels}: [__name__]
    regex: ${yaml(metrics.map(escapeRegex).join('|'))}
    action: drop`;
  return loaded(load, ({ jobs, pushed, possible_jobs: possible, warnings }) => {
    const [monitors, plain] = [true, false].map((is) => jobs.filter((job) => MONITOR_JOB.test(job) === is).join(', '));
    return h('div', { class: 'stack' },
      warnings.length > 0 && h(Notice, { level: 'warning' }, `Scrape jobs may be missing: ${warnings[0]}`),
      plain && step(`Add this to the scrape job${plain.includes(', ') ? 's' : ''} ${plain}.`, rule()),
      monitors && step(`Add this to the monitor of ${monitors}.`, rule('metricRelabelings', 'sourceLabels')),
      pushed && step('For pushed series, add this to the limits of the tenant, or as write_relabel_configs to '
        + 'remote_write in Prometheus.', rule()),
      possible.length > 0 && h('p', { class: 'muted' },
        `If series remain, they come from a scrape job that changes labels: ${possible.join(', ')}.`),
      !pushed && jobs.length === 0 && h('p', { class: 'muted' }, 'Nothing sends these series now.'));
  });
}

/**
 * Who reads a metric, besides the rules named in `except`.
 * @param {Use} use @param {string[]} except @returns {[string, import('./controls.js').Children][]}
 */
export function readerFacts({ rules, rule_names: names, readers }, except = []) {
  const unnamed = rules - names.length;
  const links = [...new Set(names)].filter((rule) => !except.includes(rule))
    .map((rule, index) => [index > 0 && ', ', h('a', { href: href('rules', { search: rule }) }, rule)]);
  const more = links.length > 0 ? ` and ${formatNumber(unnamed)} more` : `${formatNumber(unnamed)} of another tenant`;
  return [
    ['Rules', links.length + unnamed === 0 ? 'none' : [links, unnamed > 0 && more]],
    ['Readers', Object.keys(readers).join(', ') || 'none'],
  ];
}

/** @param {string} name @param {string} interval @param {Record<string, string>} rules */
function ruleGroup(name, interval, rules) {
  const records = Object.entries(rules)
    .map(([record, expr]) => `\n      - record: ${yaml(record)}\n        expr: ${yaml(expr)}`);
  return `\n  - name: ${yaml(name)}\n    interval: ${interval}\n    rules:${records.join('')}`;
}

/** How to replace a metric by rules. @param {{metric: string, use: Use, proposal: Proposal, oldest: number}} props */
export function RecordingSteps({ metric, use, proposal, oldest }) {
  const { rules, check, verified, readers, keep, keep_1h: rollups } = proposal;
  // The check has a group of its own, because a backfill would count late samples too.
  const [group, checking] = [`reduce ${metric}`, `check ${metric}`];
  const groups = ruleGroup(group, '15s', rules) + ruleGroup(checking, '1m', { [check.record]: check.expr });
  const ofRollups = rollups ? `, keep_1h: ${rollups}` : '';
  const ofTenant = tenant.value ? ` --tenant ${shell(tenant.value)}` : '';
  // The node has proven a reader with the labels of its matchers in `by`. Copying those would change its answer.
  const form = (/** @type {string} */ query) => query.replace(/^(\w+)( by \(.*?\))? ?\(/, '$1 … (');
  const moves = new Set(readers.map(({ before, after }) => `${form(before)}\n  → ${form(after)}`));
  return h('div', { class: 'stack' },
    step('1. Add this to a rule file, and reload. With an interval longer than that of the metric, peaks are lost.',
      `groups:${groups}`),
    step('2. Give only the first group its history.',
      `metrolith rules backfill${ofTenant} --group ${shell(group)} --start ${toRfc3339(Math.floor(oldest))}`),
    h('p', { class: 'muted' }, verified ? '3. The samples have arrived in time for an hour.'
      : '3. Come back after an hour. The last steps appear once the second group shows that no series arrives late.'),
    verified && (moves.size === 0 ? h('p', { class: 'muted' }, '4. No reader is left to move.') : [
      step('4. In the rules and dashboards below, replace what is in the parentheses. Keep their matchers, “by” and '
        + 'offsets. Both forms gave the same answers over the last hour.', [...moves].join('\n')),
      h(Facts, { facts: readerFacts(use, [...Object.keys(rules), check.record]) }),
    ]),
    verified && step(`5. Once the backfill has succeeded, remove the group “${checking}”, put this under `
      + `overrides.${effectiveTenant.value}, and reload. It deletes older samples. `
      + 'List the tenant’s present retention rules after it, also those from limits.',
      `retention_rules:\n  - {match: ${yaml(selector(metric))}, keep: ${keep}${ofRollups}}`));
}
