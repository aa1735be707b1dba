/**
 * Rule groups as the configuration API stores them, and the fields of the form that edits one rule.
 *
 * *Invariants:* pure; a change of one rule leaves the other rules and the settings of its group as they are.
 * *Not here:* calls and the form itself (editor.js).
 */

import { labelValue } from '../core/promql.js';
import { parseDuration } from '../core/time.js';

/** @typedef {import('../core/promql.js').Labels} Labels */
/**
 * @typedef {{name: string, interval?: string, query_offset?: string, evaluation_delay?: string, eval_delay?: string,
 *   labels?: Labels, rules: Definition[]}} Group
 */

/**
 * @typedef {object} Definition a rule as a rule file has it
 * @property {string} [alert]
 * @property {string} [record]
 * @property {string} expr
 * @property {string} [for]
 * @property {string} [keep_firing_for]
 * @property {Labels} [labels]
 * @property {Labels} [annotations]
 */

/** @typedef {Record<'type' | 'name' | 'query' | 'hold' | 'keep' | 'labels' | 'annotations', string>} Fields */

/** Removes YAML's quotes if they enclose the whole text. @param {string} text @returns {string} */
function unquote(text) {
  const quoted = text.trim();
  if (/^'([^']|'')*'$/.test(quoted)) return quoted.slice(1, -1).replaceAll("''", "'");
  return /^"([^"\\\0-\x1f]|\\["\\/bfnrt]|\\u[\da-fA-F]{4})*"$/.test(quoted) ? JSON.parse(quoted) : text;
}

/** One `name: value` per line; further lines of a value are indented. @param {Labels} pairs */
export function formatPairs(pairs) {
  const plain = (/** @type {string} */ name) => (/^[^\s:"]+$/.test(name) ? name : JSON.stringify(name));
  return Object.entries(pairs).map(([name, value]) =>
    `${plain(name)}: ${unquote(value) === value ? value.replaceAll('\n', '\n  ') : JSON.stringify(value)}`).join('\n');
}

/** Reads what `formatPairs` writes, or says why it cannot. @param {string} text @returns {Labels | string} */
export function parsePairs(text) {
  /** @type {Map<string, string>} */
  const pairs = new Map();
  for (const entry of text.split(/\n(?! {2})/).filter((line) => line.trim())) {
    const [, name, value] = /^("(?:[^"\\\p{Cc}]|\\["\\bfnrt]|\\u[\da-f]{4})*"|[^\s:"]+): ?(.*)$/su.exec(entry) ?? [];
    if (name === undefined) return `“${entry}” has no name. Write one name: value per line.`;
    const key = name.startsWith('"') ? JSON.parse(name) : name;
    if (pairs.has(key)) return `“${key}” is there twice. Remove one of them.`;
    pairs.set(key, unquote(value.replaceAll('\n  ', '\n')));
  }
  return Object.fromEntries(pairs);
}

/** @param {Definition} definition @returns {Fields} */
export function toFields({ alert, record, expr, labels = {}, annotations = {}, ...times }) {
  return {
    type: record === undefined ? 'alert' : 'record', name: alert ?? record ?? '', query: expr,
    hold: times.for ?? '', keep: times.keep_firing_for ?? '',
    labels: formatPairs(labels), annotations: formatPairs(annotations),
  };
}

/** Says why a text is no duration of a rule file; empty if it is one, or is empty. @param {string} text */
export function durationError(text) {
  const isValid = !text || (/\D$|^0$/.test(text) && parseDuration(text) !== undefined);
  return isValid ? '' : `“${text}” is not a duration. Write 30s, 5m or 1h30m.`;
}

/**
 * Says why a rule cannot have this result; else empty.
 * @param {import('../core/meaning.js').Expression} node @returns {string}
 */
export function resultError({ type, expr }) {
  if (type === 'parenExpr' && expr) return resultError(expr);
  if (type === 'stringLiteral') return 'A rule needs an instant vector, not a string.';
  return /^(matrixSelector|subquery)$/.test(type)
    ? 'A rule needs an instant vector. Remove the range, or apply a function such as rate.' : '';
}

/**
 * The rule that the fields describe. It is complete only if there are no errors.
 * @param {Fields} fields @returns {{definition: Definition, errors: Partial<Fields>}}
 */
export function fromFields({ type, name, query, hold, keep, ...texts }) {
  /** @type {Partial<Fields>} */
  const errors = {
    name: name.trim() ? '' : 'The rule needs a name.', query: query.trim() ? '' : 'The rule needs a query.',
  };
  const pairs = (/** @type {'labels' | 'annotations'} */ field) => {
    const parsed = parsePairs(texts[field]);
    if (typeof parsed !== 'string') return parsed;
    errors[field] = parsed;
    return {};
  };
  const shared = { expr: query, labels: pairs('labels') };
  if (type === 'record') return { definition: { record: name.trim(), ...shared }, errors };
  Object.assign(errors, { hold: durationError(hold), keep: durationError(keep) });
  const times = { for: hold || undefined, keep_firing_for: keep || undefined };
  return { definition: { alert: name.trim(), ...shared, ...times, annotations: pairs('annotations') }, errors };
}

/** The definition of a rule within its group. @param {Group} group @param {import('./model.js').Rule} rule */
export function findDefinition(group, rule) {
  const same = (/** @type {Labels} */ a, /** @type {Labels} */ b) =>
    Object.keys({ ...a, ...b }).every((name) => labelValue(a, name) === labelValue(b, name));
  return group.rules.find((definition) =>
    definition[rule.type === 'alerting' ? 'alert' : 'record'] === rule.name && definition.expr === rule.query
    && parseDuration(definition.for ?? '0') === (rule.duration ?? 0)
    && parseDuration(definition.keep_firing_for ?? '0') === (rule.keepFiringFor ?? 0)
    && same({ ...group.labels, ...definition.labels }, rule.labels)
    && same(definition.annotations ?? {}, rule.annotations ?? {}));
}

/**
 * Replaces `before` with `after` in a group. Without `before` it adds a rule, and without `after` it removes one.
 * @param {Group} group @param {Definition | undefined} before @param {Definition | undefined} after @returns {Group}
 */
export function replaceRule(group, before, after) {
  const isBefore = (/** @type {Definition} */ rule) => JSON.stringify(rule) === JSON.stringify(before);
  const index = before ? group.rules.findIndex(isBefore) : group.rules.length;
  if (index < 0) throw new Error('The rule was changed or removed in the meantime. Copy your text and open it again.');
  return { ...group, rules: group.rules.toSpliced(index, 1, ...(after ? [after] : [])) };
}
