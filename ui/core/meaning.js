/**
 * Reads a query: its unit, a title, its selectors, its threshold, and the queries that follow from it.
 *
 * *Invariants:* pure; a unit is given only if it follows from the query, since a wrong one is worse than none; a
 * threshold is reported only if the query has no result without passing it.
 * *Not here:* parsing, which the node does (`parse_query`).
 */

import { labelName, quote, tokenize, unquote } from './promql.js';
import { parseDuration } from './time.js';

/** @typedef {import('./format.js').Unit} Unit */
/** @typedef {import('./promql.js').Labels} Labels */

/**
 * @typedef {object} Expression a node of the answer of `parse_query`
 * @property {string} type
 * @property {string} [name]
 * @property {{name: string, type: string, value: string}[]} [matchers]
 * @property {{name: string}} [func]
 * @property {Expression[]} [args]
 * @property {Expression} [expr]
 * @property {Expression} [lhs]
 * @property {Expression} [rhs]
 * @property {Expression} [param]
 * @property {string} [op]
 * @property {boolean} [bool]
 * @property {string} [val]
 * @property {number} [range] milliseconds, like `offset` and `timestamp`
 * @property {number} [offset]
 * @property {number | null} [timestamp]
 */

/** @typedef {{metric: string, matchers: import('./promql.js').Matcher[]}} Selector */
/** @typedef {{operand: string, operator: string, value: number}} Threshold */
/** @typedef {{base: '' | 'bytes' | 'seconds' | 'ratio' | 'timestamp', perSecond: boolean}} Dimension */

/** @type {Dimension} */
const PLAIN = { base: '', perSecond: false };
const MERGES = /^(sum|avg|min|max|count|group|stddev|stdvar|quantile)$/i;
const KEEPS_UNIT = new RegExp('^(abs|ceil|floor|round|clamp.*|label_.*|sort.*|increase|i?delta|predict_linear|scalar'
  + '|vector|histogram_sum|(avg|min|max|sum|first|last|quantile|stddev|mad)_over_time)$');

/** Each comparison in words, and with its operands swapped. @type {Record<string, [string, string]>} */
const COMPARISONS = {
  '>': ['above', '<'], '>=': ['at or above', '<='], '<': ['below', '>'], '<=': ['at or below', '>='],
  '==': ['at', '=='], '!=': ['unless at', '!='],
};

/** @type {Record<string, (a: number, b: number) => number>} */
const ARITHMETIC = {
  '+': (a, b) => a + b, '-': (a, b) => a - b, '*': (a, b) => a * b, '/': (a, b) => a / b, '%': (a, b) => a % b,
  // NaN stands for a series here, and NaN ** 0 is 1.
  '^': (a, b) => (Number.isNaN(a) ? a : a ** b),
};

/** @param {Expression} node */
function operandsOf({ args = [], expr, lhs, rhs }) {
  return [...args, expr, lhs, rhs].flatMap((operand) => operand ?? []);
}

/** The earliest time that an expression reads at `time`. @param {Expression} node @returns {number} */
export function earliestRead(node, time = 0) {
  const from = ((node.timestamp ?? 1000 * time) - (node.offset ?? 0) - (node.range ?? 0)) / 1000;
  return node.matchers ? from : Math.min(...operandsOf(node).map((operand) => earliestRead(operand, from)));
}

/** The selectors outside the function `except`, from left to right. @param {Expression} node @returns {Selector[]} */
export function selectors(node, except = '') {
  const { name, matchers, func } = node;
  if (!matchers) return func?.name === except ? [] : operandsOf(node).flatMap((operand) => selectors(operand, except));
  const named = matchers.find((matcher) => matcher.name === '__name__' && matcher.type === '=');
  const others = matchers.filter((matcher) => matcher !== named);
  return [{
    metric: name || named?.value || '',
    matchers: others.map((matcher) => ({ name: matcher.name, op: matcher.type, value: matcher.value })),
  }];
}

/**
 * How a metric is read. The declared type wins over the name, except for the parts of a histogram or a summary.
 * @param {string} metric
 */
export function kindOf(metric, type = 'unknown') {
  const isCumulative = ['histogram', 'summary', 'unknown'].includes(type);
  if (isCumulative && metric.endsWith('_bucket')) return 'buckets';
  if (type === 'counter' || (isCumulative && /_(total|count|sum)$/.test(metric))) return 'counter';
  return type === 'histogram' ? 'histogram' : 'gauge';
}

/** The unit of what a metric measures. @param {string} metric @param {Map<string, string>} units from metadata */
export function baseUnit(metric, units) {
  if (/_(timestamp|time)_seconds$/.test(metric) && /timestamp|start|boot|expir|_last_/.test(metric)) return 'timestamp';
  const unit = /_(bytes|seconds|ratio)(_total|_sum|_bucket)?$/.exec(metric)?.[1] ?? units.get(metric);
  return unit === 'bytes' || unit === 'seconds' || unit === 'ratio' ? unit : '';
}

/**
 * The unit of the bucket bounds of the histogram that an expression reads.
 * @param {Expression} node @param {Map<string, string>} units
 */
export function boundsUnit(node, units) {
  return baseUnit(selectors(node)[0]?.metric ?? '', units);
}

/** @param {Expression} node @param {Map<string, string>} units @returns {Dimension} */
function callDimension(node, units) {
  const name = node.func?.name ?? '';
  const operand = node.args?.find((argument) => selectors(argument).length > 0);
  const inner = operand ? dimension(operand, units) : PLAIN;
  if (/^(i?rate|deriv)$/.test(name)) return inner.perSecond ? PLAIN : { ...inner, perSecond: true };
  if (/^histogram_(quantile|avg|stddev)$/.test(name)) return { ...PLAIN, base: boundsUnit(node, units) };
  if (name === 'histogram_count') return { ...inner, base: '' };
  if (name === 'histogram_fraction') return { ...PLAIN, base: 'ratio' };
  if (name === 'time' || name === 'timestamp') return { ...PLAIN, base: 'timestamp' };
  return KEEPS_UNIT.test(name) ? inner : PLAIN;
}

/** @param {Expression} node @param {Dimension} left @param {Dimension} right @returns {Dimension} */
function binaryDimension({ op = '', bool, lhs, rhs }, left, right) {
  const isSame = left.base === right.base && left.perSecond === right.perSecond;
  if (op === '/' && isSame && left.base) return { ...PLAIN, base: 'ratio' };
  // The sum of a histogram, divided by its count.
  if (op === '/' && left.perSecond && right.perSecond && !right.base) return { ...PLAIN, base: left.base };
  if (op === '-' && isSame && left.base === 'timestamp') return { ...PLAIN, base: 'seconds' };
  if (bool || !/^([+-]|[<>]=?|[=!]=|and|or|unless)$/.test(op)) return PLAIN;
  if (lhs?.type === 'numberLiteral') return right;
  return isSame || rhs?.type === 'numberLiteral' || !['+', '-', 'or'].includes(op) ? left : PLAIN;
}

/** @param {Expression} node @param {Map<string, string>} units @returns {Dimension} */
function dimension(node, units) {
  if (node.matchers) {
    const [{ metric }] = selectors(node);
    return /_(bucket|count)$/.test(metric) ? PLAIN : { ...PLAIN, base: baseUnit(metric, units) };
  }
  if (node.func) return callDimension(node, units);
  if (node.lhs && node.rhs) return binaryDimension(node, dimension(node.lhs, units), dimension(node.rhs, units));
  return node.expr && !/^(count|count_values|group|stdvar)$/.test(node.op ?? '') ? dimension(node.expr, units) : PLAIN;
}

/** @param {Expression} node @param {Map<string, string>} units from metadata, by metric @returns {Unit} */
export function unitOf(node, units) {
  const { base, perSecond } = dimension(node, units);
  if (!perSecond) return base;
  return base === 'bytes' ? 'bytes/s' : '/s';
}

/** `count of x`, `x per second / y`, `99th percentile of x`. @param {Expression} node @returns {string} */
export function titleOf(node) {
  const { type, func, args = [], expr, lhs, rhs, op = '', param, val } = node;
  if (node.matchers) return selectors(node)[0].metric || 'series';
  if (lhs && rhs) return `${titleOf(lhs)} ${op}${node.bool ? ' bool' : ''} ${titleOf(rhs)}`;
  const operand = (/** @type {Expression} */ inner) => (inner.lhs ? `(${titleOf(inner)})` : titleOf(inner));
  if (expr && type === 'aggregation') return `${op}${param?.val ? ` ${param.val}` : ''} of ${operand(expr)}`;
  if (expr) return `${op}${operand(expr)}`;
  // The node writes 1e30 with all its zeros.
  if (!func) return Number(val) ? String(Number(val)) : val ?? 'Result';
  const operands = args.filter((argument) => selectors(argument).length > 0).map(operand).join(', ');
  if (!operands) return `${func.name}(${args.map(titleOf).join(', ')})`;
  if (/^i?rate$/.test(func.name)) return `${operands} per second`;
  const percent = Number((Number(args[0].val) * 100).toPrecision(6));
  if (func.name !== 'histogram_quantile' || Number.isNaN(percent)) return `${func.name} of ${operands}`;
  const metrics = [...new Set(selectors(node).map(({ metric }) => metric || 'series'))].join(', ');
  const rule = new Intl.PluralRules('en', { type: 'ordinal' }).select(percent);
  return `${percent}${{ one: 'st', two: 'nd', few: 'rd' }[String(rule)] ?? 'th'} percentile of ${metrics}`;
}

/** The histograms below a quantile, or else the query itself. @param {string} query @param {Expression} node */
export function histogramQuery(query, node) {
  if (node.func?.name !== 'histogram_quantile' || node.args?.[0].type !== 'numberLiteral') return query;
  const tokens = tokenize(query);
  const [comma, end] = [tokens.find(({ text }) => text === ','), tokens.findLast(({ text }) => text === ')')];
  return comma && end ? query.slice(comma.from + 1, end.from).trim() : query;
}

/**
 * Adds up the histograms of a query that have the same bounds. Each bound has an arbitrary weight, so that the sum of
 * a histogram's weights tells its layout.
 * @param {string} query @param {string[]} bounds all values of `le`
 */
export function sumByLayout(query, bounds) {
  const buckets = `sum without () (${unwrap(query)})`;
  const weights = ['', ...bounds].map((le, index) =>
    `label_replace(vector(${Math.round(2 ** 40 * Math.sin(index + 1))}), "le", ${quote(le)}, "", "")`);
  const layouts = `sum without (le) (group without () (${buckets}) * on (le) group_left () (${weights.join(' or ')}))`;
  return `sum by (le, __layout) (${buckets} * ignoring (le, __layout) group_left (__layout) `
    + `count_values without () ("__layout", ${layouts}))`;
}

/** The tokens outside all brackets; a pair of brackets is represented by its first. @param {string} query */
function outerTokens(query) {
  let depth = 0;
  return tokenize(query).filter(({ text }) => {
    const isOuter = depth === 0;
    depth += Number(/^[([{]$/.test(text)) - Number(/^[)\]}]$/.test(text));
    return isOuter && text.trim() !== '';
  });
}

/** Removes comments, and parentheses around the whole. @param {string} query @returns {string} */
export function unwrap(query) {
  const text = tokenize(query).filter(({ kind }) => kind !== 'comment').map((token) => token.text).join('').trim();
  const isWrapped = outerTokens(text).map((token) => token.text).join('') === '(' && text.endsWith(')');
  return isWrapped ? unwrap(text.slice(1, -1)) : text;
}

/**
 * The value of arithmetic on numbers and durations, such as `6 * 1024^3`; else NaN.
 * @param {string} expression @returns {number}
 */
function constant(expression) {
  const text = unwrap(expression);
  // A sign at the start, after an operator or in `1e-3` has no left operand.
  const operators = outerTokens(text).filter((token, index, all) =>
    Object.hasOwn(ARITHMETIC, token.text) && index > 0 && !/^([-+*/%^]|[\d.]+e)$/i.test(all[index - 1].text));
  const last = (/** @type {string} */ signs) => operators.findLast((token) => signs.includes(token.text));
  const isSigned = /^[-+]/.test(text);
  // A sign binds less tightly than `^`, which groups from the right.
  const split = last('+-') ?? last('*/%') ?? (isSigned ? undefined : operators.at(0));
  if (split) return ARITHMETIC[split.text](constant(text.slice(0, split.from)), constant(text.slice(split.from + 1)));
  if (isSigned) return ARITHMETIC[text[0]](0, constant(text.slice(1)));
  return /^[\d.]/.test(text) ? parseDuration(text) ?? Number(text.replaceAll('_', '')) : NaN;
}

/** Splits `x > 5` and `x > 5 and y` into `x`, `>` and 5. @param {string} query @returns {Threshold | undefined} */
export function findThreshold(query) {
  const text = unwrap(query);
  const tokens = outerTokens(text);
  const keyword = (/** @type {RegExp} */ name) => tokens.find((token) => name.test(token.text));
  if (keyword(/^or$/i)) return undefined;
  const condition = keyword(/^(and|unless)$/i);
  if (condition) return findThreshold(text.slice(0, condition.from));
  // The tokenizer splits `>=` in two.
  const last = tokens.findLast(({ text: sign, from }) => /^[<>=!]$/.test(sign) && !/[<>=!]/.test(text[from - 1]));
  if (!last) return undefined;
  const operator = text.slice(last.from, last.from + (text[last.from + 1] === '=' ? 2 : 1));
  if (!Object.hasOwn(COMPARISONS, operator) || keyword(/^bool$/i)) return undefined;
  const sides = [text.slice(0, last.from), text.slice(last.from + operator.length)];
  const [left, right] = sides.map(constant);
  if (Number.isFinite(right)) return { operand: unwrap(sides[0]), operator, value: right };
  if (Number.isFinite(left)) return { operand: unwrap(sides[1]), operator: COMPARISONS[operator][1], value: left };
  return undefined;
}

/** `fires above`. @param {Threshold} threshold */
export function describeComparison({ operator }) {
  return `fires ${COMPARISONS[operator][0]}`;
}

/** The tokens outside the arguments of `scalar`, which is NaN for several series. @param {string} query */
function vectorTokens(query) {
  let depth = 0;
  const tokens = tokenize(query).filter(({ kind, text }) => kind !== 'comment' && text.trim());
  return tokens.filter(({ text }, index) => {
    const isInside = depth > 0 || (tokens[index - 1]?.text === 'scalar' && text === '(');
    if (isInside) depth += Number(text === '(') - Number(text === ')');
    return !isInside;
  });
}

/**
 * The query with `label` kept by every aggregation that merges series. It is unchanged if there is none, or if `on`
 * or `ignoring` would then match other series.
 * @param {string} query valid @param {string} label
 */
function keepLabel(query, label) {
  const tokens = vectorTokens(query);
  const is = (/** @type {number} */ index, /** @type {RegExp} */ word) =>
    tokens[index]?.kind === 'keyword' && word.test(tokens[index].text);
  if (tokens.some((_, index) => is(index, /^(on|ignoring)$/i))) return query;
  const closing = (/** @type {number} */ open, depth = 0) => tokens.findIndex(({ text }, index) =>
    index >= open && (depth += Number(text === '(') - Number(text === ')')) === 0);
  const edits = tokens.flatMap(({ text, from }, index) => {
    if (!is(index, MERGES)) return [];
    const clause = tokens[index + 1]?.text === '(' ? closing(index + 1) + 1 : index + 1;
    const end = from + text.length;
    if (!is(clause, /^(by|without)$/i)) {
      return clause > index + 1 ? [{ from: end, to: tokens[index + 1].from, text: ` by (${labelName(label)}) ` }] : [];
    }
    const close = closing(clause + 1);
    const names = tokens.slice(clause + 2, close).filter((token) => token.text !== ',').map((token) => token.text);
    const others = names.filter((name) => unquote(name) !== label);
    const list = is(clause, /^by$/i) ? [...others, labelName(label)] : others;
    if (list.length === names.length) return [];
    return [{ from: tokens[clause + 1].from + 1, to: tokens[close].from, text: list.join(', ') }];
  });
  return edits.sort((a, b) => b.from - a.from)
    .reduce((edited, { from, to, text }) => edited.slice(0, from) + text + edited.slice(to), query);
}

/** @param {string} query @returns {string} */
function withoutThresholds(query) {
  const text = unwrap(query);
  const or = outerTokens(text).findLast((token) => /^or$/i.test(token.text));
  if (or) return [...new Set([text.slice(0, or.from), text.slice(or.from + 2)].map(withoutThresholds))].join(' or ');
  const threshold = findThreshold(query);
  return threshold ? withoutThresholds(threshold.operand) : query.trim();
}

/**
 * The values of a query by `label`; the query itself if they cannot be split. A threshold is dropped, since the parts
 * may all stay below one that their sum passes.
 * @param {string} query valid @param {string} label
 */
export function splitBy(query, label) {
  const values = withoutThresholds(query);
  const split = keepLabel(values, label);
  return split === values ? query : split;
}

/** The metrics that a query may read; the parts of a histogram count as one. @param {string} query */
function metricFamilies(query) {
  return tokenize(query).filter(({ kind, from }) =>
    kind === 'metric' || (kind === 'string' && /([{,]|__name__\s*=)\s*$/.test(query.slice(0, from))))
    .map(({ text }) => unquote(text).replace(/_(bucket|sum|count)$/, ''));
}

/**
 * A test of whether an alert is about a series of a query. They must contradict in no label, and the alert's rule must
 * read a metric of the query. If the rule is unknown, as for alerts that Prometheus wrote, they must instead share a
 * label that the query names. `job` and `instance` do not count, since all metrics of a target have them.
 * @param {string} query @param {string[]} rules the queries of the rules with the alert's name
 * @returns {(alert: Labels, series: Labels) => boolean}
 */
export function alertFilter(query, rules) {
  const read = metricFamilies(query);
  const isRead = rules.flatMap(metricFamilies).some((metric) => read.includes(metric));
  const named = tokenize(query).filter(({ kind, text }) => kind === 'label' && !/^(job|instance)$/.test(text));
  return (alert, series) => {
    const shared = Object.keys(series).filter((name) => name !== '__name__' && Object.hasOwn(alert, name));
    return (rules.length > 0 ? isRead : named.some(({ text }) => shared.includes(text)))
      && shared.every((name) => alert[name] === series[name]);
  };
}
