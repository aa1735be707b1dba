/**
 * The frame: navigation, tenant, zone, global keys, and the router, which loads a screen when it is first shown.
 *
 * *Invariants:* a screen starts anew when the tenant changes, so one tenant's data is never shown under another's name;
 * an error in a screen leaves the frame working.
 * *Not here:* the screens (frame/screens.js lists them) and the dialogs (frame/dialogs.js).
 */

import { effect, Fragment, h, render, signal, useEffect, useErrorBoundary, useLayoutEffect } from './vendor/libs.js';
import {
  ApiError, call, effectiveTenant, lateFailure, loginEnded, maySee, pendingLoads, session, startLiveUpdates, tenant,
  tenants, useLoad,
} from './core/api.js';
import { formatCount, formatNumber } from './core/format.js';
import { useKeys } from './core/keys.js';
import { defaultZone, href, hrefWith, minute, navigate, orReload, screenName, theme, zone } from './core/state.js';
import { formatOffset } from './core/time.js';
import { SCREENS } from './frame/screens.js';
import { Empty, Failure, loaded, Notice, Sign } from './parts/content.js';
import { Button, Icon, Items, Popover } from './parts/controls.js';

/** @typedef {import('./frame/screens.js').Screen} Screen */
/** @typedef {'Palette' | 'Tenants' | 'Zones' | 'Help' | 'Login'} DialogName */
/** @typedef {{firing?: number, muted?: number}} Badge */

const dialog = signal(/** @type {import('preact').ComponentChildren} */ (null));
/** @type {Map<string, Promise<any>>} */
const loadedFiles = new Map();
/** The tenant of the URL for which the session was loaded: a person's rights differ between tenants. */
const sessionTenant = signal(/** @type {string | undefined} */ (undefined));

function hasSession() {
  return sessionTenant.value === tenant.value;
}

function offeredScreens() {
  return SCREENS.filter(({ scope }) => !session.value || maySee(scope));
}

/** @param {string} file */
function assetUrl(file) {
  return new URL(file, import.meta.url).href;
}

/** @param {string} file */
function linkStyleSheet(file) {
  return new Promise((resolve, reject) => {
    const link = Object.assign(document.createElement('link'), { rel: 'stylesheet', href: assetUrl(file) });
    link.onload = resolve;
    link.onerror = () => reject(new Error(`${file} could not be loaded. Reload the page.`));
    document.head.append(link);
  });
}

/** Loads a module or a style sheet, once. @param {string} file */
function loadFile(file) {
  const loading = loadedFiles.get(file) ?? (file.endsWith('.js') ? import(assetUrl(file)) : linkStyleSheet(file));
  loadedFiles.set(file, loading);
  return orReload(loading);
}

/** @param {DialogName} name */
async function openDialog(name) {
  const dialogs = await orReload(import('./frame/dialogs.js'));
  dialog.value = h(dialogs[name], { onClose: () => { dialog.value = null; } });
}

/** @param {1 | -1} direction */
function focusRow(direction) {
  const rows = /** @type {HTMLElement[]} */ ([...document.querySelectorAll('main [data-row]')])
    .filter((row) => row.checkVisibility());
  // The panel of an opened row may have the focus.
  const current = rows.find((row) => row === document.activeElement) ?? rows.find((row) => row.closest('.selected'));
  rows[current ? Math.max(0, rows.indexOf(current) + direction) : 0]?.focus();
}

/** @param {string} selector */
function focus(selector) {
  /** @type {HTMLElement | null} */ (document.querySelector(selector))?.focus();
}

function useFrameKeys() {
  useKeys([
    { key: 'Ctrl K', help: 'Go to a screen, metric, alert or node', run: () => openDialog('Palette') },
    { key: '?', help: 'Show this list', run: () => openDialog('Help') },
    { key: '/', help: 'Filter', run: () => focus('main [data-filter]') },
    { key: 'j', help: 'Next row; Enter opens it', run: () => focusRow(1) },
    { key: 'k', help: 'Previous row', run: () => focusRow(-1) },
    ...offeredScreens().filter(({ key }) => key)
      .map(({ key, title, name }) => ({ key: `g ${key}`, help: title, run: () => navigate(href(name)) })),
  ]);
}

/** The numbers of firing alerts that are muted and that are not; none while they are unknown. @returns {Badge} */
function useBadge() {
  const query = tenants.value.length === 1 && hasSession() && maySee('team')
    && { limit: 0, alertmanager: session.value?.alertmanager };
  const load = useLoad(async (signal) => query && call('alerting/alerts', query, { signal }),
    [query], { live: 'alerts' });
  if (load.loading || load.error || !load.data) return {};
  const [{ critical, warning, info }, { total = 0, muted = 0 }] =
    [load.data.counts.firing, load.data.alertmanager ?? {}];
  return { firing: critical + warning + info + total - muted, muted };
}

function Logo() {
  return h('img', { src: assetUrl('icon.svg'), alt: '', width: 20, height: 20 });
}

/** @param {Badge & {screen: Screen, class?: string}} props */
function ScreenLink({ screen: { name, icon, title }, firing, muted, ...rest }) {
  return h('a', { ...rest, href: href(name), 'aria-current': name === screenName.value ? 'page' : undefined },
    h(Icon, { name: icon }), title,
    name === 'alerts' && !!muted
      && h('span', { class: 'sign small cut' }, formatNumber(muted), h(Icon, { name: 'silenced', label: 'muted' })),
    name === 'alerts' && firing ? h('span', { class: 'count', title: 'firing' }, formatNumber(firing)) : null);
}

function Health() {
  /** @type {import('./core/api.js').Load<import('./cluster/health.js').Cluster>} */
  const { data, error } = useLoad((signal) => call('cluster', {}, { signal }), [], { live: 'cluster' });
  if (!data && !error) return null;
  const { nodes = [], moves = [], verdict } = data ?? {};
  const findings = verdict?.problems;
  const size = formatCount(nodes.length, 'node');
  /** @type {[import('./parts/content.js').Level, string]} */
  let [level, text] = ['well', nodes.length === 1 ? `${size}, well` : `${size}, all well`];
  if (findings?.length) [level, text] = [findings[0].severity, `${size}, ${formatCount(findings.length, 'problem')}`];
  if (error || !findings) [level, text] = ['unknown', 'State unknown'];
  if (error instanceof ApiError && !error.status) [level, text] = ['critical', 'Node does not answer'];
  return h('a', { class: 'health', href: href('cluster') }, h('b', null, h(Sign, { level }), text),
    moves.length > 0
      ? `${formatCount(moves.length, 'shard is', 'shards are')} on the move`
      : `seen from ${session.value?.node}`);
}

/** @param {Badge} badge */
function Side(badge) {
  const sections = [...new Set(offeredScreens().map(({ section }) => section))];
  return h('nav', { class: 'side', 'aria-label': 'Screens' },
    h('a', { class: 'brand', href: href('jobs') }, h(Logo, null), h('b', null, 'Metrolith')),
    sections.map((name) => h(Fragment, null,
      h('p', { class: 'section' }, name),
      h('ul', { 'aria-label': name }, offeredScreens().filter(({ section }) => section === name)
        .map((screen) => h('li', null, h(ScreenLink, { screen, ...badge, class: 'item' })))))),
    hasSession() && maySee('cluster') && h(Health, null));
}

/** @param {Badge} props */
function Tabs({ firing }) {
  const items = [
    ...offeredScreens().filter(({ tab }) => !tab).map(({ name, title }) => ({ text: title, href: href(name) })),
    { text: 'Go to…', run: () => openDialog('Palette') },
    { text: 'Theme…', run: () => openDialog('Help') },
  ];
  return h('nav', { class: 'tabs', 'aria-label': 'Screens' },
    offeredScreens().filter(({ tab }) => tab).map((screen) => h(ScreenLink, { screen, firing })),
    h(Popover, { icon: 'more', text: 'More', content: (close) => h(Items, { items, close }) }));
}

/** @param {{title: string}} props */
function Top({ title }) {
  const choice = (/** @type {string} */ text) => [h('span', { class: 'cut' }, text), h(Icon, { name: 'down' })];
  const tenantName = effectiveTenant.value || 'Choose a tenant';
  const city = zone.value.replace(/.*\//, '').replaceAll('_', ' ');
  const isOnlyTenant = !tenant.value && (session.value?.tenantCount ?? 0) <= 1;
  const user = session.value?.user;
  return h('header', { class: isOnlyTenant && !user ? 'top' : 'top crowded' },
    h('div', { class: 'narrow bar' }, h(Logo, null)), h('h1', { class: 'cut' }, title),
    h(Button, { kind: 'bare', class: 'wide', icon: 'search', onClick: () => openDialog('Palette') },
      'Go to ', h('kbd', null, 'Ctrl K')),
    h(Button,
      { kind: 'bare', class: 'wide', icon: 'theme', label: 'Theme and keys', onClick: () => openDialog('Help') }),
    user && h(Button, { icon: 'user', label: `Signed in as ${user}`, onClick: () => openDialog('Login') },
      choice(user)),
    h(Button, {
      icon: 'storage', label: `Tenant: ${tenantName}`, class: isOnlyTenant ? 'wide' : '',
      onClick: () => openDialog('Tenants'),
    }, choice(tenantName)),
    h(Button, {
      icon: 'clock', label: `Time zone: ${city}, ${formatOffset(minute.value, zone.value)}`,
      onClick: () => openDialog('Zones'),
    }, choice(city)));
}

/** @param {{screen: Screen}} props */
function Outlet({ screen }) {
  const [error, retry] = useErrorBoundary((cause) => console.error(cause));
  const load = useLoad(() => Promise.all(screen.files.map(loadFile)), []);
  // The part that needs one of these modules reports a failure to load it.
  useLayoutEffect(() => { if (load.data) Promise.allSettled(screen.later?.map(loadFile) ?? []); }, [load.data]);
  if (error) return h(Failure, { error, onRetry: retry });
  if (!hasSession()) return null;
  if (tenants.value.length === 0) {
    return h(Empty, { title: 'Choose a tenant' },
      h('div', null, h(Button, { kind: 'primary', onClick: () => openDialog('Tenants') }, 'List the tenants')));
  }
  if (tenants.value.length > 1 && !screen.federated) {
    return h(Empty, { title: 'This screen shows one tenant at a time' },
      h('div', { class: 'bar' }, tenants.value.map((t) => h(Button, { href: hrefWith({ t }) }, t))));
  }
  if (!maySee('tenant') && !maySee(screen.scope)) {
    return h(Empty, { title: 'Your login may not see this screen' }, h('p', null, 'It is restricted to some series.'));
  }
  return loaded(load, ([module]) => h(module.Screen, null));
}

function Progress() {
  return pendingLoads.value > 0 ? h('div', { class: 'progress' }) : null;
}

async function loadSession() {
  const name = tenant.peek();
  const general = await call('status/session', {}, { tenant: '' });
  // The screen reports a tenant that is refused, and the list of tenants must still open.
  const { roles, selectors, writeSelectors, allTenants, gatewayRestricted } =
    name && general.user ? await call('status/session').catch(() => general) : general;
  if (name !== tenant.peek()) return;
  session.value = { ...general, roles, selectors, writeSelectors, allTenants, gatewayRestricted };
  [sessionTenant.value, defaultZone.value] = [name, general.timeZone ?? ''];
}

/** The page stays until the user leaves it, since a form may hold unsaved text. */
function LoginNotice() {
  const signIn = () => {
    const url = session.value?.signInUrl?.replace('{path}', encodeURIComponent(location.pathname + location.search));
    return url ? location.assign(url) : location.reload();
  };
  return loginEnded.value && h(Notice, { level: 'critical' }, 'Your login has ended, so this page is not up to date. ',
    h(Button, { kind: 'primary', onClick: signIn }, 'Sign in again'));
}

/** Follows the session, so that it goes with the promotion. */
function DrillBanner() {
  const { data } = useLoad((signal) => call('status/session', {}, { signal }), [], { live: 'poll' });
  return (!data || data.drill) && h(Notice, { level: 'warning' }, h('b', null, 'This cluster is a drill.'),
    ' It notifies, sends and scrapes nothing until ', h('code', null, 'metrolith cluster promote'), '.');
}

function currentScreen() {
  return SCREENS.find(({ name }) => name === screenName.value);
}

/** @param {{firstSession: Promise<void>}} props */
function App({ firstSession }) {
  const screen = currentScreen();
  const title = screen?.title ?? 'No such screen';
  const { error, reload } = useLoad(async () => {
    await Promise.allSettled([firstSession]);
    if (!hasSession()) await loadSession();
  }, []);
  const { firing, muted } = useBadge();
  useFrameKeys();
  useEffect(() => { document.title = `${firing ? `(${firing}) ` : ''}${title} · Metrolith`; }, [title, firing]);
  return h('div', { class: 'app' },
    h('nav', { class: 'skip', 'aria-label': 'Shortcut' },
      h(Button, { onClick: () => focus('main') }, 'Skip to the content')),
    h(Progress, null), h(Side, { firing, muted }), h(Top, { title }),
    h('main', { class: 'stack', tabIndex: -1 },
      h(LoginNotice, null),
      session.value?.drill && h(DrillBanner, null),
      error && h(Failure, { error, onRetry: reload }),
      lateFailure.value && h(Failure, { error: lateFailure.value },
        h(Button, { kind: 'link', onClick: () => { lateFailure.value = undefined; } }, 'Dismiss')),
      screen
        ? h(Outlet, { screen, key: `${screen.name} ${tenant.value}` })
        : h(Empty, { title: `There is no screen called “${screenName.value}”` },
          h('p', null, h('a', { href: href('jobs') }, 'Go to Jobs')))),
    h(Tabs, { firing }), dialog.value);
}

/** Follows links to other screens without loading the page again. @param {MouseEvent} event */
function followLink(event) {
  const link = event.target instanceof Element && event.target.closest('a[href^="./"]');
  if (!link || event.defaultPrevented || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  const previous = screenName.value;
  navigate(link.getAttribute('href') ?? '');
  if (screenName.value === previous) return;
  scrollTo(0, 0);
  focus('main');
}

if (location.hash.startsWith('#/') || /[?&]g\d+\.expr=/.test(location.search)) {
  const { translateLink } = await orReload(import('./frame/links.js'));
  navigate(translateLink(new URL(location.href)), { replace: true });
} else if (!screenName.value) {
  navigate(`./${/[?&]q=/.test(location.search) ? 'explore' : 'jobs'}${location.search}`, { replace: true });
}
effect(() => { document.documentElement.dataset.theme = theme.value; });
addEventListener('click', followLink);
// These load while the frame is drawn. The components that need them report their failures.
const firstSession = loadSession();
Promise.allSettled([firstSession, ...currentScreen()?.files.map(loadFile) ?? []]);
startLiveUpdates();
document.getElementById('starting')?.remove();
render(h(App, { firstSession }), document.body);
