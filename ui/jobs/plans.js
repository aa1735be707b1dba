/**
 * Chooses the query and the unit of each graph of a grid.
 *
 * *Invariants:* pure; every selector has the grid's matchers; every query but `each` and `compared` aggregates, so its
 * answer stays small however many series a job has.
 * *Not here:* running the queries (tile.js, comparison.js).
 */

import { baseUnit, kindOf } from '../core/meaning.js';
import { labelName, selector } from '../core/promql.js';
import { parseDuration } from '../core/time.js';
import { MIN_TARGETS } from './outliers.js';

/**
 * @typedef {import('../core/promql.js').Matcher} Matcher
 * @typedef {{name: string, type?: string, types_differ?: boolean, help?: string, unit?: string}} Metric
 * @typedef {import('./outliers.js').Compared} Compared
 * @typedef {{matchers: Matcher[], window: string, names: Set<string>, targets: number, targetLabels: string[]}} Scope
 *   `window` is the range of `rate`
 * @typedef {object} Plan
 * @property {string} title unique in its grid
 * @property {string} caption what the query computes
 * @property {string} [help]
 * @property {import('../core/format.js').Unit} unit
 * @property {string} series the selector whose labels can break it down
 * @property {(labels: string[]) => string} query with a line for each value of the labels
 * @property {{query: string, caption: string, count?: number}} [each] drawn unless it is broken down, so that no mean
 *   or sum hides one target. It has `count` lines, or else one for each of `series`
 * @property {Compared} [compared] the values by which its targets are ranked
 * @property {Plan} [moment] replaces it if the values turn out to be Unix times
 * @property {string} [blank] what NaN means
 * @property {string} [by] the label that breaks it down at first
 * @property {number} [grain] what one event adds to the values, unless a single one matters
 * @property {number} [ramp] the seconds after a series' first sample in which its rate is too low
 * @property {Plan} [native] replaces it if the samples turn out to be native histograms
 */

/** The node exporter gives these no type. */
const KERNEL_COUNTERS = /^node_(vmstat_(pg|pswp|oom)|netstat_(?!.*_(CurrEstab|Forwarding|DefaultTTL|MaxConn|Rto)))/;
/** One such event can explain an incident. */
const GRAVE_EVENTS = /(^|_)(restart|oom|panic|crash|leader_change)/;

/** Their values are compared one by one: the sum of all requests stays the same when they begin to fail. */
export const OUTCOMES = [
  'code', 'status', 'status_code', 'response_code', 'http_response_status_code', 'grpc_code', 'result', 'outcome',
  'reason', 'phase', 'condition', 'level', 'state', 'mode',
];
/** So many events in a window can meet one target by chance. */
const CHANCE_EVENTS = 10;
/** Pauses of the garbage collector and of the scheduler make durations differ by this much. */
const JITTER_SECONDS = 0.01;
/** An idle host that uses three times as much as the others is still idle. */
const IDLE_SHARE = 0.1;

/** What a probe is for, in that order. */
const PROBES = ['probe_success', 'probe_http_status_code', 'probe_ssl_earliest_cert_expiry', 'probe_duration_seconds'];

const MAYBE_MOMENTS = /(?<!run|up)time|expir|not_(after|before)|_created$|_last_|_at$/;
const OTHER_UNITS = /_(bytes|[mun]s|(milli|micro|nano)s(econds)?)$/;
const DEADLINES = /expir|not_after|(^|_)next_|deadline|_until/;
const YEAR = 365 * 86_400;

/** A selector cannot name its metric twice. @param {Matcher[]} matchers */
export function labelMatchers(matchers) {
  return matchers.filter(({ name }) => name !== '__name__');
}

/** The type in the metadata, or else the one that the names suggest. @param {Metric} metric @param {Scope} scope */
function typeOf({ name, type = 'unknown', types_differ: isDisputed }, { names }) {
  if (type !== 'unknown' && !isDisputed) return type;
  if (names.has(`${name}_count`) && names.has(`${name}_sum`)) {
    return names.has(`${name}_bucket`) ? 'histogram' : 'summary';
  }
  // `thread_count` belongs to no histogram. With a unit, the other series of one were probably dropped.
  const stem = /^(.*)(?<!_seconds|_bytes)_count$/.exec(name)?.[1];
  if (stem && !names.has(`${stem}_sum`) && !names.has(`${stem}_bucket`)) return 'gauge';
  return KERNEL_COUNTERS.test(name) ? 'counter' : 'unknown';
}

/**
 * Gives the type `gauge` to each `_bucket` without the label `le`. A lone name does not tell: `tokens_in_bucket` looks
 * like a histogram whose other series were dropped.
 * @param {Metric[]} metrics @param {(matchers: Matcher[]) => Promise<string[]>} findNames called only in doubt
 */
export async function withBucketTypes(metrics, findNames) {
  const names = new Set(metrics.map(({ name }) => name));
  const isInDoubt = (/** @type {Metric} */ { name, type, types_differ: isDisputed }) =>
    kindOf(name, isDisputed ? undefined : type) === 'buckets' && !names.has(name.replace(/_bucket$/, '_sum'));
  if (!metrics.some(isInDoubt)) return metrics;
  const bounded =
    await findNames([{ name: '__name__', op: '=~', value: '.*_bucket' }, { name: 'le', op: '!=', value: '' }]);
  return metrics.map((metric) =>
    (isInDoubt(metric) && !bounded.includes(metric.name) ? { ...metric, type: 'gauge', types_differ: false } : metric));
}

/** @param {string} operator @param {string[]} labels @param {string} operand */
function aggregate(operator, labels, operand) {
  return `${operator}${labels.length > 0 ? ` by (${labels.map(labelName).join(', ')}) ` : ''}(${operand})`;
}

/** @param {string} query @param {Scope} scope @param {Partial<Compared>} [more] @returns {Compared | undefined} */
function compare(query, { targets, targetLabels }, more) {
  return targets < MIN_TARGETS ? undefined : { query, targets, targetLabels, ...more };
}

/** A rate is too low while its window reaches beyond the start or the end of a target. @type {typeof compare} */
function compareRates(query, scope, more) {
  const up = selector('up', scope.matchers);
  const before = `${up} offset ${scope.window}`;
  return compare(query, scope, { ...more, except: `(${up} unless ${before}) or (${before} unless ${up})` });
}

/** Drops the NaN of a quantile or a mean, which only says that a target was idle. @param {string} query */
function observed(query) {
  return `${query} > -Inf`;
}

/**
 * Unix times as the time left, or as an age. 0 means never, and becomes NaN.
 * @param {Metric} metric @param {string} series @param {Scope} scope @returns {Plan}
 */
function momentPlan({ name, help }, series, scope) {
  const set = `${series} > 0`;
  const isDeadline = DEADLINES.test(name);
  const query = `${isDeadline ? `(${set}) - time()` : `time() - (${set})`} or ${series} * NaN`;
  return {
    title: name, help, series, unit: 'seconds', blank: 'no date', compared: compare(query, scope),
    caption: isDeadline ? 'Least time left' : 'Time since the latest', query: (by) => aggregate('min', by, query),
    each: { caption: isDeadline ? 'Time left' : 'Age', query },
  };
}

/**
 * The plan for dates, if the highest value is a plausible one: of the last years, or a deadline of this century.
 * @param {Plan} plan @param {number} highest @param {number} time of the samples
 */
export function asMoment({ title, moment }, highest, time) {
  const years = (highest - time) / YEAR;
  return years > -5 && years < (DEADLINES.test(title) ? 100 : 1) ? moment : undefined;
}

/** @param {Metric} metric @param {Scope} scope @returns {Plan} */
function metricPlan(metric, scope, type = typeOf(metric, scope)) {
  const [{ name, help }, { matchers, window, names, targets }] = [metric, scope];
  const [series, kind] = [selector(name, matchers), kindOf(name, type)];
  const guessed = baseUnit(name, new Map([[name, metric.unit ?? '']]));
  // A name does not tell a date from a duration, so only the values make it a date.
  const base = guessed === 'timestamp' ? '' : guessed;
  const margin = base === 'seconds' ? JITTER_SECONDS : 0;
  /** @type {(caption: string, unit: Plan['unit'], query: Plan['query']) => Plan} */
  const plan = (caption, unit, query) => ({ title: name, help, series, caption, unit, query });
  /** @type {typeof plan} */
  const byTarget = (caption, unit, query) => ({
    ...plan(caption, unit, query),
    each: targets > 1 ? { caption: `${caption}, by target`, query: query(['instance']), count: targets } : undefined,
    compared: compareRates(observed(query(['job', 'instance'])), scope, { margin }),
  });
  const rate = (/** @type {string[]} */ by, of = series) => aggregate('sum', by, `rate(${of}[${window}])`);
  if (kind === 'buckets' || kind === 'histogram') {
    const bounds = kind === 'buckets' ? ['le'] : [];
    return byTarget('99th percentile', base, (by) => `histogram_quantile(0.99, ${rate([...bounds, ...by])})`);
  }
  const count = `${name.replace(/_sum$/, '')}_count`;
  if (kind === 'counter' && name.endsWith('_sum') && names.has(count)) {
    return byTarget('Mean observation', base, (by) => `${rate(by)} / ${rate(by, selector(count, matchers))}`);
  }
  if (kind === 'counter') {
    const counted = name.endsWith('_count') ? '' : base;
    const ramp = Number(parseDuration(window));
    const grain = counted || GRAVE_EVENTS.test(name) ? 0 : 1 / ramp;
    const compared = compareRates(rate(['job', 'instance', ...OUTCOMES]), scope,
      { margin: CHANCE_EVENTS * grain || margin, isSparse: true });
    return { ...byTarget('Per second', counted === 'bytes' ? 'bytes/s' : '/s', rate), grain, ramp, compared };
  }
  if (name.endsWith('_info')) return plan('Number of series', '', (by) => aggregate('count', by, series));
  if (type === 'summary') {
    const highest = plan('Highest of each quantile', base, (by) => aggregate('max', ['quantile', ...by], series));
    return { ...highest, compared: compare(observed(series), scope, { margin }) };
  }
  const native = type === 'unknown' ? metricPlan(metric, scope, 'histogram') : undefined;
  const moment = MAYBE_MOMENTS.test(name) && !OTHER_UNITS.test(name) ? momentPlan(metric, series, scope) : undefined;
  const each = { caption: 'Value', query: series };
  const mean = plan('Mean', base, (by) => aggregate('avg', by, series));
  return { ...mean, each, compared: compare(series, scope, { margin }), native, moment };
}

/** The graphs for which the node exporter's metrics are there. @param {Scope} scope */
function hostPlans(scope) {
  const { matchers, window, names, targets } = scope;
  /** @type {(metric: string, except?: Record<string, string>) => string} */
  const select = (metric, except = {}) =>
    selector(metric, [...matchers, ...Object.entries(except).map(([name, value]) => ({ name, op: '!~', value }))]);
  /** @type {typeof select} */
  const rate = (metric, except) => `rate(${select(metric, except)}[${window}])`;
  /** @type {(title: string, caption: string, metric: string, by: string, query: Plan['query']) => Plan[]} */
  const plan = (title, caption, metric, by, query) => (names.has(metric) ? [{
    title, caption, query, series: select(metric), ramp: metric.endsWith('_total') ? parseDuration(window) : 0,
    ...targets <= 1 ? { by } : { each: { caption, query: query(['instance']), count: targets } },
    ...metric.endsWith('_bytes_total')
      ? { unit: 'bytes/s', compared: compareRates(query(['job', 'instance']), scope) }
      : { unit: 'ratio', compared: compare(query(['job', 'instance']), scope, { margin: IDLE_SHARE }) },
  }] : []);
  /** @type {(title: string, metric: string) => Plan[]} */
  const network = (title, metric) => plan(title, 'Per second', metric, 'device', (by) =>
    aggregate('sum', by, rate(metric, { device: `veth.*|cali.*|lxc.*${by.includes('device') ? '' : '|lo'}` })));
  const [cpu, memory] = ['node_cpu_seconds_total', 'node_memory_MemAvailable_bytes'];
  const [space, busy] = ['node_filesystem_avail_bytes', 'node_disk_io_time_seconds_total'];
  const noDisks = { fstype: 'tmpfs|ramfs|squashfs|erofs|iso9660' };
  // As in `df`, the space that is reserved for root counts as neither used nor available.
  const free = names.has('node_filesystem_free_bytes') ? 'node_filesystem_free_bytes' : space;
  const used = `(${select('node_filesystem_size_bytes', noDisks)} - ${select(free, noDisks)})`;
  /** @type {Plan['query']} */
  const cpuShare = (by) => {
    const others = by.filter((label) => label !== 'mode');
    const all = aggregate('sum', others, rate(cpu));
    const total = `${aggregate('sum', others, rate(cpu, { mode: 'idle|iowait' }))} / ${all}`;
    return others.length === by.length ? total
      : `${aggregate('sum', by, rate(cpu, { mode: 'idle' }))} / ignoring (mode) group_left () ${all} `
        + `or label_replace(${total}, "mode", "total", "", "")`;
  };
  return [
    plan('CPU', 'Share in use', cpu, 'mode', cpuShare),
    plan('Memory', 'Share in use', memory, '', (by) =>
      `1 - ${aggregate('sum', by, select(memory))} / ${aggregate('sum', by, select('node_memory_MemTotal_bytes'))}`),
    plan('Disk space', 'Highest share in use', space, 'mountpoint', (by) =>
      aggregate('max', by, `${used} / (${used} + ${select(space, noDisks)} > 0)`)),
    plan('Disk activity', 'Highest share of time busy', busy, 'device', (by) => aggregate('max', by, rate(busy))),
    network('Network received', 'node_network_receive_bytes_total'),
    network('Network sent', 'node_network_transmit_bytes_total'),
  ].flat();
}

/**
 * A host's or a probe's overview, then the job's own metrics, then those that any program has.
 * @param {Metric[]} metrics @param {Matcher[]} matchers @param {string} window @param {number} targets
 * @param {string[]} [targetLabels] the labels that targets give to all their series
 */
export function plansOf(metrics, matchers, window, targets, targetLabels = ['instance']) {
  const names = new Set(metrics.map(({ name }) => name));
  const scope = { matchers: labelMatchers(matchers), window, names, targets, targetLabels };
  const isCreationTime = (/** @type {string} */ name) => name.endsWith('_created')
    && ['_total', '_count'].some((suffix) => scope.names.has(name.replace(/_created$/, suffix)));
  const rank = (/** @type {Metric} */ { name }) => (PROBES.includes(name) ? PROBES.indexOf(name) - PROBES.length
    : Number(/^(go|jvm|nodejs|process|promhttp|python|scrape)_|^up$|_info$/.test(name)));
  const drawn = metrics.filter(({ name }) => !/^ALERTS(_FOR_STATE)?$/.test(name) && !isCreationTime(name))
    .sort((a, b) => rank(a) - rank(b));
  return [...hostPlans(scope), ...drawn.map((metric) => metricPlan(metric, scope))];
}
