/**
 * Completion and hover for the editor.
 *
 * *Invariants:* names are searched on the node, `LIMIT` at a time, never loaded as a whole; foreign text becomes text
 * nodes only; a failed call is shown in place of the suggestions. Enter accepts a suggestion, so no list opens by
 * itself where a query may be finished.
 * *Not here:* the editor's set-up (codemirror.js).
 */

import {
  aggregateOpTerms, EqlRegex, EqlSingle, functionIdentifierTerms, getFunction, HybridComplete, Neq, NeqRegex,
  syntaxTree,
} from '../vendor/editor.js';
import { call, metricMetadata, search } from '../core/api.js';
import { formatCount } from '../core/format.js';
import { escapeWithin, labelName, selector, tokenize } from '../core/promql.js';

/** @typedef {import('@codemirror/autocomplete').CompletionContext} Context */
/** @typedef {import('./field.js').QueryFieldProps} Props */

const LIMIT = 100;
/** Text that calls for more: nothing, an opening bracket, a comma or an open range. */
const UNFINISHED = /(^|[({,])\s*$|\[[^\]]*$/;
const OPERATORS = { [EqlSingle]: '=', [Neq]: '!=', [EqlRegex]: '=~', [NeqRegex]: '!~' };
/** @type {Record<string, string>} */
const TYPE_NAMES = { vector: 'instant vector', matrix: 'range vector', scalar: 'scalar', string: 'string' };
/** @type {Record<string, string>} */
const ARGUMENTS = { vector: 'node_load1', matrix: 'node_load1[5m]', scalar: '1', string: '"job"' };
const LATENCY = 'sum(rate(http_request_duration_seconds[5m]))';

/** The arguments of examples that the types alone would make misleading. @type {[RegExp, string][]} */
const EXAMPLES = [
  [/^(rate|irate|increase|resets)$/, 'http_requests_total[5m]'],
  [/^histogram_quantile$/, `0.99, ${LATENCY}`],
  [/^histogram_fraction$/, `0, 0.2, ${LATENCY}`],
  [/^histogram_(avg|count|sum|stddev|stdvar)$/, LATENCY],
  [/^label_replace$/, 'up, "host", "$1", "instance", "(.*):.*"'],
  [/^label_join$/, 'up, "target", "/", "job", "instance"'],
  [/^predict_linear$/, 'node_filesystem_avail_bytes[6h], 86400'],
  [/^quantile_over_time$/, '0.9, node_load1[1h]'],
  [/^double_exponential_smoothing$/, 'node_load1[1h], 0.5, 0.5'],
  [/^clamp$/, 'node_load1, 0, 4'],
  [/^(topk|bottomk|limitk)$/, '5, node_load1'],
  [/^(quantile|limit_ratio)$/, '0.9, node_load1'],
  [/^count_values$/, '"load", round(node_load1)'],
];

/**
 * A client for Prometheus' completion that searches for `prefix`.
 * @param {string} prefix @param {Props} props @param {AbortSignal} signal
 */
function searchingClient(prefix, props, signal) {
  const range = props.range?.();
  const common = {
    'search[]': prefix, sort_by: prefix && 'score', case_sensitive: 'false', limit: LIMIT,
    start: range?.from.toFixed(3), end: range?.to.toFixed(3),
  };
  /** @type {Record<string, {type: string, help: string}[]>} */
  const metadata = Object.create(null);
  /** @param {Parameters<typeof search>[0]} kind @param {import('../core/state.js').Params} params */
  const names = async (kind, params) => {
    const { results } = await search(kind, { ...common, ...params }, { signal });
    for (const { name, type, help = '' } of results) if (type) metadata[name] = [{ type, help }];
    return results.map(({ name }) => String(name));
  };
  /** @type {import('@prometheus-io/codemirror-promql').PrometheusClient} */
  const client = {
    metricNames: () => names('metric_names', { include_metadata: 'true' }),
    metricMetadata: async () => metadata,
    labelNames: async (metric) =>
      (await names('label_names', { 'match[]': metric && selector(metric) })).filter((name) => name !== '__name__'),
    labelValues: (label, metric = '', typed = []) => {
      const matchers = typed.filter(({ name, value }) => name && name !== label && value !== '')
        .map(({ name, type, value }) => ({ name, op: OPERATORS[type], value }));
      // A selector needs one matcher that the empty string does not satisfy.
      return names('label_values',
        { label, 'match[]': selector(metric, [...matchers, { name: label, op: '!=', value: '' }]) });
    },
    series: async () => [],
    flags: async () => ({}),
  };
  return client;
}

/**
 * Names outside the classic character set need quotes.
 * @param {import('@codemirror/autocomplete').Completion} option @param {boolean} isLabel
 */
function withQuotes(option, isLabel) {
  if (option.type !== 'constant' || !/^\d|[^\w:]/.test(option.label) || /^\d*(ms|[smhdwy])$/.test(option.label)) {
    return option;
  }
  return { ...option, apply: isLabel ? labelName(option.label) : selector(option.label) };
}

/**
 * Completes a name such as `http.ser`, which the grammar does not take for one before it has its quotes.
 * @param {Context} context @param {string} prefix @param {ReturnType<typeof searchingClient>} client
 */
async function completeUnquoted({ state, pos }, prefix, client) {
  const from = pos - prefix.length;
  const last = tokenize(`${state.sliceDoc(0, from)}name`).at(-1);
  if (last?.kind === 'comment') return null;
  const isLabel = last?.kind === 'label';
  const names = await (isLabel ? client.labelNames() : client.metricNames());
  return { from, options: names.map((label) => withQuotes({ label, type: 'constant' }, isLabel)) };
}

/**
 * @param {Context} context
 * @param {Props} props
 * @returns {Promise<import('@codemirror/autocomplete').CompletionResult | null>}
 */
export async function complete(context, props) {
  const controller = new AbortController();
  context.addEventListener('abort', () => controller.abort(), { onDocChange: true });
  const node = syntaxTree(context.state).resolveInner(context.pos, -1);
  const inString = node.name === 'StringLiteral';
  const prefix = context.matchBefore(inString ? /[^"'`|]*/ : /[\p{L}\p{M}\d_:.]*/u)?.text ?? '';
  try {
    const remote = searchingClient(prefix, props, controller.signal);
    if (!inString && /^(?![\d.]).*[^\w:]/.test(prefix)) return await completeUnquoted(context, prefix, remote);
    const result = await new HybridComplete(remote).promQL(context);
    if (!result) return null;
    const isAsked = context.explicit || inString || UNFINISHED.test(context.state.sliceDoc(0, context.pos));
    if (result.from >= context.pos && !isAsked) return null;
    // Prometheus' range ends before a closing bracket, even if the cursor is behind it.
    const to = Math.max(result.to ?? 0, context.pos);
    const isLabel = /Label/.test(`${node.name} ${node.parent?.name}`);
    const mark = context.state.sliceDoc(node.from, node.from + 1);
    const options = result.options.map((option) => (inString && option.type === 'text'
      ? { ...option, apply: escapeWithin(option.label, mark) }
      : inString ? option : withQuotes(option, isLabel)));
    const recent = prefix.length < context.state.doc.length ? [] : (props.recent?.() ?? [])
      .filter((query) => query !== prefix).map((label) => ({ label, detail: 'recent', boost: prefix ? -99 : 99 }));
    // Without `validFor`, the node is searched again as the prefix grows.
    return { from: result.from, to, options: [...options, ...recent] };
  } catch (error) {
    if (controller.signal.aborted) return null;
    const label = `No suggestions: ${/** @type {Error} */ (error).message}`;
    return { from: context.pos, filter: false, options: [{ label, apply: '' }] };
  }
}

/** @param {string} name @returns {Promise<string[]>} */
async function describeMetric(name) {
  const [metadata, { result }] = await Promise.all([
    metricMetadata(name), call('query', { query: `count(${selector(name)})`, track: 'false' }),
  ]);
  const series = formatCount(Number(result[0]?.value[1] ?? 0), 'series', 'series');
  return [name, metadata?.help ?? '', [metadata?.type, metadata?.unit, `${series} now`].filter(Boolean).join(' · ')];
}

/** @param {string} name @param {number} id the grammar's id of the function or aggregation */
function describeFunction(name, id) {
  const known = getFunction(id);
  const example = EXAMPLES.find(([names]) => names.test(name))?.[1];
  const info = [...functionIdentifierTerms, ...aggregateOpTerms].find(({ label }) => label === name)?.info ?? '';
  if (!known) {
    return [`${name} [by|without (labels)] (…)`, info, `Example: ${name} by (job) (${example ?? ARGUMENTS.vector})`];
  }
  const types = known.argTypes.map((type) => TYPE_NAMES[type]).join(', ');
  const values = example ?? known.argTypes.map((type) => ARGUMENTS[type]).join(', ');
  return [`${name}(${types}) → ${TYPE_NAMES[known.returnType]}`, info, `Example: ${name}(${values})`];
}

/** @type {Parameters<typeof import('@codemirror/view').hoverTooltip>[0]} */
export const hover = async ({ state }, position, side) => {
  const node = syntaxTree(state).resolveInner(position, side);
  const name = state.sliceDoc(node.from, node.to);
  const isFunction = ['FunctionIdentifier', 'AggregateOp'].includes(node.parent?.name ?? '');
  if (!isFunction && node.name !== 'Identifier') return null;
  const lines = isFunction
    ? describeFunction(name.toLowerCase(), node.type.id)
    : await describeMetric(name).catch((error) => [name, error.message]);
  const dom = Object.assign(document.createElement('div'), { className: 'hover', role: 'tooltip' });
  dom.append(...lines.filter(Boolean).map((textContent) =>
    Object.assign(document.createElement('div'), { textContent })));
  return { pos: node.from, end: node.to, create: () => ({ dom }) };
};
