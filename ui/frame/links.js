/**
 * Translates the links of Prometheus and Alertmanager, which live on in notifications and runbooks.
 *
 * *Invariants:* pure; parameters that are not theirs, such as the tenant, are kept.
 * *Not here:* the redirects from their paths, which the node sends.
 */

import { formatMatcher, parseMatchers } from '../core/promql.js';
import { parseDuration, parseTime, toRfc3339 } from '../core/time.js';

/** @param {URLSearchParams} old @param {URLSearchParams} query */
function translateGraph(old, query) {
  const panels = [...old.keys()].filter((name) => /^g\d+\.expr$/.test(name)).map((name) => parseInt(name.slice(1), 10));
  for (const panel of panels.sort((a, b) => a - b)) query.append('q', old.get(`g${panel}.expr`) ?? '');
  const option = (/** @type {string} */ name) => old.get(`g${panels[0]}.${name}`) ?? '';

  const isTable = ['1', 'table'].includes(option('tab'));
  const mode = option('stacked') === '1' ? 'stacked' : option('display_mode');
  const view = isTable ? 'table' : [option('tab'), mode].find((name) => /^(explain|stacked|heatmap)$/.test(name));
  if (view) query.set('view', view);

  const span = parseDuration(option('range_input'));
  // Prometheus writes these times in UTC.
  const end = parseTime((isTable && option('moment_input')) || option('end_input'), 0, 'UTC');
  if (end) {
    query.set('from', toRfc3339(Math.max(0, end - (span || 3600))));
    query.set('to', toRfc3339(end));
  } else if (span) {
    query.set('from', `now-${option('range_input')}`);
  }
  const step = option('step_input') || option('res_step');
  if (parseDuration(step)) query.set('step', step);
}

/** @param {string} hash @param {URLSearchParams} query @returns {string} the screen */
function translateAlertmanager(hash, query) {
  const [, page, id, search] = /^#\/([^/?]*)\/?([^?]*)\??(.*)/s.exec(hash) ?? [];
  const old = new URLSearchParams(search);
  const filter = old.get('filter') ?? '';
  // A filter that cannot be read is passed on, so that the screen reports it instead of showing everything.
  for (const matcher of parseMatchers(filter)?.map(formatMatcher) ?? [filter]) query.append('match', matcher);
  if (page === 'status') return 'notifications';
  const [receiver, comment] = [old.get('receiver'), old.get('comment')];
  if (page !== 'silences') {
    query.set('view', 'received');
    // Templates get the name quoted as a regular expression.
    if (receiver) query.set('receiver', receiver.replace(/\\(.)/g, '$1'));
    // Only the link in a notification names a receiver, and its reader wants the alert.
    if (receiver) query.set('open', '1');
    return 'alerts';
  }
  const [silence, action] = id.split('/');
  if (silence === 'new') query.set('new', '1');
  else if (silence) query.set('id', silence);
  if (action === 'edit') query.set('edit', '1');
  if (comment) query.set('why', comment);
  return 'silences';
}

/** The relative link that replaces an old one. @param {URL} url */
export function translateLink({ searchParams, hash }) {
  const query = new URLSearchParams([...searchParams].filter(([name]) => !/^(g\d+\.|alert$|fired$)/.test(name)));
  if (hash.startsWith('#/')) return `./${translateAlertmanager(hash, query)}?${query}`.replace(/\?$/, '');
  const fired = searchParams.get('fired') ?? '';
  // The time comes last, so a link that a receiver has cut off opens the query.
  if (/^\d{13}$/.test(fired)) {
    query.set('alert', searchParams.get('alert') ?? '');
    query.set('fired', new Date(Number(fired)).toISOString());
    query.set('q', searchParams.get('g0.expr') ?? '');
    return `./alerts?${query}`;
  }
  translateGraph(searchParams, query);
  return `./explore?${query}`;
}
