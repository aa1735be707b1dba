/**
 * Calls to the node, the hook that loads data for a component, and live updates.
 *
 * *Invariants:* every call carries the tenant of the URL; every failure becomes an `ApiError` with the node's own text;
 * the answer to an outdated call is never shown; a page has at most one event stream, and none while it is hidden.
 * *Not here:* range queries, which a worker parses (graph/data.js).
 */

import { computed, effect, signal, useEffect, useLayoutEffect, useRef, useState } from '../vendor/libs.js';
import { contradicts, matchersOf, selector } from './promql.js';
import { followClock, href, now, param, toQuery } from './state.js';
import { parseDuration } from './time.js';

/** @typedef {import('./state.js').Params} Params */
/** @typedef {'alerts' | 'rules' | 'cluster' | 'queries'} Topic */

/**
 * @typedef {object} Session the answer of `status/session`
 * @property {string | null} user
 * @property {string[]} roles
 * @property {string[]} [selectors] they restrict what the caller reads
 * @property {string[]} [writeSelectors]
 * @property {boolean} [gatewayRestricted] a gateway adds selectors, which admit only series
 * @property {boolean} [fixedAuthor] the node signs silences with `user`
 * @property {string} [signInUrl]
 * @property {string} [signOutUrl]
 * @property {boolean} allTenants
 * @property {boolean} adminApi
 * @property {boolean} [fixedRules] the rule API is off
 * @property {boolean} [drill]
 * @property {boolean} alertmanager the built-in one is on
 * @property {boolean} [tenantFederation]
 * @property {string | null} defaultTenant
 * @property {string[]} tenants
 * @property {number} tenantCount
 * @property {string} node
 * @property {string} version
 * @property {string | null} timeZone
 * @property {string | null} traceUrl
 * @property {number | null} costPerGibMonth
 * @property {string} currency
 */

/**
 * @typedef {object} CallOptions
 * @property {'GET' | 'POST' | 'PUT' | 'DELETE'} [method] a POST without a body sends the parameters as a form
 * @property {string} [body]
 * @property {string} [contentType]
 * @property {string} [tenant] instead of the tenant of the URL; empty for none
 * @property {AbortSignal} [signal]
 * @property {Set<string>} [warnings] `call` and `search` add those of the answer
 */

/** The most rows that the node sends at once. */
export const MAX_ROWS = 500;
/** Five minutes may hold less than two samples that lie further apart. */
export const LONG_SPACING_SECONDS = 100;
/** It holds three samples of a job that is scraped hourly. */
const SPACING_SPAN_SECONDS = 10_800;
/** Silences, findings and the queries of other nodes change without an event. */
const POLL_INTERVAL_MS = 15_000;
const LIVE_TIMEOUT_MS = 10_000;
const NO_ANSWER = 'The node does not answer. Check that it runs and can be reached.';

/** The frame loads it before it shows a screen. */
export const session = signal(/** @type {Session | undefined} */ (undefined));
/** The tenant of the URL; empty for the node's default. */
export const tenant = computed(() => param('t'));
/** The tenant that calls reach; empty if the user has to choose one. */
export const effectiveTenant = computed(() => tenant.value || session.value?.defaultTenant || '');
/** Several for `a|b`. */
export const tenants = computed(() => effectiveTenant.value.split('|').filter(Boolean));
/** A call was refused for its login, and no later one was admitted. */
export const loginEnded = signal(false);
/** The number of loads that somebody waits for. */
export const pendingLoads = signal(0);
/** The error of an action whose dialog or form was closed before it ended. The frame shows it. */
export const lateFailure = signal(/** @type {Error | undefined} */ (undefined));

/** @typedef {'team' | 'tenant' | 'cluster'} Scope `team`: at least the caller's own alerts, rules and targets */

/** Whether the caller may read more than series. @param {Scope} [scope] */
export function maySee(scope) {
  const { selectors, allTenants, gatewayRestricted } = session.value ?? {};
  if (gatewayRestricted) return !scope;
  return !scope || Boolean(selectors ? scope === 'team' : scope !== 'cluster' || allTenants);
}

export function mayEditRules() {
  if (session.value?.fixedRules) return false;
  return maySee('tenant') && Boolean(session.value?.roles.includes('write')) && !session.value?.writeSelectors;
}

export class ApiError extends Error {
  /** The facts that a page can react to. @type {{reason?: string, interval?: number}} */
  details = {};

  /** @param {string} message @param {number} status 0 without an answer @param {number} retryAt Unix seconds */
  constructor(message, status = 0, retryAt = 0) {
    super(message);
    this.status = status;
    this.retryAt = retryAt;
  }
}

/** @param {Response} response */
async function toApiError(response) {
  const text = (await response.text()).trim();
  const type = response.headers.get('content-type') ?? '';
  // A proxy's HTML page says no more than its status.
  const body = type.includes('json') && text ? JSON.parse(text) : type.includes('html') ? '' : text.slice(0, 2000);
  // The Alertmanager's API answers with a string, or with `message`.
  const { error: message = body.message, details = {} } = typeof body === 'string' ? { error: body } : body;
  const retryAt = now() + (Number(response.headers.get('retry-after')) || 0);
  const { status, statusText } = response;
  const error = new ApiError(message || `The node answered ${status} ${statusText}.`, status, retryAt);
  return Object.assign(error, { details });
}

/**
 * Calls a path below `/api/v1/`, or below the node's root if it starts with a slash.
 * @param {string} path @param {Params} [params] @param {CallOptions} [options]
 */
export async function request(path, params = {}, options = {}) {
  const { method = 'GET', body, contentType, signal, tenant: name = tenant.peek() } = options;
  if (/[^ -~]/.test(name)) throw new ApiError(`“${name}” is not the name of a tenant. Choose another tenant.`);
  // Without a login, a proxy answers such a call with 401 or a redirect, and others with its form.
  const headers = {
    Accept: 'application/json, */*',
    ...(name && { 'X-Scope-OrgID': name }), ...(contentType && { 'Content-Type': contentType }),
  };
  const query = toQuery(params);
  const asForm = method === 'POST' && body === undefined;
  const url = `..${path.startsWith('/') ? '' : '/api/v1/'}${path}${asForm || query.size === 0 ? '' : `?${query}`}`;
  const hadEnded = loginEnded.peek();
  const response = await fetch(url, { method, headers, signal, body: asForm ? query : body, redirect: 'manual' })
    .catch((error) => { throw signal?.aborted ? error : new ApiError(NO_ANSWER); });
  const isRefused = response.status === 401 || response.type === 'opaqueredirect';
  // The slow answer to a call from before the login ended does not show a new login.
  if (isRefused || hadEnded) loginEnded.value = isRefused;
  if (isRefused) throw new ApiError('You are not signed in.', 401);
  followClock(response.headers.get('date') ?? '');
  if (!response.ok) throw await toApiError(response);
  return response;
}

/** The `data` of an answer. @param {string} path @param {Params} [params] @param {CallOptions} [options] */
export async function call(path, params, options) {
  const { data, warnings = [] } = await (await request(path, params, options)).json();
  for (const warning of warnings) options?.warnings?.add(warning);
  return data;
}

/**
 * Runs `change`, which reads something, edits it, and writes it with `if_version`. Begins again if a colleague's
 * write came between. @param {() => Promise<unknown>} change @returns {Promise<unknown>}
 */
export function rebased(change, attempts = 3) {
  return change().catch((error) =>
    (error.status === 409 && attempts > 1 ? rebased(change, attempts - 1) : Promise.reject(error)));
}

/** Calls a route of one tenant for each. @param {string} path @param {Params} params @param {AbortSignal} signal */
export function callEach(path, params, signal) {
  const names = tenants.value.length > 1 ? tenants.value : [undefined];
  return Promise.all(names.map((name) => call(path, params, { signal, tenant: name })));
}

/** The tenant's limits on the times of a query, in seconds; infinite if unset. @param {AbortSignal} signal */
export async function loadTimeLimits(signal) {
  const all = !maySee('team') ? [] : await callEach('status/tenant', {}, signal).catch((error) => {
    // A gateway may restrict this route but not the session. The node applies the limits all the same.
    if (error instanceof ApiError && error.status === 403) return [];
    throw error;
  });
  const seconds = (/** @type {string} */ name) =>
    Math.min(...all.map(({ limits }) => parseDuration(limits[name]) || Infinity));
  return { lookback: seconds('max_query_lookback'), length: seconds('max_total_query_length') };
}

/**
 * The rows in `field` of all pages of a list.
 * @param {string} path @param {string} field @param {Params} params @param {CallOptions} options
 */
export async function callAllPages(path, field, params, options) {
  const rows = [];
  for (let [offset, total] = [0, 1]; offset < total; offset += MAX_ROWS) {
    const page = await call(path, { ...params, offset, limit: MAX_ROWS }, options);
    rows.push(...page[field]);
    total = page.total;
  }
  return rows;
}

/**
 * Calls `search/<kind>`, which answers in lines of JSON.
 * @param {'metric_names' | 'label_names' | 'label_values'} kind @param {Params} params @param {CallOptions} [options]
 * @returns {Promise<{results: any[], trailer: any}>} the trailer has `has_more`
 */
export async function search(kind, params, options) {
  const text = await (await request(`search/${kind}`, params, options)).text();
  const lines = text.split('\n').filter(Boolean).map((line) => JSON.parse(line));
  const trailer = lines.at(-1);
  if (trailer?.status !== 'success') throw new ApiError(trailer?.error ?? 'The search ended early. Try again.');
  for (const warning of trailer.warnings ?? []) options?.warnings?.add(warning);
  return { results: lines.flatMap((line) => line.results ?? []), trailer };
}

/**
 * The metadata of a metric, or else of its histogram or summary.
 * @param {string} metric @param {AbortSignal} [signal]
 * @returns {Promise<{type: string, help: string, unit: string} | undefined>}
 */
export async function metricMetadata(metric, signal) {
  const entries = Object.values(await call('metadata', { metric, limit_per_metric: 1 }, { signal })).flat();
  const family = metric.replace(/(?<=.)_(bucket|count|sum|total)$/, '');
  return entries[0] ?? (family === metric ? undefined : metricMetadata(family, signal));
}

/**
 * The usual seconds between the samples of one series of `match` before `end`, or else 0, and the time of its first.
 * @param {string} match @param {number} end @param {number} longest the limit on a query @param {AbortSignal} signal
 */
export async function loadSpacing(match, end, longest, signal) {
  const span = Math.floor(Math.min(SPACING_SPAN_SECONDS, longest));
  const [labels] = await call('series', { 'match[]': match, start: end - span, end, limit: 1, track: 'false' },
    { signal });
  if (!labels) return { spacing: 0, first: 0 };
  const query = `${selector('', matchersOf(labels))}[${span}s]`;
  const { result } = await call('query', { query, time: end, track: 'false' }, { signal });
  /** @type {number[]} */
  const times = (result[0]?.values ?? result[0]?.histograms ?? []).map((/** @type {[number]} */ [time]) => time);
  const gaps = times.slice(1).map((time, index) => Math.round(time - times[index])).sort((a, b) => a - b);
  return { spacing: gaps[Math.floor((gaps.length - 1) / 2)] ?? 0, first: times[0] ?? 0 };
}

/** @type {Set<{topic: Topic | 'poll', refresh: () => void, lastAt: number}>} */
const subscribers = new Set();
const visible = signal(!document.hidden);
document.addEventListener('visibilitychange', () => { visible.value = !document.hidden; });

/** @param {Map<string, string>} versions the last data of each topic @param {AbortSignal} signal */
async function readEvents(versions, signal) {
  const { body } = await request('events', {}, { signal });
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (let chunk = await reader?.read(); chunk && !chunk.done; chunk = await reader?.read()) {
    const events = (rest + chunk.value).split('\n\n');
    rest = events.pop() ?? '';
    for (const event of events) {
      const [, topic, version] = /^event: ?(.*)\ndata: ?(.*)/m.exec(event) ?? [];
      const changed = versions.has(topic) && versions.get(topic) !== version;
      versions.set(topic, version);
      if (changed) subscribers.forEach((subscriber) => subscriber.topic === topic && subscriber.refresh());
    }
  }
}

/** Follows the node's events for as long as the page is open, and polls. */
export function startLiveUpdates() {
  const attempt = signal(0);
  const versions = new Map();
  effect(() => {
    // The stream is opened again whenever one of these changes.
    void [attempt.value, tenant.value];
    if (!visible.value || tenants.value.length !== 1 || !session.value || !maySee('team')) return undefined;
    const controller = new AbortController();
    const reconnect = () => {
      if (controller.signal.aborted) return;
      // The stream ends when the node dies, and its last verdict must not outlive it.
      if (versions.size > 0) subscribers.forEach(({ topic, refresh }) => topic === 'cluster' && refresh());
      setTimeout(() => controller.signal.aborted || (attempt.value += 1), POLL_INTERVAL_MS);
    };
    // A failure needs no message: polling takes over, and its calls report their own errors.
    readEvents(versions, controller.signal).then(reconnect, reconnect);
    return () => controller.abort();
  });
  setInterval(() => subscribers.forEach(({ refresh, lastAt }) => {
    if (visible.value && Date.now() - lastAt >= POLL_INTERVAL_MS) refresh();
  }), 1000);
}

/**
 * @template T
 * @typedef {object} Load
 * @property {T | undefined} data the last answer; it stays while the next one loads, and if a refresh fails
 * @property {Error | undefined} error
 * @property {boolean} loading
 * @property {number} loadedAt Unix seconds
 * @property {string} key changes when the answer to other inputs or to `reload` arrives, but not with a refresh
 * @property {() => void} reload
 * @property {() => void} stop aborts the call, which then counts as failed
 */

/**
 * Runs `load` when the component appears and whenever one of `inputs` changes, and aborts it when its answer is no
 * longer needed. `live` repeats it every 15 s, and when the node reports a change of that topic.
 * `delayMs` waits for a pause in typing. After a failure, only `keepsData` keeps the answer to other inputs.
 * @template T @param {(signal: AbortSignal) => Promise<T>} load @param {unknown[]} inputs compared as JSON
 * @param {{live?: Topic | 'poll', delayMs?: number, keepsData?: boolean}} [options] @returns {Load<T>}
 */
export function useLoad(load, inputs, { live, delayMs = 0, keepsData } = {}) {
  const [attempt, setAttempt] = useState(0);
  const [state, setState] = useState(/** @type {Partial<Load<T>> & {subject?: string}} */ ({}));
  const subject = JSON.stringify([inputs, tenant.value]);
  const key = `${attempt} ${subject}`;
  const latest = useRef(load);
  latest.current = load;
  const stop = useRef(() => {});
  useEffect(() => {
    const controller = new AbortController();
    let [running, outdated] = [true, false];
    const finish = (/** @type {Partial<Load<T>>} */ outcome) => setState((previous) =>
      ({ ...((keepsData || previous.subject === subject) && previous), ...outcome, key, subject }));
    const run = async () => {
      [running, outdated] = [true, false];
      // A frozen node causes no error. The call goes on, so that a late answer still replaces the message.
      const giveUp = () => controller.signal.aborted || finish({ error: new ApiError(NO_ANSWER) });
      const timeout = live && setTimeout(giveUp, LIVE_TIMEOUT_MS);
      const outcome = await (async () => latest.current(controller.signal))().then(
        (data) => ({ data, error: undefined, loadedAt: now() }), (error) => ({ error }));
      clearTimeout(timeout);
      [running, subscriber.lastAt] = [false, Date.now()];
      if (controller.signal.aborted) return;
      finish(outcome);
      if (outdated) run();
    };
    // A refresh waits for the running call: aborting it would starve a slow call on a busy node.
    const refresh = () => { running ? (outdated = true) : run(); };
    const subscriber = { topic: live ?? 'poll', refresh, lastAt: Date.now() };
    if (live) subscribers.add(subscriber);
    stop.current = () => {
      if (!running) return;
      controller.abort();
      finish({ error: new ApiError('Stopped.') });
    };
    const timer = setTimeout(run, state.key === undefined ? 0 : delayMs);
    return () => {
      clearTimeout(timer);
      controller.abort();
      subscribers.delete(subscriber);
    };
  }, [key, live]);
  const loading = state.key !== key;
  // Counting from the render on leaves no gap before a call, or between a load and those of its children.
  useLayoutEffect(() => {
    const count = (/** @type {number} */ change) => { pendingLoads.value = pendingLoads.peek() + change; };
    count(Number(loading));
    return () => count(-loading);
  }, [loading]);
  const { data, error, loadedAt = 0 } = state;
  const reload = () => setAttempt((count) => count + 1);
  return {
    data, error: loading ? undefined : error, loading, loadedAt, key: state.key ?? '', reload,
    stop: () => stop.current(),
  };
}

/** The addresses of the external Alertmanagers' own pages. */
export function useAlertmanagers() {
  return useLoad(async (signal) => {
    if (!maySee('tenant')) return [];
    /** @type {{activeAlertmanagers: {url: string}[]}} */
    const { activeAlertmanagers } = await call('alertmanagers', {}, { signal });
    return activeAlertmanagers.map(({ url }) => url.replace(/api\/v\d\/alerts$/, ''))
      .filter((url) => /^https?:/.test(url));
  }, []);
}

/** An Alertmanager's form for a new silence. @param {string} page @param {string[]} match */
export function silenceForm(page, match) {
  return `${page}#/silences/new?filter=${encodeURIComponent(`{${match.join(',')}}`)}`;
}

/**
 * The form of the only Alertmanager if it is external, or else the screen Silences; none if saving would be refused.
 * @param {string[]} match
 */
export function useSilenceLink(match) {
  const { data } = useAlertmanagers();
  const link = href('silences', { new: true, match });
  const isForeign = session.value?.writeSelectors?.every((own) => contradicts(match, own));
  if (session.value?.alertmanager) return session.value.roles.includes('write') && !isForeign ? link : undefined;
  if (!maySee('tenant')) return undefined;
  return data?.length === 1 ? silenceForm(data[0], match) : link;
}
