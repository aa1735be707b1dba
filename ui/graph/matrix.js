/**
 * Turns the result of a range query into arrays with one entry per step, and finds the axis that encloses them.
 *
 * *Invariants:* pure; a step without a sample is NaN in `values` and 0 in `present`, which tells it from a sample that
 * is NaN; the buckets of a heatmap do not overlap.
 * *Not here:* calls (data.js) and pixels (draw.js).
 */

import { formatValue, parseValue } from '../core/format.js';
import { formatLabels } from '../core/promql.js';

/** @typedef {import('../core/promql.js').Labels} Labels */
/**
 * @typedef {{start: number, step: number, steps: number, end?: number}} Grid step `i` is at `start + i * step`; with
 *   `end`, the last step is shorter and lies there
 */
/**
 * @typedef {{count: string, sum: string, buckets?: [rule: number, low: string, high: string, count: string][]}}
 *   Histogram
 */
/** @typedef {{metric: Labels, values?: [number, string][], histograms?: [number, Histogram][]}} ApiSeries */
/** @typedef {{points: number, last?: number, mean?: number, max?: number}} Summary */
/** @typedef {{labels: Labels, values: Float64Array, present: Uint8Array} & Summary} Series */
/** @typedef {{bounds: number[], counts: Float64Array, max: number}} Heatmap `counts[row * steps + step]` */
/** @typedef {{log?: boolean, zero?: boolean, unit?: import('../core/format.js').Unit}} AxisOptions */
/** @typedef {(step: number, low: number, high: number, count: number) => void} BucketVisitor */

/** @param {number} time @param {Grid} grid */
export function stepAt(time, { start, step, steps, end = Infinity }) {
  return time > (start + (steps - 2) * step + end) / 2 ? steps - 1 : Math.round((time - start) / step);
}

/** @param {number} index @param {Grid} grid */
export function timeAt(index, { start, step, end = Infinity }) {
  return Math.min(start + index * step, end);
}

/** Joins the results of consecutive spans of time. @param {ApiSeries[][]} results */
export function joinResults(results) {
  /** @type {Map<string, ApiSeries>} */
  const joined = new Map();
  for (const series of results.flat()) {
    const key = formatLabels(series.metric);
    const before = joined.get(key);
    joined.set(key, {
      metric: series.metric,
      values: before?.values?.concat(series.values ?? []) ?? series.values,
      histograms: before?.histograms?.concat(series.histograms ?? []) ?? series.histograms,
    });
  }
  return [...joined.values()];
}

/**
 * Tells whether a series lacks the newest step that is not in the future.
 * @param {Series} series @param {Grid} grid @param {number} now
 */
export function hasEnded({ present }, grid, now) {
  const newest = present.findLastIndex((_, index) => timeAt(index, grid) <= now);
  return !present.includes(1, Math.max(0, newest));
}

/** The series that have floats. Their arrays share two buffers. @param {ApiSeries[]} result @param {Grid} grid */
export function toSeries(result, grid) {
  const withFloats = result.filter((series) => series.values);
  const allValues = new Float64Array(withFloats.length * grid.steps).fill(NaN);
  const allPresent = new Uint8Array(allValues.length);
  return withFloats.map(/** @returns {Series} */ ({ metric, values: samples = [] }, index) => {
    const values = allValues.subarray(index * grid.steps, (index + 1) * grid.steps);
    const present = allPresent.subarray(index * grid.steps, (index + 1) * grid.steps);
    let [sum, shares, count, max, last] = [0, 0, 0, -Infinity, NaN];
    for (const sample of samples) {
      const step = stepAt(sample[0], grid);
      last = parseValue(sample[1]);
      values[step] = last;
      present[step] = 1;
      if (Number.isNaN(last)) continue;
      sum += last;
      shares += last / samples.length;
      count += 1;
      max = Math.max(max, last);
    }
    // The sum is more exact, but may overflow.
    const mean = Number.isFinite(sum) ? sum / count : shares * (samples.length / count);
    return { labels: metric, values, present, points: samples.length, last, ...(count > 0 && { mean, max }) };
  });
}

/** @param {ApiSeries[]} result @param {Grid} grid @param {BucketVisitor} visit */
function visitNativeBuckets(result, grid, visit) {
  for (const [time, { buckets = [] }] of result.flatMap((series) => series.histograms ?? [])) {
    for (const [, low, high, count] of buckets) {
      visit(stepAt(time, grid), parseValue(low), parseValue(high), parseValue(count));
    }
  }
}

/**
 * Subtracts the cumulative counts within each classic histogram.
 * @param {Series[]} series @param {BucketVisitor} visit
 */
function visitClassicBuckets(series, visit) {
  /** @type {Map<string, {high: number, values: Float64Array}[]>} */
  const histograms = new Map();
  for (const { labels: { le, ...others }, values } of series) {
    const [key, high] = [formatLabels(others), parseValue(le)];
    if (!Number.isNaN(high)) histograms.set(key, [...histograms.get(key) ?? [], { high, values }]);
  }
  for (const buckets of histograms.values()) {
    buckets.sort((a, b) => a.high - b.high);
    for (let step = 0; step < buckets[0].values.length; step += 1) {
      let [low, below] = [buckets[0].high > 0 ? 0 : -Infinity, 0];
      for (const { high, values } of buckets) {
        if (Number.isNaN(values[step])) continue;
        visit(step, low, high, Math.max(0, values[step] - below));
        [low, below] = [high, Math.max(below, values[step])];
      }
    }
  }
}

/**
 * The sum of all native and classic histograms; undefined if there are none. Where their bounds differ, a bucket is
 * divided evenly among the rows that it covers.
 * @param {ApiSeries[]} result @param {Series[]} series @param {Grid} grid @returns {Heatmap | undefined}
 */
export function toHeatmap(result, series, grid) {
  const visitAll = (/** @type {BucketVisitor} */ visit) => {
    visitNativeBuckets(result, grid, visit);
    visitClassicBuckets(series, visit);
  };
  /** @type {Set<number>} */
  const distinct = new Set();
  visitAll((_step, low, high) => distinct.add(low).add(high));
  if (distinct.size === 0) return undefined;
  const bounds = [...distinct].sort((a, b) => a - b);
  // A zero bucket without width still needs a row.
  if (bounds.length === 1) bounds.push(bounds[0]);
  const rows = bounds.length - 1;
  const rowOf = new Map(bounds.map((bound, row) => [bound, row]));
  const counts = new Float64Array(rows * grid.steps);
  visitAll((step, low, high, count) => {
    const first = Math.min(rowOf.get(low) ?? 0, rows - 1);
    const end = Math.max(rowOf.get(high) ?? 0, first + 1);
    if (!Number.isFinite(count)) return;
    for (let row = first; row < end; row += 1) counts[row * grid.steps + step] += count / (end - first);
  });
  return { bounds, counts, max: counts.reduce((max, count) => Math.max(max, count), 0) };
}

/**
 * The upper edge of each line when they lie on each other; negative values stack downwards.
 * @param {Float64Array[]} lines
 */
export function stack(lines) {
  const [above, below] = [0, 1].map(() => new Float64Array(lines[0]?.length ?? 0));
  return lines.map((values) => values.map((value, step) =>
    Number.isFinite(value) ? ((value < 0 ? below : above)[step] += value) : NaN));
}

/**
 * The smallest and largest finite value above `floor`.
 * @param {ArrayLike<number>[]} lines @returns {[number, number]}
 */
export function extent(lines, floor = -Infinity) {
  let [min, max] = [Infinity, -Infinity];
  for (const values of lines) {
    for (let step = 0; step < values.length; step += 1) {
      const value = values[step];
      if (!(value > floor && value < Infinity)) continue;
      if (value < min) min = value;
      if (value > max) max = value;
    }
  }
  return [min, max];
}

/** Keeps a value clear of both ends of the floating-point range. @param {number} value */
function bounded(value) {
  return Math.sign(value) * Math.min(Math.max(Math.abs(value), 1e-300), Number.MAX_VALUE);
}

/**
 * Round values that enclose the data, in steps of the unit's own base.
 * @param {ArrayLike<number>[]} lines @param {number} count @param {AxisOptions} options
 */
function valueTicks(lines, count, { log, zero = true, unit }) {
  let [min, max] = extent(lines, log ? 0 : -Infinity);
  [min, max] = min > max ? [1, 1] : [bounded(min), bounded(max)];
  if (log) {
    const radix = unit === 'bytes' ? 4 : 10;
    const low = Math.floor(Math.log10(min) / Math.log10(radix));
    const powers = Math.max(1, Math.ceil(Math.log10(max) / Math.log10(radix)) - low);
    const stride = Math.ceil(powers / count);
    return Array.from({ length: Math.ceil(powers / stride) + 1 }, (_, index) => radix ** (low + index * stride));
  }
  if (zero) [min, max] = [Math.min(0, min), Math.max(0, max)];
  if (max - min <= Math.abs(max) * 1e-12) {
    [min, max] = max === 0 ? [0, 1] : [bounded(min - Math.abs(min) / 10), bounded(max + Math.abs(max) / 10)];
  }
  const rough = max / count - min / count;
  let base = unit === 'bytes' ? 1024 ** Math.max(0, Math.floor(Math.log2(rough) / 10)) : 1;
  if (unit === 'seconds') base = [86_400, 3600, 60].find((size) => size <= rough) ?? 1;
  const decade = base * 10 ** Math.floor(Math.log10(rough / base));
  let step = bounded(decade * ([1, 2, 2.5, 5].find((factor) => factor * decade >= rough) ?? 10));
  // Only powers of two stay round in the next larger unit.
  if (unit === 'bytes' && Math.max(-min, max) > 1000 * base) step = bounded(2 ** Math.ceil(Math.log2(rough)));
  const first = Math.floor(min / step);
  return Array.from({ length: Math.ceil(max / step) - first + 1 }, (_, index) => (first + index) * step);
}

/**
 * About `count` ticks, their texts, and the position of a value from 0 at the bottom to 1 at the top.
 * @param {ArrayLike<number>[]} lines @param {number} count @param {AxisOptions} options
 */
export function valueAxis(lines, count, options) {
  const ticks = valueTicks(lines, count, options).map(bounded);
  let texts = ticks.map((tick) => formatValue(tick, options.unit));
  // Three digits do not tell close ticks apart.
  if (new Set(texts).size < texts.length) texts = ticks.map((tick) => String(bounded(Number(tick.toPrecision(15)))));
  // The difference of two halves cannot overflow.
  const scale = (/** @type {number} */ value) => (options.log ? Math.log10(Math.max(value, ticks[0])) : value / 2);
  const [bottom, top] = [scale(ticks[0]), scale(ticks[ticks.length - 1])];
  return { ticks, texts, position: (/** @type {number} */ value) => (scale(value) - bottom) / (top - bottom) };
}

/** The spans of time in which a series has samples. @param {Series} series @param {Grid} grid */
export function spans({ present }, grid) {
  const found = [];
  for (let first = present.indexOf(1); first >= 0;) {
    const gap = present.indexOf(0, first);
    const end = gap < 0 ? present.length : gap;
    found.push({ from: timeAt(first, grid), to: timeAt(end, grid) });
    first = present.indexOf(1, end);
  }
  return found;
}
