/**
 * Rule groups as the configuration API stores them, and the fields of the form that edits one rule.
 *
 * *Invariants:* pure; a change of one rule leaves the other rules and the settings of its group as they are.
 * *Not here:* calls and the form itself (editor.js); reading YAML and durations, which the node does.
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
/** @typedef {Pick<Definition, 'labels' | 'annotations'>} Mappings as the node has read them from the fields */

/** Characters that YAML forbids, or may read as a line break. */
const UNPRINTABLE = /[\p{Cc}\u2028\u2029\ufeff\ufffe\uffff]/gu;

/** A text on one line of YAML, in quotes unless it surely needs none. @param {string} text */
function formatScalar(text) {
  if (text.match(UNPRINTABLE)) {
    return JSON.stringify(text).replace(UNPRINTABLE, (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, '0')}`);
  }
  const isPlain = /^[\p{L}\p{N}_]/u.test(text) && !/:\s|\s#|[\s:]$|^null$/i.test(text);
  return isPlain ? text : `'${text.replaceAll("'", "''")}'`;
}

/** A text of several lines becomes a block, if a block can hold it. @param {string} text */
function formatValue(text) {
  const isBlock = /^\S.*\n/.test(text) && /\S\n?$/.test(text) && !text.replaceAll('\n', '').match(UNPRINTABLE);
  return isBlock ? `${text.endsWith('\n') ? '|' : '|-'}\n${text.replace(/^(?=.)/gm, '  ')}` : formatScalar(text);
}

/** Labels or annotations as YAML. Only the node reads it. @param {Labels} pairs */
export function formatPairs(pairs) {
  return Object.entries(pairs).map(([name, value]) => `${formatScalar(name)}: ${formatValue(value)}`).join('\n');
}

/** @param {Definition} definition @returns {Fields} */
export function toFields({ alert, record, expr, labels = {}, annotations = {}, ...times }) {
  return {
    type: record === undefined ? 'alert' : 'record', name: alert ?? record ?? '', query: expr,
    hold: times.for ?? '', keep: times.keep_firing_for ?? '',
    labels: formatPairs(labels), annotations: formatPairs(annotations),
  };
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

/** The rule that the fields describe. @param {Fields} fields @param {Mappings} mappings @returns {Definition} */
export function fromFields({ type, name, query, hold, keep }, { labels, annotations }) {
  if (type === 'record') return { record: name.trim(), expr: query, labels };
  const times = { for: hold.trim() || undefined, keep_firing_for: keep.trim() || undefined };
  return { alert: name.trim(), expr: query, labels, ...times, annotations };
}

/**
 * Whether two rules mean the same. The node rewrites durations, and omits what is empty.
 * @param {Definition} a @param {Definition} b
 */
export function isSameRule(a, b) {
  const pairs = (/** @type {Labels} */ all = {}) => Object.keys(all).sort().map((name) => [name, all[name]]);
  const meaning = (/** @type {Definition} */ rule) => JSON.stringify([
    rule.alert, rule.record, rule.expr, parseDuration(rule.for ?? '0'), parseDuration(rule.keep_firing_for ?? '0'),
    pairs(rule.labels), pairs(rule.annotations),
  ]);
  return meaning(a) === meaning(b);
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
 * A change that the group already has is not made again, since the answer to an earlier attempt may have been lost.
 * @template {Group} G
 * @param {G} group @param {Definition | undefined} before @param {Definition | undefined} after @returns {G}
 */
export function replaceRule(group, before, after) {
  const index = before ? group.rules.findIndex((rule) => isSameRule(rule, before)) : -1;
  if (index >= 0) return { ...group, rules: group.rules.toSpliced(index, 1, ...(after ? [after] : [])) };
  if (after && group.rules.some((rule) => isSameRule(rule, after))) return group;
  if (after && !before) return { ...group, rules: [...group.rules, after] };
  throw new Error('The rule was changed or removed in the meantime. Copy your text and open it again.');
}
