/**
 * Tenants with their limits beside their use.
 *
 * *Invariants:* an operator sees all tenants, paged by the node, and any other user the current one; a change of one
 * limit keeps the others, as they are at that moment, and undoes no colleague's change of it.
 * *Not here:* checking a new limit, which the node does.
 */

import { h, useState } from '../vendor/libs.js';
import { call, rebased, useLoad } from '../core/api.js';
import { formatValue } from '../core/format.js';
import { href, hrefWith, param, setParams } from '../core/state.js';
import { parseDuration } from '../core/time.js';
import { adminRequirement, Confirm, isAdmin, isOperator } from '../parts/actions.js';
import { Empty, loaded, Notice, RowLink, Sign, Snippet, table, useSteadyList } from '../parts/content.js';
import { Button, classes, TextField } from '../parts/controls.js';
import { Facts, Footnote, Inspector, NEAR_LIMIT, Section, Utilisation } from '../parts/figures.js';
import { choice, offset, PAGE_SIZE, Pages } from '../parts/params.js';

/**
 * @typedef {{name: string, used: number | null, limit: number | null}} LimitUse
 * @typedef {{tenant: string, utilisation: number, usage: LimitUse[], limits: Record<string, string>,
 *   origins: Record<string, 'api' | 'overrides'>, configuredLimits: Record<string, string>,
 *   fileOnlyLimits: string[], apiLimits: Record<string, string>, version: string}} Tenant
 */

const SERIES_LIMIT = 'max_global_series_per_user';
/** @type {Record<string, string>} */
const MEASURES = {
  [SERIES_LIMIT]: 'Active series',
  ingestion_rate: 'Samples per second',
  request_rate: 'Writes per second',
  ruler_max_rule_groups_per_tenant: 'Rule groups',
  ruler_max_rules_per_rule_group: 'Rules in a group',
};

/** @param {LimitUse | undefined} use */
function utilisation(use) {
  const { used = null, limit = null } = use ?? {};
  if (limit !== null) return h(Utilisation, { used, limit });
  return h('span', null, used !== null && `${formatValue(used)}, `, h('span', { class: 'muted' }, 'no limit'));
}

/** The limit that the tenant is closest to. @param {Tenant} tenant */
function tightestLimit({ usage }) {
  const share = (/** @type {LimitUse} */ { used, limit }) => (limit ? (used ?? 0) / limit : 0);
  return usage.reduce((tightest, use) => (share(use) > share(tightest) ? use : tightest));
}

/** The tenant's own limits as they are in force, or an example, as YAML. @param {Tenant} tenant */
function overrides(tenant) {
  const names = new Set([...Object.keys(tenant.origins), tightestLimit(tenant).name]);
  const value = (/** @type {string} */ text) => (/^(\w+|\[\{.*\}\])$/.test(text) ? text : JSON.stringify(text));
  const lines = [...names].map((name) => `    ${name}: ${value(tenant.limits[name])}`);
  return ['overrides:', `  ${JSON.stringify(tenant.tenant)}:`, ...lines].join('\n');
}

/** @param {{tenant: Tenant, name: string, onClose: () => void}} props */
function LimitDialog({ tenant: current, name, onClose }) {
  const [seen] = useState(current);
  const { tenant, limits, configuredLimits } = seen;
  const [value, setValue] = useState(limits[name]);
  const path = `admin/tenants/${encodeURIComponent(tenant)}/limits`;
  const run = () => rebased(async () => {
    const { apiLimits, version } = await call(path, {}, { tenant });
    const body = JSON.stringify({ ...apiLimits, [name]: value.trim() || undefined });
    // With the earlier version, the node accepts only what is stored already.
    const params = { if_version: apiLimits[name] === seen.apiLimits[name] ? version : seen.version };
    await call(path, params, { method: 'PUT', body, contentType: 'application/json', tenant });
  });
  const configured = (configuredLimits[name] ?? limits[name]) || 'not set';
  return h(Confirm, { title: `Change a limit of ${tenant}`, verb: 'Save', run, onClose, harmless: true },
    h(TextField, { label: name, value, onInput: setValue }),
    h('p', { class: 'muted' },
      `It applies to all nodes at once. Leave the field empty to return to the configured value, ${configured}.`));
}

/** @param {{tenant: Tenant, onChange: () => void}} props */
function Limits({ tenant, onChange }) {
  const [edited, setEdited] = useState('');
  const onClose = () => {
    setEdited('');
    onChange();
  };
  const rows = Object.entries(tenant.limits).map(([name, value]) => h('div', null,
    h('dt', null, name, tenant.origins[name] && h('b', null, ` (from ${tenant.origins[name]})`)),
    h('dd', null, isOperator() && !tenant.fileOnlyLimits.includes(name)
      ? h(Button, { kind: 'link', label: `Change ${name}: ${value}`, onClick: () => setEdited(name) }, value || '–')
      : value || '–')));
  return h(Section, { title: 'All limits' },
    h('p', { class: 'muted' },
      isOperator() ? 'Click a value to change it.' : !isAdmin() && adminRequirement('Changing them here')),
    h('dl', { class: 'limits mono' }, rows), edited && h(LimitDialog, { tenant, name: edited, onClose }));
}

/** @param {{name: string, onChange: () => void}} props */
function TenantDetails({ name, onChange }) {
  /** @type {import('../core/api.js').Load<Tenant>} */
  const load = useLoad((signal) => call('status/tenant', {}, { signal, tenant: name }), [name], { live: 'poll' });
  return h(Inspector, { title: name, param: 'tenant' }, loaded(load, (tenant) => [
    h('div', { class: 'bar' },
      h(Button, { icon: 'storage', href: href('storage', { t: name }) }, 'Usage'),
      h(Button, { icon: 'metrics', href: href('metrics', { t: name }) }, 'Metrics')),
    h(Section, { title: 'Use of limits' }, h(Facts, {
      facts: tenant.usage.map(/** @returns {[string, import('preact').ComponentChildren]} */ (use) =>
        [MEASURES[use.name] ?? use.name, utilisation(use)]),
    })),
    h(Limits, { tenant, onChange: () => { load.reload(); onChange(); } }),
    h(Section, { title: 'Example for the configuration file' },
      h('p', { class: 'muted' },
        'Edit this in the configuration file of every node, then send each SIGHUP. ',
        'A value from the API wins over the file.'),
      h(Snippet, { text: overrides(tenant) })),
  ]));
}

/** @param {Tenant[]} rows @param {string} sort */
function tenantTable(rows, sort) {
  const measure = (/** @type {Tenant} */ { usage }, /** @type {string} */ name) =>
    utilisation(usage.find((use) => use.name === name));
  const highest = (/** @type {Tenant} */ tenant) => {
    const isTiny = tenant.utilisation > 0 && tenant.utilisation < 1e-4;
    const text = isTiny ? `<\u202f${formatValue(1e-4, 'ratio')}` : formatValue(tenant.utilisation, 'ratio');
    return [
      tenant.utilisation >= NEAR_LIMIT ? h(Sign, { level: 'warning' }, text) : text,
      tenant.utilisation > 0 && h('p', { class: 'muted small' }, MEASURES[tightestLimit(tenant).name]),
    ];
  };
  return table({
    label: 'Tenants', rows, rowKey: ({ tenant }) => tenant, isSelected: ({ tenant }) => tenant === param('tenant'),
    sort, ascending: sort === 'name', onSort: (next) => setParams({ sort: next, offset: null }, { push: true }),
    columns: [
      { title: 'Tenant', sort: 'name', cell: ({ tenant }) => h(RowLink, { href: hrefWith({ tenant }) }, tenant) },
      { title: MEASURES[SERIES_LIMIT], sort: 'series', wide: true, cell: (tenant) => measure(tenant, SERIES_LIMIT) },
      { title: MEASURES.ingestion_rate, wide: true, cell: (tenant) => measure(tenant, 'ingestion_rate') },
      { title: 'Retention', numeric: true, wide: true, cell: ({ limits }) =>
        (parseDuration(limits.retention) === 0 ? 'for ever' : limits.retention)
        + (limits.retention_rules && ', with rules') },
      { title: 'Highest use of a limit', sort: 'utilisation', numeric: true, cell: highest },
    ],
  });
}

export function TenantsView() {
  const [search, opened] = [param('search').trim(), param('tenant')];
  const sort = choice('sort', ['utilisation', 'series', 'name']);
  /** @type {import('../core/api.js').Load<{total: number, complete: boolean, tenants: Tenant[]}>} */
  const load = useLoad(async (signal) => {
    if (isOperator()) return call('admin/tenants', { search, sort, offset: offset(), limit: PAGE_SIZE }, { signal });
    const own = await call('status/tenant', {}, { signal });
    return { total: 1, complete: own.complete, tenants: [own] };
  }, [search, sort, offset()], { live: 'poll', delayMs: 150 });
  const keysOf = (/** @type {{tenants: Tenant[]}} */ { tenants }) => tenants.map(({ tenant }) => tenant);
  return h('div', { class: classes(opened && 'split') },
    h('div', null, useSteadyList(load, keysOf, ({ total, complete, tenants }) => h('div', { class: 'stack' },
      !complete
        && h(Notice, { level: 'warning' }, 'The leader of a shard has not reported, so the use may be too low.'),
      h('div', { class: 'card' },
        total > 0 ? [tenantTable(tenants, sort), h(Pages, { total })]
          : h(Empty, { title: search ? 'No tenant has this name' : 'No tenant has written samples yet' }),
        search && !keysOf({ tenants }).includes(search) && h(Footnote, null,
          h('a', { href: hrefWith({ tenant: search }) }, `Open the limits of ${search}`)),
        h(Footnote, null, 'The use is that of the whole cluster; the limits are those of this node. ',
          !isAdmin() && adminRequirement('Listing all tenants')))))),
    opened && h(TenantDetails, { name: opened, key: opened, onChange: load.reload }));
}
