/**
 * Measures how much a series changed at a moment.
 *
 * *Invariants:* pure; noise, rare events, and growth that merely goes on score low.
 * *Not here:* the queries (ranking.js).
 */

/**
 * @typedef {[time: number, value: number]} Point
 * @typedef {{score: number, before?: number, after?: number}} Change a side without samples has no mean
 */

/** From this score on, a change is worth a remark. */
export const CLEAR_CHANGE = 3;
/** Of a series that begins or ends. When a target fails, `up` thus comes before all the series that end with it. */
const PRESENCE_SCORE = 10;
/** The noise that any series is taken to have, so that a tiny step of a constant does not come first. */
const LEAST_NOISE = 0.02;
/** The weight of the noise after the moment, which puts a lasting change before a single spike. */
const LATER_NOISE = 0.1;

/** The means, the standard deviation and the least-squares slope. @param {Point[]} all */
function summarise(all) {
  const points = all.filter(([, value]) => Number.isFinite(value));
  const mean = (/** @type {(point: Point) => number} */ term) =>
    points.reduce((sum, point) => sum + term(point), 0) / points.length;
  const [time, value] = [mean(([t]) => t), mean(([, v]) => v)];
  const slope = mean(([t, v]) => (t - time) * (v - value)) / mean(([t]) => (t - time) ** 2) || 0;
  const noise = Math.sqrt(mean(([, v]) => (v - value) ** 2));
  return { time, value, slope, noise, knownShare: points.length / all.length };
}

/**
 * Compares the time from `at` on with the first two thirds of the time before it. The last third is left out, since
 * an alert starts later than its cause.
 * @param {Point[]} points @param {{from: number, at: number, to: number}} times
 * @param {number} grain what a single event adds to the values, which counts as noise
 * @returns {Change}
 */
export function changeOf(points, { from, at, to }, grain = 0) {
  const calmUntil = from + ((at - from) * 2) / 3;
  const [early, late] = [points.filter(([time]) => time < calmUntil), points.filter(([time]) => time >= at)];
  const [before, after] = [summarise(early), summarise(late)];
  const presence = (/** @type {number} */ value) => Math.min(PRESENCE_SCORE, Math.abs(value) / grain) || 0;
  if (early.length === 0) return { score: from < at ? presence(after.value) : 0, after: after.value };
  const [last] = points[points.length - 1];
  // A rate outlives its samples by its window, so a series that ends still has some late points.
  if (last < (at + to) / 2) {
    return { score: last >= calmUntil ? presence(before.value) : 0, before: before.value };
  }
  const shift = after.value - before.value;
  const surprise = Math.min(Math.abs(shift), Math.abs(shift - before.slope * (after.time - before.time)));
  const size = Math.max(Math.abs(before.value), Math.abs(after.value));
  const noise = before.noise + LATER_NOISE * after.noise + LEAST_NOISE * size + grain;
  // A histogram has no number between rare observations, and one of them tells nothing of their variation.
  const score = (surprise / noise) * before.knownShare ** 2 || 0;
  return { score, before: before.value, after: after.value };
}
