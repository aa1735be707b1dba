/**
 * The screen Rules: the rule groups, the rules of a group or of a search, and the panel of one rule.
 *
 * *Invariants:* the node filters and pages; only groups of the configuration API offer changes.
 * *Not here:* the form (editor.js) and trials on past data (trial.js).
 */

import { Fragment, h, useState } from '../vendor/libs.js';
import { call, mayEditRules, effectiveTenant, useLoad } from '../core/api.js';
import { formatCount, formatDuration, formatNumber } from '../core/format.js';
import { href, hrefWith, param, setParams } from '../core/state.js';
import { secondsOf, toDuration } from '../core/time.js';
import {
  Age, Empty, loaded, Notice, Query, RowLink, severityLevel, Sign, Snippet, table, useSteadyList, When,
} from '../parts/content.js';
import { Button, classes, Icon, SearchField, Segments } from '../parts/controls.js';
import { offset, PAGE_SIZE, Pages } from '../parts/params.js';
import { DeleteDialog, Editor } from './editor.js';
import { fixedLabels } from './model.js';
import { Calendar, ExploreButton, LabelsAndAnnotations, Panel, RuleGraph, RuleText } from './panel.js';
import { CountButton, useStaleNotice } from './parts.js';
import { Trial } from './trial.js';

/** @typedef {import('./model.js').Rule} Rule */
/** @typedef {import('./model.js').RuleGroup} RuleGroup */
/** @typedef {{rules: number, groups: number, health: RuleGroup['health'], state: RuleGroup['alerts']}} Counts */
/** @typedef {{total: number, counts: Counts, rules?: Rule[], groups?: RuleGroup[]}} Page */

const FILTERS = ['search', 'type', 'health', 'state', 'file', 'group', 'origin'];
const EXAMPLE = `groups:
  - name: targets
    rules:
      - alert: TargetDown
        expr: up == 0
        for: 5m`;

/** @param {import('../core/state.js').Params} changes */
function setFilter(changes) {
  setParams({ ...changes, offset: null });
}

/** @param {Pick<RuleGroup, 'health'>} group */
function groupSign({ health }) {
  return h(Sign, { level: health.err > 0 ? 'critical' : health.unknown > 0 ? 'unknown' : 'well' });
}

/** `3 rules, 1 failing, 2 alerts firing`. @param {RuleGroup} group */
function groupSummary({ rules, health, alerts }) {
  return [
    formatCount(rules, 'rule'),
    health.err > 0 && h('span', { class: 'critical' }, `, ${formatNumber(health.err)} failing`),
    alerts.firing > 0 && `, ${formatCount(alerts.firing, 'alert')} firing`,
  ];
}

/** The time of an evaluation against the interval. @param {RuleGroup} group */
function groupLoad({ evaluationTime, interval }) {
  const text = `${formatDuration(evaluationTime)} of ${formatDuration(interval)}`;
  return evaluationTime > 0.8 * interval ? h(Sign, { level: 'warning' }, text) : text;
}

/** @param {{lastEvaluation: string | null}} evaluated */
function lastEvaluation({ lastEvaluation: time }) {
  return time ? [h(Age, { time: secondsOf(time) }), ' ago'] : 'not yet';
}

/** @type {import('../parts/content.js').Column<RuleGroup>[]} */
const GROUP_FACTS = [
  { title: 'Evaluated', numeric: true, cell: lastEvaluation },
  {
    title: 'Next', numeric: true,
    cell: ({ nextEvaluation: time, wait = 0 }) =>
      (time ? h(When, { time: secondsOf(time) + wait, seconds: true }) : '–'),
  },
  { title: 'Sender wait', numeric: true, cell: ({ wait }) => (wait ? formatDuration(wait) : 'none') },
  { title: 'Time of interval', numeric: true, cell: groupLoad },
  {
    title: 'Missed slots', numeric: true,
    cell: ({ missed }) => (missed > 0 ? h(Sign, { level: 'warning' }, formatNumber(missed)) : '0'),
  },
  { title: 'Node', cell: ({ node }) => node ?? 'none' },
  { title: 'Source', cell: ({ origin }) => (origin === 'api' ? 'API' : origin) },
];

/** @type {import('../parts/content.js').Column<RuleGroup>[]} */
const GROUP_COLUMNS = [
  { title: 'Health', untitled: true, cell: groupSign },
  {
    title: 'Group',
    cell: (group) => [
      h(RowLink, { href: hrefWith({ file: group.file, group: group.name, origin: group.origin, offset: null }) },
        h('span', { class: 'muted' }, `${group.file} / `), group.name),
      h('div', { class: 'muted' }, groupSummary(group)),
      h('div', { class: 'muted narrow' }, lastEvaluation(group), ' · ', groupLoad(group)),
    ],
  },
  ...GROUP_FACTS.map((column) => ({ ...column, wide: true })),
];

/**
 * The level of a rule's last result, and the result in words.
 * @param {Rule} rule @returns {[import('../parts/content.js').Level, string]}
 */
function resultOf({ health, alerts, series, labels }) {
  if (health === 'err') return ['critical', 'Fails'];
  if (health === 'unknown') return ['unknown', 'Not yet evaluated'];
  if (!alerts) return ['well', formatCount(series, 'series', 'series')];
  if (alerts.firing > 0) return [severityLevel(labels.severity), `${formatNumber(alerts.firing)} firing`];
  return alerts.pending > 0 ? ['pending', `${formatNumber(alerts.pending)} pending`] : ['well', 'No alert'];
}

/** @type {import('../parts/content.js').Column<Rule>[]} */
const RULE_COLUMNS = [
  { title: 'State', untitled: true, cell: (rule) => h(Sign, { level: resultOf(rule)[0] }) },
  {
    title: 'Rule',
    cell: (rule) => [
      h(RowLink, { href: hrefWith({ rule: rule.id }) }, rule.name),
      !param('group') && h('span', { class: 'muted' }, ` ${rule.file} / ${rule.group}`),
      h('div', { class: 'summary' },
        h(Query, { query: rule.query.replace(/\s*\n\s*/g, rule.query.includes('#') ? '\n' : ' ') })),
      rule.lastError && h('div', { class: 'critical small summary' }, rule.lastError),
      rule.estimated && h('div', { class: 'muted small' }, 'Estimated from hourly rollups'),
      h('div', { class: 'muted narrow' }, resultOf(rule)[1]),
    ],
  },
  { title: 'Result', numeric: true, wide: true, cell: (rule) => resultOf(rule)[1] },
  { title: 'Evaluated', numeric: true, wide: true, cell: lastEvaluation },
  { title: 'Time', numeric: true, wide: true, cell: (rule) => formatDuration(rule.evaluationTime) },
];

/**
 * The health and timing of the opened group. A change of `rules`, their number, may mean that the group is gone.
 * @param {{file: string, group: string, origin: string, rules?: number}} props
 */
function GroupHeader({ file, group: name, origin, rules }) {
  /** @type {import('../core/api.js').Load<{groups: RuleGroup[]}>} */
  const load = useLoad((signal) => call('alerting/groups', { file, group: name, origin }, { signal }),
    [file, name, origin, rules], { live: 'poll' });
  if (load.data?.groups.length === 0) return null;
  return h('div', { class: 'card padded stack group-header' },
    h('div', { class: 'bar' },
      h('a', { class: 'link', href: hrefWith({ file: null, group: null, origin: null, rule: null, offset: null }) },
        h(Icon, { name: 'left' }), 'All groups'),
      h('h2', null, [file, name].filter(Boolean).join(' / '))),
    name && loaded(load, ({ groups }) => groups.map((group) => h('dl', { class: 'group-facts' },
      GROUP_FACTS.map(({ title, cell }) =>
        h('div', null, h('dt', { class: 'muted small' }, title), h('dd', null, cell(group))))))));
}

/** @param {{rule: Rule, group: RuleGroup | undefined, onChange: () => void}} props */
function RuleDetail({ rule, group, onChange }) {
  const [action, setAction] = useState('');
  const isAlerting = rule.type === 'alerting';
  const level = severityLevel(rule.labels.severity);
  const isEditable = mayEditRules() && group?.origin === 'api';
  const state = rule.alerts?.firing ? undefined : 'pending';
  const draft = {
    alert: rule.name, expr: rule.query, labels: rule.labels,
    for: toDuration(rule.duration ?? 0), keep_firing_for: toDuration(rule.keepFiringFor ?? 0),
  };
  return h(Fragment, null,
    h('div', { class: 'bar actions' },
      isEditable && h(Button, { kind: 'primary', href: hrefWith({ edit: true }) }, 'Edit'),
      h(ExploreButton, { rule }),
      isAlerting && h(Button, { pressed: action === 'try', onClick: () => setAction(action ? '' : 'try') }, 'Try'),
      isEditable && h(Button, { kind: 'bare', onClick: () => setAction('delete') }, 'Delete')),
    action === 'delete' && h(DeleteDialog, { rule, onClose: () => setAction(''), onDeleted: onChange }),
    rule.lastError && h(Notice, { level: 'critical' }, rule.lastError),
    action === 'try' && h(Trial, { definition: draft, interval: rule.interval }),
    action !== 'try' && !rule.lastError && h(RuleGraph, { rule, alerts: [], labels: fixedLabels(rule), level }),
    Boolean(rule.alerts?.firing || rule.alerts?.pending)
      && h('p', null, h('a', { href: href('alerts', { rule: rule.id, state, show: state }) }, 'See its alerts')),
    h(RuleText, { rule, node: group?.node }),
    group?.origin === 'file' && h('p', { class: 'muted small' }, 'To change it, edit that file and reload the node.'),
    group?.origin === 'server' && h('p', { class: 'muted small' }, 'Another server evaluates it: change it there.'),
    h(LabelsAndAnnotations, { labels: rule.labels, annotations: rule.annotations ?? {} }),
    isAlerting && [h('h3', null, 'Last year'), h(Calendar, { rule, level })]);
}

/** @param {{id: string, onChange: () => void}} props */
function RulePanel({ id, onChange }) {
  /** @type {import('../core/api.js').Load<[{rules: Rule[]}, {groups: RuleGroup[]}]>} */
  const load = useLoad((signal) => Promise.all([
    call('alerting/rules', { rule: id }, { signal }), call('alerting/groups', { rule: id }, { signal }),
  ]), [id], { live: 'rules' });
  const onClose = () => setParams({ rule: null }, { push: true });
  return h('div', { class: 'aside stack' }, loaded(load, ([{ rules: [rule] }, { groups }]) => {
    if (!rule) {
      return h(Panel, { title: 'The rule is gone', status: null, onClose }, h('p', null, 'It was renamed or removed.'));
    }
    const [level, text] = resultOf(rule);
    return h(Panel, { title: rule.name, status: h(Sign, { level }, text), onClose },
      h('p', { class: 'muted' }, rule.type === 'alerting' ? 'Alerting rule' : 'Recording rule'),
      h(RuleDetail, { rule, group: groups.at(0), onChange: () => { onClose(); onChange(); } }));
  }));
}

/** @param {{counts: Counts, isStale: boolean}} props */
function RuleCounts({ counts: { rules, groups, health, state }, isStale }) {
  /** @type {[import('../parts/content.js').Level, number, text: string, name: string, value: string][]} */
  const buttons = [
    ['critical', health.err, 'failing', 'health', 'err'], ['warning', state.firing, 'firing', 'state', 'firing'],
    [isStale ? 'unknown' : 'well', health.ok, isStale ? 'healthy when last evaluated' : 'healthy', 'health', 'ok'],
  ];
  return h('div', { class: 'bar tallies' },
    buttons.map(([level, count, text, name, value]) => h(CountButton, {
      level, count, text, pressed: param(name) === value,
      onClick: () => setFilter({ [name]: param(name) !== value && value }),
    })),
    h('p', { class: 'wide muted grow num' }, `${formatCount(rules, 'rule')} in ${formatCount(groups, 'group')}`));
}

/** @param {Page & {isFiltered: boolean}} props */
function RuleList({ total, rules, groups = [], isFiltered }) {
  if (total === 0 && isFiltered) {
    return h(Empty, { title: 'No rule passes the filter' },
      h('p', null, h('a', { href: href('rules') }, 'Show all groups')));
  }
  if (total === 0 && effectiveTenant.value !== 'anonymous') {
    return h(Empty, { title: 'There are no rules' },
      h('p', null, 'Add one with New rule or the configuration API. Rule files go to the tenant in ',
        h('code', null, 'rule_files_tenant'), '.'));
  }
  if (total === 0) {
    return h(Empty, { title: 'There are no rules' },
      h('p', null, 'Save this as ', h('code', null, 'rules.yml'), ' beside the configuration file, add ',
        h('code', null, 'rule_files: [rules.yml]'), ' to that file, and send the node a SIGHUP.'),
      h(Snippet, { text: EXAMPLE }));
  }
  return h(Fragment, null,
    rules
      ? table({
        label: 'Rules', rows: rules, columns: RULE_COLUMNS, rowKey: ({ id }) => id,
        isSelected: ({ id }) => id === param('rule'),
      })
      : table({ label: 'Rule groups', rows: groups, columns: GROUP_COLUMNS }),
    h(Pages, { total }));
}

/** @param {Page} page */
function rowKeys({ rules, groups = [] }) {
  return rules?.map(({ id }) => id) ?? groups.map(({ file, name, origin }) => `${file} ${name} ${origin}`);
}

function Overview() {
  const filter = Object.fromEntries(FILTERS.map((name) => [name, param(name)]));
  const { file, group, origin, search, type } = filter;
  const isFiltered = Object.values(filter).some(Boolean);
  const listsRules = Object.values({ ...filter, file: '' }).some(Boolean);
  const query = { ...filter, offset: offset(), limit: PAGE_SIZE };
  /** @type {import('../core/api.js').Load<Page>} */
  const load = useLoad((signal) => call(listsRules ? 'alerting/rules' : 'alerting/groups', query, { signal }),
    [query], { live: 'poll', delayMs: 100 });
  const id = param('rule');
  const staleNotice = useStaleNotice();
  return h(Fragment, null, staleNotice,
    load.data && h(RuleCounts, { counts: load.data.counts, isStale: Boolean(staleNotice) }),
    h('div', { class: 'bar' },
      h(SearchField, {
        label: 'Search rules', placeholder: 'name, query, group or file', value: search,
        onInput: (text) => setFilter({ search: text }),
      }),
      h(Segments, {
        label: 'Type', value: type, options: [['', 'All'], ['alert', 'Alerting'], ['record', 'Recording']],
        onChange: (value) => setFilter({ type: value }),
      }),
      mayEditRules() && h(Button, { icon: 'plus', href: href('rules', { new: true, file, group }) }, 'New rule')),
    h('div', { class: classes(id && 'split with-detail') },
      h('div', { class: 'stack rule-list' },
        (file || group) && h(GroupHeader, { file, group, origin, rules: load.data?.total }),
        useSteadyList(load, rowKeys, (page) =>
          h('div', { class: 'card clipped' }, h(RuleList, { ...page, isFiltered })))),
      id && h(RulePanel, { key: id, id, onChange: load.reload })));
}

export function Screen() {
  const id = param('edit') && param('rule');
  return id || param('new') ? h(Editor, { key: id, id }) : h(Overview, null);
}
