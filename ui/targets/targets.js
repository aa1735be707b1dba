/**
 * The Targets screen: what the cluster scrapes for this tenant, failures first.
 *
 * *Invariants:* the node filters, sorts and pages, so that the browser holds one page however many targets there are.
 * *Not here:* the panel of one target (details.js).
 */

import { Fragment, h } from '../vendor/libs.js';
import { maySee, request, tenant, useLoad } from '../core/api.js';
import { formatNumber } from '../core/format.js';
import { selector } from '../core/promql.js';
import { href, hrefWith, param, params, setParams } from '../core/state.js';
import { Empty, RowLink, Snippet, table, useSteadyList, warningNotice } from '../parts/content.js';
import { classes, MatcherField, Menu, Segments } from '../parts/controls.js';
import { Footnote } from '../parts/figures.js';
import { choice, matchers, offset, PAGE_SIZE, Pages } from '../parts/params.js';
import { healthSign, lastScrape, nameOf, TargetDetails } from './details.js';

/**
 * @typedef {import('./details.js').Target} Target
 * @typedef {{name: string} & Record<Target['health'], number>} Pool
 * @typedef {{pools: Pool[], total: number, targets: Target[], opened: Target | null, warnings: string[]}} Listing
 */

const STATES = ['', 'down', 'unknown', 'up', 'dropped'];
const SORTS = ['health', 'samples', 'duration'];
/** The discovered labels that say best what a dropped target is. */
const TELLING_LABELS = /^__meta_(kubernetes_(namespace|(pod|service|node|ingress)_name)|consul_service|dns_name)$/;

/** Changes the filter, and returns to the first page. @param {import('../core/state.js').Params} changes */
function narrow(changes, push = true) {
  setParams({ ...changes, offset: null, target: null }, { push });
}

/** @param {Target} target */
function describe(target) {
  const labels = target.health === 'dropped' ? target.discoveredLabels : target.labels;
  const others = Object.entries(labels)
    .filter(([name, value]) => name !== 'instance' && !(name === 'job' && value === target.scrapePool))
    .filter(([name]) => !name.startsWith('__') || TELLING_LABELS.test(name))
    .map(([name, value]) => `${name.replace(/^__meta_[a-z]+_/, '')}=${value}`);
  const line = (/** @type {string} */ colour, /** @type {string} */ text) =>
    text && h('p', { class: `target-line small ${colour}` }, text);
  return [
    h(RowLink, { href: hrefWith({ target: target.id }) }, nameOf(target)),
    line('muted', [target.scrapePool, ...others].join(' · ')),
    target.health !== 'dropped' && [line('critical', target.lastError), line('warning', target.lastWriteError)],
  ];
}

/** @param {Target[]} rows @param {string} sort */
function targetTable(rows, sort) {
  /** @type {import('../parts/content.js').Column<Target>[]} */
  const columns = [
    { title: 'Health', sort: 'health', cell: healthSign },
    { title: 'Target', cell: describe },
    { title: 'Scraped by', wide: true,
      cell: (target) => target.health !== 'dropped' && h('span', { class: 'unbroken' }, target.node ?? '–') },
    { title: 'Samples', sort: 'samples', numeric: true, wide: sort !== 'samples',
      cell: (target) => lastScrape(target).samples },
    { title: 'Duration', sort: 'duration', numeric: true, wide: sort !== 'duration',
      cell: (target) => lastScrape(target).duration },
    { title: 'Last scrape', numeric: true, wide: true, cell: (target) => lastScrape(target).time },
  ];
  return table({
    label: 'Targets', rows, columns: rows[0]?.health === 'dropped' ? columns.slice(0, 2) : columns,
    sort, onSort: (next) => narrow({ sort: next }), rowKey: ({ id }) => id,
    isSelected: ({ id }) => id === param('target'),
  });
}

/** @param {Listing} listing @param {string} sort @param {string} state */
function results({ pools, total, targets }, sort, state) {
  if (pools.length === 0) {
    const owner = tenant.value && `\n    tenant: ${JSON.stringify(tenant.value)}`;
    const text = `scrape_configs:\n  - job_name: node${owner}\n    static_configs: [{targets: ["host:9100"]}]`;
    return h(Empty, { title: 'Nothing is scraped for this tenant' },
      h('p', null, 'Add a job to the configuration file, and reload:'), h(Snippet, { text }),
      h('p', null, 'Targets that a Prometheus scrapes and sends here are in ',
        h('a', { href: href('jobs') }, 'Jobs'), '.'));
  }
  return [
    total > 0 ? targetTable(targets, sort) : h(Empty, { title: 'No target matches' },
      state !== 'dropped' && maySee('tenant') &&
      h('p', null, h('a', { href: hrefWith({ state: 'dropped', offset: null }) }, 'Look among the dropped targets'))),
    h(Pages, { total }),
    state === 'dropped' && h(Footnote, null, 'A job lists at most keep_dropped_targets of these, if that is set.'),
  ];
}

/** The counts are left out while `pools` is unknown. @param {{pools?: Pool[], pool: string, state: string}} props */
function Filters({ pools, pool, state }) {
  const count = (/** @type {Target['health'][]} */ ...states) => (pools ? formatNumber(
    pools.filter(({ name }) => !pool || name === pool).flatMap((counts) => states.map((name) => counts[name]))
      .reduce((sum, part) => sum + part, 0)) : '');
  /** @type {import('../parts/params.js').Options} */
  const options = [
    ['', `Active ${count('up', 'down', 'unknown')}`], ['down', `Down ${count('down')}`],
    ['unknown', `Unknown ${count('unknown')}`], ['up', `Up ${count('up')}`],
  ];
  if (maySee('tenant')) options.push(['dropped', `Dropped ${count('dropped')}`]);
  const jobs = (pools ?? []).map(({ name, up, down, unknown }) =>
    ({ name, note: `${formatNumber(up)} of ${formatNumber(up + down + unknown)} up` }));
  const items = [{ name: '', note: '' }, ...jobs].map(({ name, note }) =>
    ({ text: name || 'All jobs', note, checked: name === pool, run: () => narrow({ pool: name }) }));
  return h('div', { class: 'bar target-filters' },
    h(MatcherField, {
      label: 'Search targets', placeholder: 'address, node, error, or a matcher such as namespace=shop',
      matchers: params('match'), search: param('search'),
      onChange: ({ matchers: match, search }) => narrow({ match, search }, false),
    }),
    h(Menu, { text: pool || 'All jobs', items }),
    h(Segments, { label: 'State', value: state, options, onChange: (next) => narrow({ state: next }) }));
}

export function Screen() {
  const [pool, state, sort, opened] = [param('pool'), choice('state', STATES), choice('sort', SORTS), param('target')];
  const query = { pool, state, sort, opened, search: param('search').trim(), offset: offset(), limit: PAGE_SIZE };
  /** @type {import('../core/api.js').Load<Listing>} */
  const load = useLoad(async (signal) => {
    const match = matchers().length > 0 && selector('', matchers());
    const response = await request('status/targets', { ...query, 'match[]': match }, { signal });
    const { data, warnings = [] } = await response.json();
    return { ...data, warnings };
  }, [query, params('match')], { live: 'poll', delayMs: 150 });
  const list = useSteadyList(load, ({ targets }) => targets.map(({ id }) => id),
    (listing) => h('div', { class: 'card target-list' }, results(listing, sort, state)));
  const target = [load.data?.opened, ...load.data?.targets ?? []].find((row) => row?.id === opened) ?? null;
  const isOpen = opened && (target || (load.data && !load.loading));
  return h(Fragment, null,
    h(Filters, { pools: load.data?.pools, pool, state }),
    warningNotice(load.data?.warnings),
    h('div', { class: classes(opened && 'split') },
      h('div', { class: 'stack' }, list), isOpen && h(TargetDetails, { target, key: opened })));
}
