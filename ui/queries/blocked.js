/** Blocks a query for a time, and lifts such blocks. The entries of the configuration file are not shown. */

import { h, useState } from '../vendor/libs.js';
import { call, session, useLoad } from '../core/api.js';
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
  return h(Confirm, { title: 'Block this query', verb: 'Block', run, onClose, disabled: !reason.trim() },
    h('div', { class: 'query-text' }, h(Query, { query })),
    h(TextField, { label: 'Reason, which its callers get as an error', value: reason, onInput: setReason }),
    h(Segments, { label: 'Duration', value: hours, onChange: setHours,
      options: [['1', '1 h'], ['24', '1 d'], ['168', '7 d'], ['720', '30 d']] }));
}

/** @param {{tenant: string}} props */
export function BlockedQueries({ tenant }) {
  const [lifted, setLifted] = useState('');
  const load = useLoad((signal) => call(pathOf(tenant), {}, { signal }), [tenant, lifted]);
  const rows = inForce(load.data?.apiLimits ?? {});
  return rows.length > 0 ? h(Card, { title: 'Blocked' },
    table({ label: 'Blocked queries', rows, rowKey: ({ pattern }) => pattern, columns: [
      { title: 'Query', cell: ({ pattern, reason }) =>
        [h('div', { class: 'query-text' }, h(Query, { query: pattern })), h('p', { class: 'muted small' }, reason)] },
      { title: 'Until', wide: true, cell: ({ expires_at: time }) => time && h(When, { time: secondsOf(time) }) },
      { title: 'Action', untitled: true, numeric: true,
        cell: ({ pattern }) => h(Button, { onClick: () => setLifted(pattern) }, 'Lift…') },
    ] }),
    lifted && h(Confirm, { title: 'Allow this query again', verb: 'Lift', harmless: true,
      run: () => replace(tenant, lifted, []), onClose: () => setLifted('') }, h(Query, { query: lifted }))) : null;
}
