/**
 * The screen Alerts: counts, filter, and the list of failing rules and of firing, pending and ended alerts.
 *
 * *Invariants:* the node filters and pages, so the table has fewer than 200 rows; a filter that cannot be read is an
 * error, never "all"; rows do not move under a moving mouse.
 * *Not here:* the rows (rows.js), the panel beside them (story.js), and the Alertmanager's alerts (alertmanager/).
 */

import { Fragment, h } from '../vendor/libs.js';
import { call, callAllPages, mayEditRules, session, useLoad, useSilenceLink } from '../core/api.js';
import { formatCount, formatNumber, parseValue, toCsv, summaryOf } from '../core/format.js';
import { formatLabels, selector } from '../core/promql.js';
import { href, now, param, params, setParams, toggled } from '../core/state.js';
import { secondsOf } from '../core/time.js';
import { useAction } from '../parts/actions.js';
import { Age, Empty, Failure, lazy, useSteadyList } from '../parts/content.js';
import { Button, classes, download, Icon, MatcherField, Menu } from '../parts/controls.js';
import { matchers as readMatchers, offset, Pages, Views } from '../parts/params.js';
import { useEndings, useLastDay } from './history.js';
import { CountButton, useStaleNotice } from './parts.js';
import {
  ActiveGroup, EndedGroup, FailingRule, firesIn, ForgottenGroup, FullRow, NO_LINK, OtherAlert, SingleAlert,
} from './rows.js';

/** @typedef {import('./model.js').Scope} Scope */
/** @typedef {import('../core/state.js').Params} Params */
/** @typedef {import('./model.js').Severity} Severity */
/** @typedef {import('./rows.js').AlertGroup} AlertGroup */
/** @typedef {Awaited<ReturnType<typeof loadList>>} List */

/**
 * @typedef {object} GroupPage the answer of `alerting/alerts`
 * @property {number} total
 * @property {Record<import('./model.js').State, Record<Severity, number>>} counts
 * @property {{total: number, failing: number, lastEvaluation: string | null}} rules
 * @property {AlertGroup[]} groups
 * @property {Scope['matchers'][]} [seriesMatchers] the filter as it applies to `ALERTS`, which has no external labels
 * @property {import('./model.js').Alert[]} [alerts] instead of groups
 * @property {import('../alertmanager/model.js').Alerts & {error: string | null}} [alertmanager] those without a rule
 */

const SEVERITIES = /** @type {const} */ (['critical', 'warning', 'info']);
const PAGE_SIZES = { failing: 5, firing: 50, pending: 15, ended: 10, others: 10 };
const FIRST_PAGES = { firing: null, pending: null, ended: null, instances: null };
const NO_GROUPINGS = ['', 'none', '__name__', 'alertname', 'alertstate'];
const CLOSED = { rule: null, state: null, value: null, alert: null, instances: null, ...NO_LINK };

const StoryPanel = lazy(async () => (await import('./story.js')).StoryPanel);
const LinkedAlert = lazy(async () => (await import('./linked.js')).LinkedAlert);
const Received = lazy(async () => (await import('../alertmanager/received.js')).Received);
const ReceivedGroups = lazy(async () => (await import('../alertmanager/received.js')).ReceivedGroups);

/** The unfolded sections. */
function shownSections() {
  return param('show').split(',').filter(Boolean);
}

/** @param {string} section */
function toggleSection(section) {
  setParams({ show: toggled(shownSections(), section).join(',') });
}

/** The label by which the rules are grouped; empty for none. */
function groupingLabel() {
  return param('by') === 'none' ? '' : param('by');
}

/**
 * The filter of the URL as parameters for the node, or the reason why it cannot be read.
 * @param {string} [value] narrows it to this value of the grouping label
 */
function readFilter(value) {
  try {
    const [matchers, name] = [readMatchers(), groupingLabel()];
    const filter = {
      'match[]': matchers.length > 0 && selector('', matchers), search: param('search'), severity: params('severity'),
      grouped_as: name && value !== undefined && `${name}=${value}`, alertmanager: session.value?.alertmanager,
    };
    return { filter };
  } catch (error) {
    return { filter: {}, unreadable: /** @type {Error} */ (error).message };
  }
}

/**
 * The same filter for the series `ALERTS`.
 * @param {List | undefined} list @param {string} [value] that of the grouping label @returns {Scope}
 */
function scopeOf(list, value) {
  const name = groupingLabel();
  const grouping = name && value !== undefined ? [{ name, op: '=', value }] : [];
  const matchers = [...list?.firing.seriesMatchers?.[0] ?? [], ...grouping];
  return { matchers, search: param('search'), severities: params('severity') };
}

/** The parts of the URL that select the rows. @param {Params} filter */
function readView(filter) {
  const page = (/** @type {'firing' | 'pending' | 'ended'} */ name) =>
    ({ offset: offset(name), limit: PAGE_SIZES[name] });
  const ended = shownSections().includes('ended') && page('ended');
  const flat = param('by') === 'none';
  return { filter, flat, by: groupingLabel(), firing: page('firing'), pending: page('pending'), ended };
}

/** @param {ReturnType<typeof readView>} view @param {AbortSignal} signal */
async function loadList(view, signal) {
  const { filter, flat, by } = view;
  /** @type {(state: string, page: Params) => Promise<GroupPage>} */
  const rows = async (state, page) => {
    const query = { ...filter, state, ...page, ...state !== 'firing' && { alertmanager: null } };
    const grouped = await call('alerting/alerts', { ...query, by }, { signal });
    return flat ? { ...grouped, groups: [], ...await call('alerting/instances', query, { signal }) } : grouped;
  };
  const [firing, pending, ended] = await Promise.all([
    rows('firing', view.firing), rows('pending', view.pending), view.ended ? rows('inactive', view.ended) : undefined,
  ]);
  return { by, firing, pending, ended };
}

/** Saves all pages of the list without groups. @param {import('../core/api.js').CallOptions} options */
async function saveCsv(options) {
  const query = { ...readFilter().filter, state: !shownSections().includes('pending') && 'firing' };
  /** @type {import('./model.js').Alert[]} */
  const alerts = await callAllPages('alerting/instances', 'alerts', query, options);
  const rows = alerts.map(({ state, labels, value, activeAt, annotations }) =>
    [state, labels.severity, formatLabels(labels), parseValue(value), activeAt, summaryOf(annotations)]);
  download('alerts.csv', toCsv([['state', 'severity', 'labels', 'value', 'active_at', 'summary'], ...rows]));
}

/** @param {List} list */
function rowKeys({ firing, pending, ended }) {
  return [firing, pending, ended ?? []].flat().flatMap(({ groups, alerts = [], alertmanager }) => [
    ...groups.map(({ rule, state, value }) => rule.id + state + value),
    ...[...alerts, ...alertmanager?.alerts ?? []].map((alert) => alert.fingerprint),
  ]);
}

/** The alerts in a state that have one of the chosen severities. @param {Record<Severity, number>} counts */
function chosenCount(counts) {
  const chosen = params('severity');
  return SEVERITIES.reduce((sum, level) =>
    sum + (chosen.length === 0 || chosen.includes(level) ? counts[level] : 0), 0);
}

/** @param {GroupPage} page */
function Counts({ counts, alertmanager }) {
  const chosen = params('severity');
  return h('div', { class: 'bar tallies' },
    SEVERITIES.map((level) => h(CountButton, {
      level, count: counts.firing[level] + (alertmanager?.counts[level] ?? 0),
      text: level === 'info' ? 'other' : level, pressed: chosen.includes(level),
      onClick: () => setParams({ severity: toggled(chosen, level), ...FIRST_PAGES }),
    })),
    h(CountButton, {
      level: 'pending', count: chosenCount(counts.pending), text: 'pending', class: 'wide',
      pressed: shownSections().includes('pending'), onClick: () => toggleSection('pending'),
    }));
}

/** @param {{list?: List}} props */
function Filters({ list }) {
  const [match, search, isFlat] = [params('match'), param('search'), param('by') === 'none'];
  const grouping = (/** @type {string} */ text, /** @type {string} */ by) =>
    ({ text, checked: param('by') === by, run: () => setParams({ by, ...FIRST_PAGES, ...CLOSED }) });
  const names = useLoad((signal) =>
    call('labels', { 'match[]': 'ALERTS', start: Math.floor(now()) - 3600 }, { signal }), [], { live: 'alerts' });
  const labels = new Set([groupingLabel(), ...names.data ?? []].filter((name) => !NO_GROUPINGS.includes(name)).sort());
  const items = [
    grouping('Group by rule', ''), grouping('No grouping', 'none'),
    ...[...labels].map((name) => grouping(`Group by ${name}`, name)),
    ...names.error ? [{ text: 'Load the labels again', checked: false, run: names.reload }] : [],
  ];
  const count = list ? chosenCount(list.firing.counts.firing) + (list.firing.alertmanager?.total ?? 0) : 0;
  // A silence has only matchers: with any other filter it would cover more than the list shows.
  const canSilence = count > 0 && match.length > 0 && !search && params('severity').length === 0;
  const silence = useSilenceLink(match);
  const saving = useAction('Save the alerts as CSV');
  return h('div', { class: 'bar alert-filters' },
    h(MatcherField, {
      label: 'Filter alerts', placeholder: 'add a matcher, or any word', matchers: match, search,
      onChange: ({ matchers, search: text }) => setParams({ match: matchers, search: text, ...FIRST_PAGES }),
    }),
    h(Menu, { text: (items.find(({ checked }) => checked) ?? items[0]).text, items }),
    canSilence && silence && h(Button, { icon: 'silenced', href: silence }, `Silence all ${formatNumber(count)}`),
    isFlat && list && h(Button, { kind: 'bare', icon: 'download', onClick: () => saving.run(saveCsv) }, 'CSV'),
    saving.error && h(Failure, { error: saving.error }));
}

/** @param {{rules: GroupPage['rules']}} props */
function NothingFires({ rules: { total, failing, lastEvaluation } }) {
  if (total === 0) {
    return h(Empty, { title: 'There is no alerting rule' },
      h('p', null, 'Alerts come from rules. ',
        mayEditRules() && [h('a', { href: href('rules') }, 'Add one under Rules'), '.']));
  }
  const isFiltered = Boolean(param('search')) || [...params('match'), ...params('severity')].length > 0;
  // The built-in Alertmanager may have alerts from outside.
  let title = session.value?.alertmanager ? 'No rule fires' : 'Nothing fires';
  if (isFiltered) title = 'No firing alert passes the filter';
  if (failing > 0 && !isFiltered) title = 'No rule that works fires';
  return h(Empty, { title }, h('p', { class: 'muted' }, formatCount(total, 'rule'),
    lastEvaluation ? [', last evaluated ', h(Age, { time: secondsOf(lastEvaluation) }), ' ago']
      : ', not yet evaluated'));
}

/** The failing rules. No filter hides them, since the labels of their alerts are unknown. */
function FailingRules() {
  const query = { type: 'alert', health: 'err', limit: PAGE_SIZES.failing };
  /** @type {import('../core/api.js').Load<{total: number, rules: import('./model.js').Rule[]}>} */
  const { data: { total, rules } = { total: 0, rules: [] }, error, reload } =
    useLoad((signal) => call('alerting/rules', query, { signal }), [], { live: 'rules' });
  const all = h('a', { class: 'fold', href: href('rules', { type: 'alert', health: 'err' }) },
    `See all ${formatNumber(total)} failing rules`);
  return h(Fragment, null, rules.map((rule) => h(FailingRule, { key: rule.id, rule })),
    (error || total > rules.length)
      && h('tbody', null, h(FullRow, null, error ? h(Failure, { error, onRetry: reload }) : all)));
}

/**
 * The rows of one state with their pager. With a title they are folded behind it.
 * @param {{name: 'firing' | 'pending' | 'ended', total: number, title?: string, note?: string,
 *   children?: import('../parts/controls.js').Children}} props
 */
function Section({ name, total, title, note, children }) {
  const isOpen = !title || shownSections().includes(name);
  const fold = h('button', {
    type: 'button', class: 'fold', 'aria-expanded': isOpen, onClick: () => toggleSection(name),
  },
    h(Icon, { name: isOpen ? 'down' : 'right' }), h('b', null, title), ' ', h('span', { class: 'cut' }, note));
  const pager = h(Pages, { name, total, size: PAGE_SIZES[name], label: `${name} alerts` });
  return h(Fragment, null, title && h('tbody', null, h(FullRow, null, fold)),
    isOpen && [children, h('tbody', null, h(FullRow, null, pager))]);
}

/** Names the pending rule that fires first, if the page has them all. @param {GroupPage} page */
function nextToFire({ groups, total }) {
  const due = (/** @type {AlertGroup} */ { activeAt, rule }) => secondsOf(activeAt) + (rule.duration ?? 0);
  const next = groups.toSorted((a, b) => due(a) - due(b)).at(0);
  return next && groups.length === total ? `next to fire: ${next.rule.name}, ${firesIn(next.activeAt, next.rule)}` : '';
}

/** @param {{text: string}} props */
function Heading({ text }) {
  return h('tbody', null, h(FullRow, null, h('h2', { class: 'fold grouping' }, text)));
}

/**
 * The rows of some groups, below a heading for each value of the label `by`.
 * @param {GroupPage} page @param {string} by
 * @param {(props: {key: string, group: AlertGroup, filter: Params}) => import('preact').VNode<any>} row
 */
function groupRows({ groups, alerts }, by, row) {
  if (alerts) return alerts.map((alert) => h(SingleAlert, { key: alert.rule + alert.fingerprint, alert }));
  return groups.flatMap((group, index) => {
    const { rule, value = '' } = group;
    const heading = by && value !== groups[index - 1]?.value
      && h(Heading, { key: `=${value}`, text: value ? `${by}=${value}` : `Without ${by}` });
    return [heading, row({ key: rule.id + value, group, filter: readFilter(value).filter })];
  });
}

/**
 * The alerts that ended in the last hour: first the `count` that the ruler knows, then those in `ALERTS`.
 * @param {{page?: GroupPage, count: number, by: string, scope: Scope}} props
 */
function Ended({ page, count, by, scope }) {
  const forgotten = useEndings(scope);
  const [all, known] = [count + forgotten.count, page?.total ?? 0];
  const [first, end] = [0, PAGE_SIZES.ended].map((row) => Math.max(0, offset('ended') + row - known));
  const failure = forgotten.error && h(Failure, { error: forgotten.error, onRetry: forgotten.reload },
    'Alerts that ended more than 15 minutes ago are missing.');
  return h(Fragment, null, all > 0 && h(Section, {
    name: 'ended', total: known + forgotten.groups.length,
    title: `${forgotten.isCut ? 'At least ' : ''}${formatNumber(all)} ended in the last hour`,
  }, page && groupRows(page, by, (props) => h(EndedGroup, props)),
  by && end > 0 && forgotten.count > 0 && h(Heading, { text: 'Earlier' }),
  forgotten.groups.slice(first, end).map((alerts) => h(ForgottenGroup, { key: alerts[0].labels.alertname, alerts }))),
  failure && h('tbody', null, h(FullRow, null, failure)));
}

/** @param {NonNullable<GroupPage['alertmanager']>} others */
function Others({ alerts, total }) {
  const link = href('alerts', { view: 'received', match: params('match'), search: param('search') });
  return total > 0 && [
    h(Heading, { text: `${formatNumber(total)} built in or posted` }),
    alerts.slice(0, PAGE_SIZES.others).map((alert) => h(OtherAlert, alert)),
    total > PAGE_SIZES.others && h('tbody', null, h(FullRow, null, h('a', { class: 'fold', href: link }, 'See all'))),
  ];
}

/** @param {{list: List, scope: Scope}} props */
function AlertTable({ list: { by, firing, pending, ended }, scope }) {
  const shownGroups = [...firing.groups, ...(shownSections().includes('pending') ? pending.groups : [])];
  const history = useLastDay(shownGroups, scope.matchers, by);
  const active = (/** @type {GroupPage} */ page) => groupRows(page, by, ({ group, ...props }) =>
    h(ActiveGroup, { ...props, group, periods: history.data?.(group.rule, group.value) ?? [] }));
  const pendingCount = chosenCount(firing.counts.pending);
  const { total, alertmanager: others } = firing;
  const titles = firing.alerts ? ['Value', 'Labels', 'For', 'Since'] : ['Firing', 'Last 24 hours', 'For', 'Sent to'];
  const head = h('thead', { class: 'wide' }, h('tr', null,
    h('th', { scope: 'col' }, h('span', { class: 'unseen' }, 'Severity')), h('th', { scope: 'col' }, 'Alert'),
    titles.map((title, index) => h('th', { scope: 'col', class: classes(index % 2 === 0 && 'num') }, title))));
  return h(Fragment, null,
    history.error && h(Failure, { error: history.error, onRetry: history.reload }, 'The last 24 hours are missing.'),
    others?.error && h(Failure, { error: new Error(others.error) }, 'Silences and posted alerts are missing.'),
    h('table', { class: 'table alerts', 'aria-label': 'Alerts' }, head, h(FailingRules, null),
      total === 0 && !others?.total && h('tbody', null, h(FullRow, null, h(NothingFires, { rules: firing.rules }))),
      h(Section, { name: 'firing', total }, active(firing)),
      others && h(Others, others),
      pendingCount > 0 && h(Section, {
        name: 'pending', total: pending.total, title: `${formatNumber(pendingCount)} pending`,
        note: nextToFire(pending),
      }, active(pending)),
      h(Ended, { page: ended, count: chosenCount(firing.counts.inactive), by, scope })));
}

function OfRules() {
  const { filter, unreadable } = readFilter();
  const view = readView(filter);
  const load = useLoad((signal) => {
    if (unreadable) throw new Error(unreadable);
    return loadList(view, signal);
  }, [view, unreadable], { live: 'alerts', delayMs: 100 });
  const list = unreadable ? undefined : load.data;
  const rows = useSteadyList({ ...load, data: list }, rowKeys,
    (shown) => h('div', { class: 'card clipped' }, h(AlertTable, { list: shown, scope: scopeOf(shown) })));
  const [rule, fingerprint] = [param('rule'), param('alert')];
  const state = param('state').match(/^(pending|inactive)$/)?.[0] ?? 'firing';
  const onClose = () => setParams(CLOSED, { push: true });
  const link = { fingerprint, fired: param('fired'), query: param('q') };
  const story = link.fired ? h(LinkedAlert, { key: fingerprint + link.fired, ...link, onClose })
    : (rule || fingerprint) && h(StoryPanel, {
      key: rule + fingerprint + state + param('value'), rule, fingerprint, state, onClose,
      filter: readFilter(param('value')).filter, scope: scopeOf(list, param('value')),
    });
  const staleNotice = useStaleNotice();
  return h(Fragment, null, staleNotice,
    list && h(Counts, list.firing),
    h(Filters, { list }),
    h('div', { class: classes(story && 'split with-detail') },
      h('div', { class: 'stack' }, rows, !session.value?.alertmanager && h('p', { class: 'muted small' },
        'This list does not know Alertmanager’s silences: a silenced alert stays in it.')),
      story));
}

export function Screen() {
  if (!session.value?.alertmanager) return h(OfRules, null);
  return h(Fragment, null,
    h('div', null,
      h(Views, {
        screen: 'alerts', options: [['rules', 'By rule'], ['received', 'In the Alertmanager'], ['groups', 'Groups']],
      })),
    h(param('view') === 'received' ? Received : param('view') === 'groups' ? ReceivedGroups : OfRules, {}));
}
