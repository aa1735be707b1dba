/**
 * The Configuration screen: the settings of this node and how others differ, the tenants, and the build.
 *
 * *Invariants:* settings that differ from their default stand first; no setting is changed from here.
 * *Not here:* tenants (tenants.js); hiding secrets, which the node does.
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, session, useLoad } from '../core/api.js';
import { formatCount } from '../core/format.js';
import { param, setParams } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { isOperator, Restricted } from '../parts/actions.js';
import { Empty, loaded, Notice, Sign, table, When } from '../parts/content.js';
import { Checkbox, SearchField } from '../parts/controls.js';
import { Card, Facts, Footnote } from '../parts/figures.js';
import { chosen, Views } from '../parts/params.js';
import { TenantsView } from './tenants.js';

/** @typedef {{key: string, value: string, default: string, origin: string | null, help: string}} Setting */
/** @typedef {{key: string, expected: boolean, values: {node: number, value: string | null}[]}} Difference */
/** @typedef {{nodes: {id: number, name: string, state: string}[], differences: Difference[]}} Comparison */
/** @typedef {{hostname: string, startTime: string, lastConfigTime: string, reloadConfigSuccess: boolean}} Runtime */

/** @type {import('../parts/params.js').Options} */
const OPTIONS = [['settings', 'Settings'], ['tenants', 'Tenants'], ['build', 'Build']];

/** Lets `query.max_samples` be found as its flag and its variable, too. @param {string} text */
function normalise(text) {
  return text.toLowerCase().replace(/^\s*(--|metrolith_)/, '').replace(/[._-]/g, ' ');
}

/** Help marks code with backticks and emphasis with asterisks. @param {string} help */
function renderHelp(help) {
  return help.replaceAll('**', '').split('`').map((part, index) => (index % 2 === 1 ? h('code', null, part) : part));
}

/** @param {string} text */
function code(text) {
  return text ? h('code', null, text) : h('span', { class: 'muted' }, 'not set');
}

/** @param {string} title @param {string} remark @param {Setting[]} rows */
function settingCard(title, remark, rows) {
  const describe = (/** @type {Setting} */ { key, help }) =>
    [h('code', null, h('b', null, key)), h('p', { class: 'muted' }, renderHelp(help))];
  const value = (/** @type {Setting} */ setting) => {
    const isChanged = setting.value !== setting.default;
    const origin = setting.origin ? `from ${setting.origin}` : isChanged && 'derived by the node';
    return [
      code(setting.value),
      isChanged && h('p', { class: 'muted small' }, 'default: ', code(setting.default)),
      origin && h('p', { class: 'muted small' }, origin),
    ];
  };
  return rows.length > 0 && h(Card, { title, remark: `${formatCount(rows.length, 'setting')} ${remark}` },
    h('div', { class: 'settings' }, table({
      label: title, rows, rowKey: ({ key }) => key,
      columns: [{ title: 'Setting', cell: describe }, { title: 'Value', cell: value }],
    })));
}

/** @returns {import('../core/api.js').Load<Runtime>} */
function useRuntime() {
  return useLoad((signal) => call('status/runtimeinfo', {}, { signal }), []);
}

/** The settings in which nodes differ, except those that name a node. @param {{words: string[]}} props */
function Differences({ words }) {
  /** @type {import('../core/api.js').Load<Comparison>} */
  const load = useLoad((signal) => call('status/settings/differences', {}, { signal }), [], { live: 'cluster' });
  // A single node has nothing to show, so it needs no placeholder either.
  return (load.data || load.error) && loaded(load, ({ nodes, differences }) => {
    const others = nodes.filter(({ state }) => state !== 'compared').map(({ name, state }) => `${name} (${state})`);
    const unexpected = differences.filter(({ expected }) => !expected);
    const rows = unexpected.filter(({ key }) => words.every((word) => normalise(key).includes(word)));
    const byValue = (/** @type {Difference} */ { values }) => [...new Set(values.map(({ value }) => value))]
      .map((value) => h('p', null, code(value ?? ''), h('span', { class: 'muted' }, ' on ',
        nodes.filter(({ id }) => values.some((one) => one.node === id && one.value === value))
          .map(({ name }) => name).join(', '))));
    const remark = `${formatCount(unexpected.length, 'setting')}, apart from names and addresses`;
    return nodes.length > 1 && h(Card, { title: 'Different between nodes', remark },
      rows.length > 0 && h('div', { class: 'settings' }, table({
        label: 'Different between nodes', rows,
        columns: [{ title: 'Setting', cell: ({ key }) => code(key) }, { title: 'Values', cell: byValue }],
      })),
      others.length > 0 && h(Footnote, null, h(Sign, { level: 'warning' }, `Not compared: ${others.join(', ')}`)));
  });
}

function SettingsView() {
  /** @type {import('../core/api.js').Load<{node: string, settings: Setting[]}>} */
  const load = useLoad((signal) => call('status/settings', {}, { signal }), []);
  const runtime = useRuntime();
  const words = normalise(param('search')).split(' ').filter(Boolean);
  return loaded(load, ({ node, settings }) => {
    const found = settings.filter(({ key, value, help }) =>
      words.every((word) => normalise(`${key} ${value} ${help}`).includes(word)));
    // A value that somebody has set matters more than one that the node has derived.
    const changed = found.filter((setting) => setting.value !== setting.default)
      .sort((a, b) => Number(!a.origin) - Number(!b.origin));
    const others = param('changed') ? [] : found.filter((setting) => setting.value === setting.default);
    return h(Fragment, null,
      runtime.data?.reloadConfigSuccess === false && h(Notice, { level: 'critical' },
        `The last reload failed on ${runtime.data.hostname}, so its files differ from its settings. Its log says why.`),
      h(Differences, { words }),
      settingCard('Changed', `in effect on ${node}`, changed),
      settingCard('Unchanged', 'at the default', others),
      changed.length + others.length === 0 && h('div', { class: 'card' }, h(Empty, { title: 'No setting matches' })));
  });
}

function BuildView() {
  /** @type {import('../core/api.js').Load<[Record<string, string>, Record<string, Record<string, boolean>>]>} */
  const load = useLoad((signal) =>
    Promise.all([call('status/buildinfo', {}, { signal }), call('features', {}, { signal })]), []);
  const runtime = useRuntime();
  const when = (/** @type {string} */ time) => h(When, { time: secondsOf(time) });
  const chips = (/** @type {Record<string, boolean>} */ features, /** @type {boolean} */ enabled) => {
    const names = Object.keys(features).filter((name) => features[name] === enabled);
    return names.length > 0 && h('span', { class: 'labels' }, names.map((name) => h('span', { class: 'chip' }, name)));
  };
  const card = (/** @type {string} */ title, /** @type {[string, import('preact').ComponentChildren][]} */ facts) =>
    h(Card, { title }, h('div', { class: 'build' }, h(Facts, { facts })));
  return loaded(runtime, ({ hostname, startTime, lastConfigTime }) => loaded(load, ([build, features]) => [
    card(`Metrolith ${build.applicationVersion}`, [
      ['Node', hostname],
      ['Revision', h('code', null, build.revision)],
      ['Prometheus API', build.version],
      ['Started', when(startTime)],
      ['Files loaded', when(lastConfigTime)],
      ['Admin API', session.value?.adminApi ? 'on' : 'off'],
      ['API reference', h('a', { href: '../api/v1/openapi.yaml' }, 'openapi.yaml')],
    ]),
    card('Features', [
      ['API', chips(features.api, true)],
      ['PromQL', chips(features.promql, true)],
      ['PromQL, off', chips(features.promql, false)],
      ['Functions, off', chips(features.promql_functions, false)],
    ]),
  ]));
}

export function Screen() {
  const view = chosen('view', OPTIONS);
  const hasSettings = view === 'settings' && session.value?.allTenants;
  const search = (hasSettings || (view === 'tenants' && isOperator())) && h(SearchField, {
    label: `Search ${view}`, value: param('search'), onInput: (text) => setParams({ search: text, offset: null }),
  });
  return h(Fragment, null,
    h('div', { class: 'bar' }, h(Views, { screen: 'config', options: OPTIONS }), search, hasSettings && h(Checkbox, {
      label: 'Only changed', checked: Boolean(param('changed')), onChange: (changed) => setParams({ changed }),
    })),
    view === 'settings' && (hasSettings ? h(SettingsView, null) : h(Restricted, { subject: 'the settings' })),
    view === 'tenants' && h(TenantsView, null),
    view === 'build' && h(BuildView, null));
}
