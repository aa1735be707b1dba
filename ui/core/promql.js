/**
 * PromQL as text: quoting, matchers, selectors, tokens, and the place of a syntax error.
 *
 * *Invariants:* pure; any name or value, once quoted here, is exactly one token of a query.
 * *Not here:* parsing of whole queries, which the node and the editor's grammar do.
 */

/** @typedef {Record<string, string>} Labels */
/** @typedef {{name: string, op: string, value: string}} Matcher */
/** @typedef {'string' | 'number' | 'keyword' | 'function' | 'label' | 'metric' | 'comment' | 'other'} TokenKind */
/** @typedef {{kind: TokenKind, text: string, from: number}} Token */
/** @typedef {{message: string, offset: number}} Problem */

const GROUPINGS = new Set(['by', 'without', 'on', 'ignoring', 'group_left', 'group_right']);
const KEYWORDS = new Set([
  ...GROUPINGS, 'and', 'or', 'unless', 'atan2', 'bool', 'offset', 'sum', 'avg', 'min', 'max', 'count', 'group',
  'stddev', 'stdvar', 'topk', 'bottomk', 'quantile', 'count_values', 'limitk', 'limit_ratio', 'inf', 'nan',
]);
/** @type {Record<string, string>} */
const CLOSERS = { '(': ')', '{': '}', '[': ']' };
const STRING = /"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|`[^`]*`/.source;
const TOKEN = new RegExp(`(${STRING})|(#.*)|(\\.?\\d[\\w.]*)|([a-zA-Z_][\\w:]*)|\\s+|[^]`, 'g');
const MATCHER = new RegExp(
  `\\s*(${STRING}|[^\\s=!~,"'{}]+)\\s*(=~|!~|!=|=)\\s*(${STRING}|[^,"'\`={}]*)\\s*(?:,|$)`, 'y');
/** The start of a selector that names its metric: `up{` or `{"a.b",`. */
const METRIC = new RegExp(`^\\s*(?:([\\w:.]+)\\s*\\{|\\{\\s*(${STRING})\\s*(?:,|(?=\\})))`);

/** A string literal. JSON's escapes are a subset of PromQL's. @param {string} text */
export function quote(text) {
  return JSON.stringify(text);
}

/** Text as it stands between two quotation marks of a kind. @param {string} text @param {string} mark */
export function escapeWithin(text, mark) {
  if (mark === '`') return text;
  const escaped = quote(text).slice(1, -1);
  return mark === '"' ? escaped : escaped.replaceAll('\\"', '"').replaceAll("'", "\\'");
}

/** The value of a string literal; other text is returned as it is. @param {string} text */
export function unquote(text) {
  if (text.startsWith('`')) return text.slice(1, -1);
  if (!/^["']/.test(text)) return text;
  /** @type {Record<string, string>} */
  const escapes = { n: '\n', t: '\t', r: '\r', b: '\b', f: '\f', '\\': '\\', '"': '"', "'": "'" };
  return text.slice(1, -1).replace(/\\(u[\da-fA-F]{4}|.)/g, (escape, code) =>
    code.length > 1 ? String.fromCharCode(parseInt(code.slice(1), 16)) : escapes[code] ?? escape);
}

/** A label name, quoted if it needs to be. @param {string} name */
export function labelName(name) {
  return /^[a-zA-Z_]\w*$/.test(name) ? name : quote(name);
}

/** A regular expression that matches exactly `text`. @param {string} text */
export function escapeRegex(text) {
  return text.replace(/[\\.+*?()|[\]{}^$]/g, '\\$&');
}

/** `job=~"a|b"`. @param {Matcher} matcher */
export function formatMatcher({ name, op, value }) {
  return `${labelName(name)}${op}${quote(value)}`;
}

/** `metric{job="a"}`; the metric may be empty. @param {string} metric @param {Matcher[]} [matchers] */
export function selector(metric, matchers = []) {
  const inner = matchers.map(formatMatcher);
  if (/^[a-zA-Z_:][\w:]*$/.test(metric) && !KEYWORDS.has(metric.toLowerCase())) {
    return inner.length > 0 ? `${metric}{${inner.join(', ')}}` : metric;
  }
  return `{${(metric ? [quote(metric), ...inner] : inner).join(', ')}}`;
}

/** @param {Labels} labels */
export function matchersOf(labels) {
  return Object.entries(labels).map(([name, value]) => ({ name, op: '=', value }));
}

/** The selector of a label set. @param {Labels} labels */
export function formatLabels({ __name__: metric = '', ...labels }) {
  return selector(metric, matchersOf(labels));
}

/**
 * Reads `a="b", c=~d`, with or without braces and quotes. If any part is no matcher, the result is undefined: a
 * dropped matcher would match more than was asked for.
 * @param {string} text @returns {Matcher[] | undefined}
 */
export function parseMatchers(text) {
  const inner = text.trim().replace(/^\{(.*)\}$/s, '$1').trim();
  const matchers = [];
  for (MATCHER.lastIndex = 0; MATCHER.lastIndex < inner.length;) {
    const match = MATCHER.exec(inner);
    if (!match) return undefined;
    matchers.push({ name: unquote(match[1]), op: match[2], value: unquote(match[3].trim()) });
  }
  return matchers;
}

/** Like `parseMatchers`, but a metric's name may come first. @param {string} text */
export function parseSelector(text) {
  const named = METRIC.exec(text);
  const matchers = parseMatchers(named ? `{${text.slice(named[0].length)}` : text);
  return matchers && { metric: named ? unquote(named[1] ?? named[2]) : '', matchers };
}

/**
 * Whether `match` asks for a value that a selector surely excludes. Of patterns, it reads only lists of words.
 * @param {string[]} match @param {string} text the selector
 */
export function contradicts(match, text) {
  const wanted = match.flatMap((one) => parseMatchers(one) ?? []).filter(({ op }) => op === '=');
  return (parseMatchers(text) ?? []).some(({ name, op, value }) => {
    const listed = op[1] !== '~' ? [value] : /^[\w|-]*$/.test(value) && value.split('|');
    return listed && wanted.some((one) => one.name === name && listed.includes(one.value) === (op[0] === '!'));
  });
}

/**
 * Empty if there is no such label, even one called `constructor`.
 * @param {Labels} labels @param {string} name
 */
export function labelValue(labels, name) {
  return Object.hasOwn(labels, name) ? labels[name] : '';
}

/** The labels that all sets have in common. @param {Labels[]} sets @returns {Labels} */
export function sharedLabels(sets) {
  return Object.fromEntries(Object.entries(sets[0] ?? {}).filter(([name, value]) =>
    sets.every((labels) => labels[name] === value)));
}

/** @param {Labels} labels @param {Labels} shared @returns {Labels} */
export function withoutLabels(labels, shared) {
  return Object.fromEntries(Object.entries(labels).filter(([name]) => !Object.hasOwn(shared, name)));
}

/** Splits any text, valid or not, into tokens that add up to it. @param {string} query @returns {Token[]} */
export function tokenize(query) {
  let inLabels = false;
  return [...query.matchAll(TOKEN)].map(({ 0: text, 1: string, 2: comment, 3: number, 4: word, index: from }) => {
    /** @type {TokenKind} */
    let kind = string ? 'string' : comment ? 'comment' : number ? 'number' : 'other';
    if (word) {
      const isCalled = /^\s*\(/.test(query.slice(from + text.length));
      kind = inLabels ? 'label' : KEYWORDS.has(word.toLowerCase()) ? 'keyword' : isCalled ? 'function' : 'metric';
      inLabels ||= isCalled && GROUPINGS.has(word.toLowerCase());
    } else if ('{})'.includes(text)) {
      inLabels = text === '{';
    }
    return { kind, text, from };
  });
}

/** `Column 5` or `Line 2, column 5`. @param {string} query @param {number} offset */
export function placeAt(query, offset) {
  const lines = query.slice(0, offset).split('\n');
  const column = [...lines[lines.length - 1]].length + 1;
  return lines.length > 1 ? `Line ${lines.length}, column ${column}` : `Column ${column}`;
}

/** The offset of the node's `2:5`, whose column counts bytes. @param {string} query @param {string} position */
export function offsetOf(query, position) {
  const [line, column] = position.split(':').map(Number);
  const lines = query.split('\n');
  const bytes = new TextEncoder().encode(lines[line - 1]).subarray(0, column - 1);
  return [...lines.slice(0, line - 1), new TextDecoder().decode(bytes)].join('\n').length;
}

/** The closing brackets that the tokens lack, innermost first. @param {Token[]} tokens */
export function missingClosers(tokens) {
  // After a lone quotation mark, brackets may be part of a string.
  if (tokens.some(({ text }) => /^["'`]$/.test(text))) return '';
  /** @type {string[]} */
  const expected = [];
  for (const { text } of tokens) {
    if (Object.hasOwn(CLOSERS, text)) expected.unshift(CLOSERS[text]);
    else if (expected.includes(text)) expected.splice(expected.indexOf(text), 1);
  }
  return expected.join('');
}

/**
 * The node's syntax error with its place in characters; undefined for other errors.
 * @param {string} query @param {string} error @returns {Problem | undefined}
 */
export function syntaxProblem(query, error) {
  const [, position, reason] = /(\d+:\d+): parse error: (.*)/s.exec(error) ?? [];
  if (!position) return undefined;
  const offset = offsetOf(query, position);
  const closers = missingClosers(tokenize(query));
  return { message: `${placeAt(query, offset)}: ${reason}${closers && `; ${closers} is missing`}`, offset };
}
