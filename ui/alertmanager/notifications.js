/**
 * The screen Notifications: the routing tree, the routes that some labels take, and the receivers with a test.
 *
 * *Invariants:* the node routes, never the page; only a confirmed test sends anything.
 * *Not here:* the notifications of one alert (delivery.js).
 */

import { Fragment, h, useState } from '../vendor/libs.js';
import { call, request, session, useLoad } from '../core/api.js';
import { formatLabels, parseMatchers } from '../core/promql.js';
import { href, param, setParams } from '../core/state.js';
import { Confirm, hasRole } from '../parts/actions.js';
import { Empty, LabelChips, loaded, Notice, RowLink, Sign, table } from '../parts/content.js';
import { Button, Checkbox, classes, SearchField } from '../parts/controls.js';
import { Card } from '../parts/figures.js';
import { offset, PAGE_SIZE, Pages } from '../parts/params.js';
import { BuiltInIsOff, ExternalNotice } from './external.js';
import { integrationName } from './model.js';
import { chips, MajorityNotice, MutedBy, timings, when } from './parts.js';

/**
 * @typedef {import('./model.js').Route & {routes: Tree[]}} Tree
 * @typedef {import('./model.js').Integration} Integration
 * @typedef {{name: string,
 *   integrations: (Integration & {lastAttempt: import('./model.js').Attempt | null})[]}} Receiver
 * @typedef {{source: string | null, majority: boolean, route: Tree | null, receivers: Receiver[]}} Routing
 * @typedef {Pick<import('./model.js').Story, 'routes' | 'silencedBy' | 'inhibitedBy' | 'labels' | 'dropped'>} Trial
 */

/** @param {Tree} route */
function settingsOf(route) {
  return [
    `grouped by ${route.groupBy.join(', ').replace(/^\.{3}$/, 'all labels') || 'no label'}`, ...timings(route),
  ];
}

/** @param {Tree} route @param {Trial} trial @returns {boolean} */
function isOnPath(route, trial) {
  return trial.routes.some(({ id }) => id === route.id) || route.routes.some((child) => isOnPath(child, trial));
}

/**
 * A route with the settings that differ from its parent's. A trial leaves only the branches that it takes.
 * @param {{route: Tree, inherited: string[], trial?: Trial | null}} props @returns {import('preact').VNode<any>}
 */
function Branch({ route, inherited, trial }) {
  const settings = settingsOf(route);
  const notes = [
    ...settings.filter((setting) => !inherited.includes(setting)),
    ...route.muteTimeIntervals.map((name) => `muted during ${name}`),
    ...route.activeTimeIntervals.map((name) => `active during ${name}`),
    ...route.continue ? ['continues with the next route'] : [],
  ];
  const children = route.routes.filter((child) => !trial || isOnPath(child, trial));
  return h('li', null,
    h('div', { class: classes('bar', trial?.routes.some(({ id }) => id === route.id) && 'taken') },
      route.matchers.length > 0 ? chips(route.matchers) : 'Any alert', h('b', null, `→ ${route.receiver}`),
      route.mutedBy.length > 0 && h(Sign, { level: 'silenced' }, 'Muted now'),
      h('span', { class: 'muted small' }, notes.join(' · '))),
    children.length > 0
      && h('ul', null, children.map((child) => h(Branch, { route: child, inherited: settings, trial }))));
}

/**
 * @param {string} text @param {boolean} isSent the labels need neither external labels nor relabelling
 * @param {AbortSignal} signal @returns {Promise<Trial | null>}
 */
async function tryLabels(text, isSent, signal) {
  const pairs = parseMatchers(text);
  if (!text || !pairs?.every(({ op }) => op === '=')) return null;
  const labels = JSON.stringify(Object.fromEntries(pairs.map(({ name, value }) => [name, value])));
  return call(isSent ? 'alertmanager/try' : 'alertmanager/story', { labels }, { signal });
}

/** @param {Trial} trial */
function Arrival({ labels, dropped }) {
  return dropped ? h(Notice, { level: 'warning' }, 'Goes nowhere: alert_relabel_configs drops it.')
    : h('p', { class: 'muted small' }, 'The routes see ', h(LabelChips, { labels: labels ?? {} }));
}

/** @param {Routing} routing */
function Routes({ route, receivers }) {
  const [text, isSent] = [param('labels'), Boolean(param('sent'))];
  const load =
    useLoad((signal) => tryLabels(text.trim(), isSent, signal), [text, isSent], { live: 'poll', delayMs: 250 });
  const outcome = (/** @type {Trial['routes'][0]} */ taken) => {
    const isVoid = receivers.some(({ name, integrations }) => name === taken.receiver && integrations.length === 0);
    return h(Notice, { level: isVoid || taken.mutedBy.length > 0 ? 'warning' : 'info' },
      'Goes to ', h('b', null, taken.receiver), isVoid ? ', which notifies nobody.'
        : ` in the group ${formatLabels(taken.groupLabels)}: ${timings(taken).join(', ')}.`,
      taken.mutedBy.length > 0 && ` Muted now by ${taken.mutedBy.join(', ')}.`);
  };
  return h('section', { class: 'card padded stack' }, h('h2', null, 'Routes'),
    h(SearchField, {
      label: 'Try labels', placeholder: 'Try labels: severity=critical, team=shop', value: text,
      onInput: (labels) => setParams({ labels }),
    }),
    text && h(Checkbox, {
      label: 'Without external labels and relabelling, as for a posted alert', checked: isSent,
      onChange: (sent) => setParams({ sent }),
    }),
    text && loaded(load, (trial) => (trial ? [h(Arrival, trial), trial.routes.map(outcome), h(MutedBy, trial)]
      : h('p', { class: 'muted' }, 'Write name=value, with commas between the labels.'))),
    route ? h('ul', { class: 'routes' }, h(Branch, { route, inherited: [], trial: load.data }))
      : h('p', { class: 'muted' }, 'This tenant uses the operator’s file, whose routes and receivers it may not see.'));
}

/** @param {{receiver: string, onClose: () => void}} props */
function Test({ receiver, onClose }) {
  const [results, setResults] = useState(/** @type {(Integration & {ok: boolean, answer: string})[]} */ ([]));
  /** @type {import('../parts/actions.js').Action} */
  const run = async (options) => {
    setResults([]);
    const response = await request('/alertmanager/api/v2/receivers/test', {},
      { ...options, method: 'POST', contentType: 'application/json', body: JSON.stringify({ receiver }) });
    setResults((await response.json()).integrations);
  };
  return h(Confirm, { title: `Test ${receiver}`, verb: 'Send', harmless: true, run, onClose, onDone: () => {} },
    h('p', null, 'This sends a real notification, whatever is silenced. It may wake somebody.'),
    results.map((result) => h(Notice, { level: result.ok ? 'well' : 'critical' },
      `${integrationName(result)} ${result.ok ? 'took it' : 'failed'}`, result.answer && `: ${result.answer}`)));
}

/** @param {Receiver} receiver */
function isFailing({ integrations }) {
  return integrations.some(({ lastAttempt }) => lastAttempt?.ok === false);
}

/** @param {Receiver} receiver */
function describe({ name, integrations }) {
  return [
    h(RowLink, { href: href('alerts', { view: 'received', receiver: name }) }, name),
    integrations.length === 0 && h('p', { class: 'muted' }, 'Notifies nobody'),
    integrations.map(({ lastAttempt: last, ...integration }) =>
      h('p', { class: last?.ok === false ? 'critical' : 'muted' }, integrationName(integration),
        last && [last.ok ? ', last sent at ' : ' failed at ', when(last.at), !last.ok && `: ${last.answer}`])),
  ];
}

/** @param {Routing} routing */
function Receivers({ receivers }) {
  const [tested, setTested] = useState('');
  const mayTest = hasRole('receivers') || hasRole('tenant_admin') || hasRole('admin');
  const rows = receivers.toSorted((a, b) => Number(isFailing(b)) - Number(isFailing(a)));
  const test = (/** @type {Receiver} */ { name, integrations }) => mayTest && integrations.length > 0
    && h(Button, { label: `Test ${name}`, onClick: () => setTested(name) }, 'Test');
  return h(Card, { title: 'Receivers', remark: !mayTest && 'Sending a test needs the role receivers.' },
    table({
      label: 'Receivers', rows: rows.slice(offset(), offset() + PAGE_SIZE), rowKey: ({ name }) => name,
      columns: [{ title: 'Name', cell: describe }, { title: 'Test', untitled: true, numeric: true, cell: test }],
    }),
    h(Pages, { total: rows.length }), tested && h(Test, { receiver: tested, onClose: () => setTested('') }));
}

function Overview() {
  /** @type {import('../core/api.js').Load<Routing>} */
  const load = useLoad((signal) => call('alertmanager/routes', {}, { signal }), [], { live: 'poll' });
  return loaded(load, (routing) => {
    const failing = routing.receivers.filter(isFailing).map(({ name }) => name).join(', ');
    return h(Fragment, null, h(ExternalNotice, null), h(MajorityNotice, routing),
      failing && h(Notice, { level: 'critical' }, `Notifications to ${failing} fail.`),
      routing.source ? h('div', { class: 'split' }, h(Routes, routing), routing.route && h(Receivers, routing))
        : h('div', { class: 'card' }, h(Empty, { title: 'This tenant’s alerts notify nobody' },
          h('p', null,
            'It has no configuration. Set alertmanager.config_file, or post one to /mimir/api/v1/alerts.'))));
  });
}

export function Screen() {
  return h(session.value?.alertmanager ? Overview : BuiltInIsOff, null);
}
