/** Blocks a query for a time, and lifts such blocks. The entries of the configuration file are not shown. */

import { h, useState } from '../vendor/libs.js';
import { call, MAX_ROWS, session, useLoad } from '../core/api.js';
import { now } from '../core/state.js';
import { secondsOf, toRfc3339 } from '../core/time.js';
import { Confirm } from '../parts/actions.js';
import { Query, table, When } from '../parts/content.js';
import { Button, Segments, TextField } from '../parts/controls.js';
import { Card } from '../parts/figures.js';

/** @typedef {{pattern: string, reason?: string, expires_at?: string, created_by?: string}} Entry */

/** @param {string} tenant */
const pathOf = (tenant) => `admin/tenants/${encodeURIComponent(tenant)}/limits`;

/** @param {{blocked_queries?: string}} limits @returns {Entry[]} */
const inForce = (limits) => JSON.parse(limits.blocked_queries || '[]')
  .filter((/** @type {Entry} */ entry) => !entry.expires_at || secondsOf(entry.expires_at) > now());

/** Replaces the entries of a pattern. @param {string} tenant @param {string} pattern @param {Entry[]} added */
async function replace(tenant, pattern, added) {
  const { apiLimits } = await call(pathOf(tenant), {}, { tenant });
  const all = [...inForce(apiLimits).filter((entry) => entry.pattern !== pattern), ...added];
  const body = JSON.stringify({ ...apiLimits, blocked_queries: all.length > 0 ? all : undefined });
  await call(pathOf(tenant), {}, { method: 'PUT', body, contentType: 'application/json', tenant });
}

/** @param {{job: {tenant: string, query: string}, onClose: () => void}} props */
export function Block({ job: { tenant, query }, onClose }) {
  const [reason, setReason] = useState('');
  const [hours, setHours] = useState('24');
  const run = () => replace(tenant, query, [{ pattern: query, reason, created_by: session.value?.user ?? undefined,
    expires_at: toRfc3339(Math.round(now()) + 3600 * Number(hours)) }]);
  return h(Confirm, { title: `Block this query of ${tenant}`, verb: 'Block', run, onClose,
    disabled: !reason.trim() },
    h('div', { class: 'query-text' }, h(Query, { query })),
    h(TextField, { label: 'Reason, which its callers get as an error', value: reason, onInput: setReason }),
    h(Segments, { label: 'Duration', value: hours, onChange: setHours,
      options: [['1', '1 h'], ['24', '1 d'], ['168', '7 d'], ['720', '30 d']] }));
}

/** @param {string | undefined} only @param {AbortSignal} signal */
async function loadEntries(only, signal) {
  /** @type {{tenant: string, apiLimits: {blocked_queries?: string}}[]} */
  const tenants = only ? [await call(pathOf(only), {}, { signal })]
    : (await call('admin/tenants', { api_limit: 'blocked_queries', limit: MAX_ROWS }, { signal })).tenants;
  return tenants.flatMap(({ tenant, apiLimits }) => inForce(apiLimits).map((entry) => ({ ...entry, tenant })));
}

/** @param {{only?: string}} props Without a tenant, it lists the blocks of all. */
export function BlockedQueries({ only }) {
  const [lifted, setLifted] = useState(/** @type {Entry & {tenant: string} | undefined} */ (undefined));
  const rows = useLoad((signal) => loadEntries(only, signal), [only, lifted]).data ?? [];
  return rows.length > 0 ? h(Card, { title: 'Blocked' },
    table({ label: 'Blocked queries', rows, rowKey: ({ tenant, pattern }) => `${tenant} ${pattern}`, columns: [
      { title: 'Query', cell: ({ tenant, pattern, reason }) => [
        h('div', { class: 'query-text' }, h(Query, { query: pattern })),
        h('p', { class: 'muted small' }, !only && `${tenant} · `, reason),
      ] },
      { title: 'Until', wide: true, cell: ({ expires_at: time }) => time && h(When, { time: secondsOf(time) }) },
      { title: 'Action', untitled: true, numeric: true,
        cell: (entry) => h(Button, { onClick: () => setLifted(entry) }, 'Lift…') },
    ] }),
    lifted && h(Confirm, { title: `Allow this query of ${lifted.tenant} again`, verb: 'Lift', harmless: true,
      run: () => replace(lifted.tenant, lifted.pattern, []), onClose: () => setLifted(undefined) },
    h(Query, { query: lifted.pattern }))) : null;
}
