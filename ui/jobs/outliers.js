/**
 * Finds the targets of a graph that differ from their fellows: the series of other targets with the same other labels.
 *
 * *Invariants:* pure; the node ranks, so an answer stays small however many targets a job has; a difference that most
 * targets have at some time is noise. The queries repeat their parts, and the node evaluates each part once.
 * *Not here:* what is compared (plans.js), the calls (lines.js), the text (tile.js).
 */

import { labelName, quote } from '../core/promql.js';

/**
 * @typedef {import('../core/promql.js').Labels} Labels
 * @typedef {import('../graph/matrix.js').Series} Series
 * @typedef {object} Compared
 * @property {string} query its series have the label `instance`
 * @property {number} targets
 * @property {string[]} targetLabels they tell targets apart, so fellows need not share them
 * @property {number} [margin] a smaller difference means nothing
 * @property {boolean} [isSparse] a target that lacks a series has the value 0
 * @property {string} [except] a query for the targets whose values are incomplete at a time
 */

/** Of two targets, neither is the odd one. */
export const MIN_TARGETS = 3;
/** An outlier is this many times further from the median than the usual target, */
const NOISE_FACTOR = 3;
/** and further by this share of the median, since fellows may agree exactly. */
const LEAST_SHARE = 0.4;
/** A spike is noise if a larger share of the targets has had one. */
const RARE_SHARE = 0.1;
/** The distance of NaN from a number. `Inf` would make the median of the distances NaN. */
const FAR = 1e100;

/** Pairs each series with the value for its fellows. @param {Compared} compared */
function withFellows({ targetLabels }) {
  return `ignoring (${targetLabels.map(labelName).join(', ')}) group_left ()`;
}

/** @param {Compared} compared */
function overFellows({ targetLabels }) {
  return `without (${targetLabels.map(labelName).join(', ')})`;
}

/** 1 for a sparse series that most targets have, and else 0. @param {Compared} compared */
function isCommon(compared) {
  const count = `count ${overFellows(compared)} (${compared.query})`;
  return `(${count} > bool on (job) group_left () max by (job) (${count}) / 2)`;
}

/** The median of each set of fellows. @param {Compared} compared */
function medianOf(compared) {
  const median = `quantile ${overFellows(compared)} (0.5, ${compared.query})`;
  return compared.isSparse ? `(${median} * ${isCommon(compared)})` : median;
}

/** @param {string} vector @param {Compared} compared */
function whileComplete(vector, { except }) {
  return except ? `((${vector}) unless on (instance) (${except}))` : `(${vector})`;
}

/**
 * An instant query for the targets that differ most, each with the series in which it does. A value is the distance
 * from the median, as a multiple of what is tolerated.
 * @param {Compared} compared @param {string} steps the brackets of a subquery @param {number} count
 */
export function rankingQuery(compared, steps, count) {
  const { query, targets, isSparse, margin = 0 } = compared;
  const median = medianOf(compared);
  const distance =
    whileComplete(`abs((${query}) - ${withFellows(compared)} ${median}) < ${FAR} or (${query}) ^ 0 * ${FAR}`, compared);
  const peak = `max_over_time(${distance}${steps})`;
  const lasting = `quantile_over_time(0.75, ${distance}${steps})`;
  const least = `${LEAST_SHARE} * avg_over_time(abs(${median})${steps}) + ${margin}`;
  const factor = isSparse ? `${NOISE_FACTOR} * max_over_time(${isCommon(compared)}${steps})` : NOISE_FACTOR;
  /** @type {(own: string, others: string, quantile: number) => string} */
  const score = (own, others, quantile) => `${own} / ${withFellows(compared)} `
    + `(${factor} * quantile ${overFellows(compared)} (${quantile}, ${others}) + ${least}) > 1`;
  const scores = [
    // It differs now.
    score(distance, peak, 0.5),
    // It has differed for a quarter of the time. A rollout gives every target a peak, which blinds the other scores.
    score(lasting, lasting, 0.5),
    // It had a spike, and few others did. In a small job, the quantile must leave out the target itself.
    score(peak, peak, Math.min(1 - RARE_SHARE, (targets - 2) / (targets - 1))),
  ].join(' or ');
  return `topk(${count}, topk by (instance) (1, ${scores}))`;
}

/** A series with these labels and the value 1. @param {Labels} labels */
function literal(labels) {
  return Object.entries(labels).reduce((vector, [name, value]) =>
    `label_replace(${vector}, ${quote(name)}, ${quote(value.split('$').join('$$'))}, "", "")`, 'vector(1)');
}

/**
 * A range query for the values of some ranked series, and for the medians of their fellows. The label `_line` has
 * `value` or `median`, and the index of the series.
 * @param {Compared} compared @param {Labels[]} ranked
 */
export function evidenceQuery(compared, ranked) {
  const chosen = ranked.map((labels, index) => literal({ ...labels, _line: String(index) })).join(' or ');
  const fellows = withFellows({ ...compared, targetLabels: [...compared.targetLabels, '_line'] });
  const parts = {
    value: `(${chosen}) * ignoring (_line) group_left () (${compared.query})`,
    median: whileComplete(`(${chosen}) * ${fellows} ${medianOf(compared)}`, compared),
  };
  return Object.entries(parts)
    .map(([name, part]) => `label_replace(${part}, "_line", "${name} $1", "_line", "(.*)")`).join(' or ');
}

/**
 * The lines of a query that lie furthest from its median at some time. A plain `topk` would choose others at each step.
 * @param {string} query @param {string} steps the brackets of a subquery, with `@` @param {number} count
 */
export function furthestQuery(query, steps, count) {
  const distance = `abs((${query}) - on (quantile) group_left () quantile by (quantile) (0.5, ${query}))`;
  return `(${query}) and topk(${count}, max_over_time(${distance}${steps}))`;
}

/**
 * The step at which a series differs most from the median. If it still differs half as much, that is the last step,
 * and `since` is the step from which it has differed by a third, so that one missed scrape does not move it.
 * @param {Series} series @param {Series} median @returns {{step: number, since?: number}}
 */
export function whenDifferent(series, median) {
  const distances = Array.from(series.values, (value, step) => {
    if (!series.present[step] || Number.isNaN(median.values[step])) return 0;
    return Number.isNaN(value) ? FAR : Math.abs(value - median.values[step]);
  });
  const peak = Math.max(...distances);
  const last = distances.length - 1;
  if (distances[last] < peak / 2) return { step: distances.lastIndexOf(peak) };
  return { step: last, since: distances.findLastIndex((distance) => distance < peak / 3) + 1 };
}
