/**
 * The dialogs of the frame, loaded when one is first opened: go to anything, keys, tenant, zone, login.
 *
 * *Invariants:* lists are searched on the node or cut to `MAX_ITEMS`.
 * *Not here:* the keys that open them (app.js).
 */

import { h, useState } from '../vendor/libs.js';
import { call, effectiveTenant, maySee, search, session, tenants, useLoad } from '../core/api.js';
import { activeBindings, singleKeys } from '../core/keys.js';
import { quote, selector } from '../core/promql.js';
import { browserZone, href, hrefWith, now, preferredZone, setParams, theme, zone } from '../core/state.js';
import { formatOffset } from '../core/time.js';
import { Failure } from '../parts/content.js';
import { Button, Checkbox, Dialog, Items, moveInList, SearchField, Segments } from '../parts/controls.js';
import { SCREENS } from './screens.js';

/** @typedef {import('../parts/controls.js').Item} Item */
/** @typedef {{onClose: () => void}} Props */

const MAX_ITEMS = 12;

/** @param {string} name @param {string} text */
function contains(name, text) {
  return name.toLowerCase().replaceAll('_', ' ').includes(text.trim().toLowerCase().replaceAll('_', ' '));
}

/**
 * A field above a list; Enter takes the first item.
 * @param {Props & {title: string, hint: string, known: (text: string) => Item[],
 *   find?: (text: string, signal: AbortSignal) => Promise<Item[]>}} props
 */
function Chooser({ title, hint, known, find, onClose }) {
  const [text, setText] = useState('');
  const found = useLoad(async (signal) => find?.(text.trim(), signal), [text], { delayMs: 120 });
  // Enter on `shop` must not take `eshop`.
  const items = [...known(text), ...(!found.loading && found.data) || []]
    .sort((a, b) => Number(b.text === text.trim()) - Number(a.text === text.trim()));
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => {
    moveInList(event);
    if (event.key !== 'Enter' || !(event.target instanceof HTMLInputElement)) return;
    event.preventDefault();
    /** @type {HTMLElement | null} */ (/** @type {Element} */ (event.currentTarget).querySelector('.item'))?.click();
  };
  let status = items.length > MAX_ITEMS ? 'There are more. Type to narrow the list.' : '';
  if (items.length === 0 && !found.loading) status = 'Nothing has this name.';
  return h(Dialog, { title, onClose }, h('div', { class: 'stack', onKeyDown },
    h(SearchField, { label: hint, value: text, onInput: setText }),
    h(Items, { items: items.slice(0, MAX_ITEMS), close: onClose }),
    found.error && h(Failure, { error: found.error }),
    h('p', { class: 'muted small', role: 'status' }, status)));
}

/** @param {string} text @param {AbortSignal} signal @returns {Promise<Item[]>} */
async function findAnything(text, signal) {
  if (!text) return [];
  /** @type {[{results: {name: string}[]}, {rules: {name: string, state: string}[]}, {nodes: {name: string}[]}]} */
  const [metrics, { rules }, { nodes }] = await Promise.all([
    search('metric_names', { 'search[]': text, case_sensitive: 'false', sort_by: 'score', limit: 8 }, { signal }),
    tenants.value.length > 1 || !maySee('team') ? { rules: [] }
      : call('alerting/rules', { search: text, type: 'alert', limit: 4 }, { signal }),
    maySee('cluster') ? call('cluster', {}, { signal }) : { nodes: [] },
  ]);
  return [
    ...rules.map(({ name, state }) => ['firing', 'pending'].includes(state)
      ? { text: name, note: `${state} alert`, href: href('alerts', { match: `alertname=${quote(name)}` }) }
      : { text: name, note: 'rule', href: href('rules', { search: name }) }),
    ...nodes.filter(({ name }) => contains(name, text))
      .map(({ name }) => ({ text: name, note: 'node', href: href('cluster', { node: name }) })),
    ...metrics.results.map(({ name }) => ({
      text: name, note: 'metric',
      href: maySee('team') ? href('metrics', { m: name }) : href('explore', { q: selector(name) }),
    })),
  ];
}

/** @param {Props} props */
export function Palette({ onClose }) {
  const known = (/** @type {string} */ text) => SCREENS
    .filter(({ title, scope }) => maySee(scope) && contains(title, text))
    .map(({ name, title }) => ({ text: title, note: 'screen', href: href(name) }));
  return h(Chooser, { title: 'Go to', hint: 'Screen, metric, alert or node', known, find: findAnything, onClose });
}

/** @param {Props} props */
export function Tenants({ onClose }) {
  const current = effectiveTenant.value;
  const item = (/** @type {string} */ name) => ({ text: name, checked: name === current, href: hrefWith({ t: name }) });
  const all = session.value?.tenants ?? [];
  const canJoin = session.value?.tenantFederation;
  const known = (/** @type {string} */ text) =>
    (canJoin && /\|\s*\S/.test(text) ? [text.replaceAll(' ', '')] : all.filter((name) => contains(name, text)))
      .map(item);
  const find = async (/** @type {string} */ text, /** @type {AbortSignal} */ signal) => {
    if (!text) return [];
    /** @type {import('../core/api.js').Session} */
    const found = await call('status/session', { search: text }, { signal, tenant: '' });
    return found.tenants.filter((name) => !all.includes(name)).map(item);
  };
  return h(Chooser, { title: 'Tenant', hint: `Name of a tenant${canJoin ? ', or a|b' : ''}`, known, find, onClose });
}

/** @param {Props} props */
export function Zones({ onClose }) {
  const names = [...new Set([zone.value, browserZone, 'UTC', ...Intl.supportedValuesOf('timeZone')])];
  const known = (/** @type {string} */ text) => names.filter((name) => contains(name, text)).slice(0, MAX_ITEMS + 1)
    .map((name) => ({
      text: name,
      note: formatOffset(now(), name),
      checked: name === zone.value,
      run: () => {
        preferredZone.value = name;
        setParams({ tz: name });
      },
    }));
  return h(Chooser, { title: 'Time zone', hint: 'City or region', known, onClose });
}

/** @param {Props} props */
export function Help({ onClose }) {
  const bindings = [...new Map(activeBindings().map((binding) => [binding.key, binding.help]))];
  return h(Dialog, { title: 'Theme and keys', onClose },
    h('div', null, h(Segments, {
      label: 'Theme', value: theme.value, options: [['system', 'System'], ['light', 'Light'], ['dark', 'Dark']],
      onChange: (value) => { theme.value = value; },
    })),
    h(Checkbox, {
      label: 'Use single keys as shortcuts', checked: singleKeys.value === 'on',
      onChange: (on) => { singleKeys.value = on ? 'on' : 'off'; },
    }),
    h('dl', { class: 'keys' },
      bindings.map(([key, help]) => [h('dt', null, h('kbd', null, key)), h('dd', null, help)])));
}

/** @param {Props} props */
export function Login({ onClose }) {
  const { user, roles = [], selectors, signOutUrl } = session.value ?? {};
  return h(Dialog, { title: `Signed in as ${user}`, onClose },
    h('p', null, `Roles: ${roles.join(', ') || 'none'}`),
    selectors && h('div', null, 'You see only what matches one of these selectors:',
      selectors.map((text) => h('div', null, h('code', null, text)))),
    signOutUrl ? h('div', null, h(Button, { href: signOutUrl }, 'Sign out'))
      : h('p', { class: 'muted' }, 'To sign out, close the browser, or sign out at your login provider.'));
}
