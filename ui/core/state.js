/**
 * The state that all screens share: the URL, the zone, the node's clock and the browser's preferences.
 *
 * *Invariants:* the URL holds everything that a link must reproduce; a component that reads this state while it renders
 * is rendered again when the state changes.
 * *Not here:* calls to the node (api.js).
 */

import { computed, signal } from '../vendor/libs.js';
import { isZone, parseRange, toRfc3339 } from './time.js';

/** @typedef {Record<string, string | number | boolean | string[] | null | undefined>} Params */

const address = signal(new URL(location.href));
addEventListener('popstate', () => { address.value = new URL(location.href); });

/** The last segment of the path. */
export const screenName = computed(() => address.value.pathname.split('/').pop() ?? '');

/** A parameter of the URL. @param {string} name */
export function param(name, fallback = '') {
  return address.value.searchParams.get(name) ?? fallback;
}

/** A parameter that repeats. @param {string} name */
export function params(name) {
  return address.value.searchParams.getAll(name);
}

/**
 * Sets parameters in a query string. An array repeats its name; `false`, `''`, `null` and `undefined` remove it.
 * @param {Params} changes
 */
export function toQuery(changes, query = new URLSearchParams()) {
  for (const [name, value] of Object.entries(changes)) {
    query.delete(name);
    if (Array.isArray(value)) value.forEach((item) => query.append(name, item));
    else if (value || value === 0) query.set(name, value === true ? '1' : String(value));
  }
  return query;
}

/** A relative link to a screen, in the current tenant and zone. @param {string} screen @param {Params} [values] */
export function href(screen, values = {}) {
  return `./${screen}?${toQuery({ t: param('t'), tz: param('tz'), ...values })}`.replace(/\?$/, '');
}

/** A link to the current view with some parameters changed. @param {Params} changes */
export function hrefWith(changes) {
  return `./${screenName.value}?${toQuery(changes, new URLSearchParams(address.value.search))}`.replace(/\?$/, '');
}

/** Goes to a link of this page. @param {string} link */
export function navigate(link, { replace = false } = {}) {
  const url = new URL(link, location.href);
  if (url.href === address.peek().href) return;
  address.value = url;
  if (replace) history.replaceState(history.state, '', url);
  else history.pushState(null, '', url);
}

/** Changes parameters. Typing replaces the history entry; running and opening `push` one. @param {Params} changes */
export function setParams(changes, { push = false } = {}) {
  navigate(hrefWith(changes), { replace: !push });
}

/** Adds a value to a list, or removes it. @param {string[]} list @param {string} value */
export function toggled(list, value) {
  return list.includes(value) ? list.filter((other) => other !== value) : [...list, value];
}

/** The zone that the node suggests, if the URL and the browser's preferences name none. */
export const defaultZone = signal('');

/**
 * A setting of this browser. Browsers may refuse storage; the setting then lasts as long as the page.
 * @param {string} name @param {string} fallback
 */
export function preference(name, fallback) {
  const key = `metrolith.${name}`;
  const current = signal(withStorage((storage) => storage.getItem(key)) ?? fallback);
  return {
    get value() { return current.value; },
    set value(text) {
      current.value = text;
      withStorage((storage) => storage.setItem(key, text));
    },
  };
}

/** @template T @param {(storage: Storage) => T} use */
function withStorage(use) {
  try {
    return use(localStorage);
  } catch (error) {
    if (error instanceof DOMException) return undefined;
    throw error;
  }
}

/** Follows a media query. @param {string} query */
export function media(query) {
  const list = matchMedia(query);
  const matches = signal(list.matches);
  list.addEventListener('change', () => { matches.value = list.matches; });
  return matches;
}

export const isPhone = media('(width <= 720px)');
export const theme = preference('theme', 'system');
export const preferredZone = preference('zone', '');
export const browserZone = Intl.DateTimeFormat().resolvedOptions().timeZone;

/** The IANA zone in which times are shown. */
export const zone = computed(() =>
  [param('tz'), preferredZone.value, defaultZone.value, browserZone].find((name) => name && isZone(name)) ?? 'UTC');

let clockOffset = 0;

/** The time on the node's clock, in Unix seconds. */
export function now() {
  return Date.now() / 1000 + clockOffset;
}

/** Like `now`, but a component that reads it is rendered again every minute. */
export const minute = signal(now());
setInterval(() => { minute.value = now(); }, 60_000);

/**
 * Follows the `Date` header of an answer. It has whole seconds, so small differences are noise.
 * @param {string} date
 */
export function followClock(date) {
  const offset = (Date.parse(date) - Date.now()) / 1000 + 0.5;
  if (Math.abs(offset - clockOffset) > 5) {
    clockOffset = offset;
    minute.value = now();
  }
}

export const DEFAULT_FROM = 'now-1h';

/** The range of `from` and `to` in the URL at this moment, or the reason why they are no range. */
export function currentRange(defaultFrom = DEFAULT_FROM) {
  return parseRange(param('from', defaultFrom), param('to', 'now'), now(), zone.value);
}

/**
 * A range as parameters. They keep the milliseconds, since a rounded range may have another step and other samples.
 * @param {import('./time.js').Range} range
 */
export function rangeParams({ from, to }) {
  return { from: toRfc3339(Math.max(0, from)), to: toRfc3339(to) };
}

/**
 * Awaits files of the page. During a rolling upgrade another node may not have this version of them; the page then
 * reloads, once, and the URL restores the view.
 * @template T @param {Promise<T>} loading
 */
export async function orReload(loading) {
  try {
    return await loading;
  } catch (error) {
    // The history entry survives the reload, and so prevents a loop. Without a node, a reload would lose the page.
    if (await fetch('./').then((response) => response.ok, () => false) && !history.state?.reloaded) {
      history.replaceState({ reloaded: true }, '');
      location.reload();
    }
    throw error;
  }
}
