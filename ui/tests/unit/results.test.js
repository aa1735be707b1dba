/** The meaning of queries, and results as arrays. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { alertFilter, histogramQuery, splitBy, titleOf, unitOf } from '../../core/meaning.js';
import { syntaxProblem } from '../../core/promql.js';
import { guessRemedies } from '../../explore/remedies.js';
import { extent, spans, stack, toHeatmap, toSeries, valueAxis } from '../../graph/matrix.js';

/** @typedef {import('../../core/meaning.js').Expression} Expression */
/** @typedef {import('../../graph/matrix.js').ApiSeries} ApiSeries */

const GRID = { start: 100, step: 10, steps: 4 };

/** @type {(name: string) => Expression} */
const metric = (name) => ({ type: 'vectorSelector', name, matchers: [] });
/** @type {(val: string) => Expression} */
const number = (val) => ({ type: 'numberLiteral', val });
/** @type {(name: string, ...args: Expression[]) => Expression} */
const apply = (name, ...args) => ({ type: 'call', func: { name }, args });
/** @type {(lhs: Expression, op: string, rhs: Expression) => Expression} */
const binary = (lhs, op, rhs) => ({ type: 'binaryExpr', lhs, op, rhs });
/** @type {(name: string) => Expression} */
const rate = (name) => apply('rate', metric(name));

test('a unit is given only where it follows from the query', () => {
  /** @type {[Expression, string][]} */
  const cases = [
    [metric('heap'), 'bytes'],
    [{ type: 'aggregation', op: 'sum', expr: rate('sent_bytes_total') }, 'bytes/s'],
    [{ type: 'aggregation', op: 'count', expr: metric('heap') }, ''],
    [apply('histogram_quantile', number('0.9'), rate('wait_seconds_bucket')), 'seconds'],
    [rate('wait_seconds_bucket'), '/s'],
    [binary(rate('wait_seconds_sum'), '/', rate('wait_seconds_count')), 'seconds'],
    [binary(metric('used_bytes'), '/', metric('size_bytes')), 'ratio'],
    [binary(rate('rows_total'), '/', rate('queries_total')), ''],
    [binary(metric('used_bytes'), '/', number('1024')), ''],
    [binary(metric('used_bytes'), '>', number('1024')), 'bytes'],
    [binary(apply('time'), '-', metric('process_start_time_seconds')), 'seconds'],
  ];
  assert.deepEqual(cases.map(([tree]) => unitOf(tree, new Map([['heap', 'bytes']]))), cases.map(([, unit]) => unit));
});

test('a quantile has a title, and its histograms can be drawn', () => {
  const tree = apply('histogram_quantile', number('0.91'), rate('wait'));
  assert.equal(titleOf(tree), '91st percentile of wait');
  assert.equal(histogramQuery('histogram_quantile(0.91, rate(wait{a=")"}[5m])) # (x)', tree), 'rate(wait{a=")"}[5m])');
});

test('a title names the operations', () => {
  const trees = [
    { type: 'aggregation', op: 'count', expr: metric('a') },
    { type: 'aggregation', op: 'topk', param: number('5'), expr: binary(rate('a'), '/', metric('b')) },
    binary(apply('time'), '-', apply('max_over_time', metric('a'))),
  ];
  assert.deepEqual(trees.map(titleOf), ['count of a', 'topk 5 of (a per second / b)', 'time() - max_over_time of a']);
});

test('a missing bracket is tried where the error is, and at the end', () => {
  assert.deepEqual(guessRemedies('rate(a{b="("[5m])', 12).map(({ message, fixed }) => [message, fixed]), [
    ['Column 13: } is missing before [', 'rate(a{b="("}[5m])'],
    ['Column 18: } is missing at the end', 'rate(a{b="("[5m])}'],
  ]);
  for (const query of ['sum(a)', 'a)', 'a{b="c(', 'constructor']) assert.deepEqual(guessRemedies(query, 2), [], query);
});

test('a remedy leaves the quotes and spaces within a value alone', () => {
  const fixed = (/** @type {string} */ query) => guessRemedies(query, 0).map((remedy) => remedy.fixed);
  assert.deepEqual(fixed('a{b="it’s", c="d”}'), ['a{b="it’s", c="d"}']);
  assert.deepEqual(fixed('\u00a0a{b="\u00a0"}'), [' a{b="\u00a0"}']);
});

test('a syntax error has its column in characters, and guesses no place for a bracket', () => {
  assert.deepEqual(syntaxProblem('# é\na{b="日😀"} c', 'invalid parameter "query": 2:16: parse error: unexpected c'),
    { message: 'Line 2, column 11: unexpected c', offset: 15 });
  assert.equal(syntaxProblem('sum(rate(x[5m]) by (mode)', '1:17: parse error: unexpected <by>')?.message,
    'Column 17: unexpected <by>; ) is missing');
  assert.equal(syntaxProblem('sum(', 'the query timed out'), undefined);
});

test('an alert fits the metrics that its rule reads, if no label contradicts', () => {
  const alert = { __name__: 'ALERTS', instance: 'x', zone: 'a' };
  const rules = ['rate(wait_bucket{job="load"}[5m]) > 1 and {"a.b"}'];
  assert.ok(alertFilter('wait_count', rules)(alert, { __name__: 'wait_count', instance: 'x' }));
  assert.ok(alertFilter('sum({"a.b"})', rules)(alert, {}));
  assert.ok(!alertFilter('wait_count', rules)(alert, { instance: 'x', zone: 'b' }));
  assert.ok(!alertFilter('load{zone="a"}', rules)(alert, { instance: 'x', zone: 'a' }));
});

test('an alert without a rule fits by a label that the query names, but not by its target', () => {
  const alert = { instance: 'x', zone: 'a' };
  assert.ok(alertFilter('sum by (zone) (load)', [])(alert, { zone: 'a' }));
  assert.ok(!alertFilter('sum by (zone) (load)', [])(alert, { zone: 'b' }));
  assert.ok(!alertFilter('load{instance="x"}', [])(alert, alert));
});

test('a gap differs from NaN, and neither counts in a summary', () => {
  const [series] = toSeries([{ metric: {}, values: [[100, '1'], [120, 'NaN'], [130, '3']] }], GRID);
  assert.deepEqual([...series.present], [1, 0, 1, 1]);
  assert.deepEqual([series.last, series.mean, series.max], [3, 2, 3]);
  assert.deepEqual(spans(series, GRID), [{ from: 100, to: 110 }, { from: 120, to: 140 }]);
  assert.deepEqual(extent([series.values, [Infinity, -2]]), [-2, 3]);
});

test('stacking skips gaps and puts negative values below zero', () => {
  const edges = stack([[1, NaN, 1], [2, 2, -2], [3, 3, 3]].map((values) => Float64Array.from(values)));
  assert.deepEqual(edges.map((edge) => [...edge]), [[1, NaN, 1], [3, 2, -2], [6, 5, 4]]);
});

test('a heatmap adds up histograms with different bounds', () => {
  const grid = { ...GRID, steps: 1 };
  /** @type {(job: string, le: string, count: string) => ApiSeries} */
  const bucket = (job, le, count) => ({ metric: { job, le }, values: [[100, count]] });
  /** @type {ApiSeries[]} */
  const result = [
    bucket('a', '+Inf', '10'), bucket('a', '1', '3'), bucket('a', '2', '9'),
    bucket('b', '2', '4'), bucket('b', '+Inf', '4'), bucket('b', '<script>', '99'),
    { metric: {}, histograms: [[100, { count: '20', sum: '30', buckets: [[0, '1', '2', '20']] }]] },
  ];
  assert.deepEqual(toHeatmap(result, toSeries(result, grid), grid),
    { bounds: [0, 1, 2, Infinity], counts: Float64Array.of(5, 28, 1), max: 28 });
  assert.equal(toHeatmap([], [], grid), undefined);
});

test('a split keeps a label through every aggregation that merges series', () => {
  for (const [query, expected = query] of [
    ['sum(rate(a[5m])) / SUM (b)', 'sum by (pod) (rate(a[5m])) / SUM by (pod) (b)'],
    ['max(sum by (job,) (a{x=")"})) by (le)', 'max(sum by (job, pod) (a{x=")"})) by (le, pod)'],
    ['avg without (cpu, "pod") (a) # sum(b)', 'avg without (cpu) (a) # sum(b)'],
    ['topk(3, sum by () (a))', 'topk(3, sum by (pod) (a))'],
    ['sum by (pod, job) (a)'], ['sum without (job) (a)'], ['a{sum="1"} + sum'], ['sum(a) / on () sum(b)'],
  ]) assert.equal(splitBy(query, 'pod'), expected);
  assert.equal(splitBy('sum(a)', 'k8s.pod'), 'sum by ("k8s.pod") (a)');
});

test('a split leaves the aggregations in a scalar as they are', () => {
  for (const [query, expected = query] of [
    ['sum(a) / scalar(sum(a))', 'sum by (pod) (a) / scalar(sum(a))'],
    ['topk(scalar (count(b) / on () max(b)), sum(a))', 'topk(scalar (count(b) / on () max(b)), sum by (pod) (a))'],
    ['scalar(scalar(sum(b)) + sum(c)) * sum(d)', 'scalar(scalar(sum(b)) + sum(c)) * sum by (pod) (d)'],
    ['max(scalar + sum(a))', 'max by (pod) (scalar + sum by (pod) (a))'],
    ['a / scalar(sum(a))'],
  ]) assert.equal(splitBy(query, 'pod'), expected);
});

test('a split drops the threshold, which was chosen for the whole', () => {
  for (const [query, expected = query] of [
    ['sum by (job) (a{job="app"}) > 31e9', 'sum by (job, pod) (a{job="app"})'],
    ['(1 < sum(a) < 5) and on () b', 'sum by (pod) (a)'],
    ['count(up == 0) > 3', 'count by (pod) (up == 0)'],
    ['sum(a) > sum(b)', 'sum by (pod) (a) > sum by (pod) (b)'],
    ['(sum(a) > 5) or sum(b) < 1 and c or sum(d)', 'sum by (pod) (a) or sum by (pod) (b) or sum by (pod) (d)'],
    ['sum(a) > 5 OR sum(a) < 1', 'sum by (pod) (a)'], ['a > 5 or b > 1'], ['sum(a) > 5 or on () sum(b) > 1'],
    ['a > 5'], ['sum by (pod) (a) > 5'],
  ]) assert.equal(splitBy(query, 'pod'), expected);
});

test('a mean does not overflow', () => {
  const values = [-1.5e308, -1.5e308, 1.5e308, 1.5e308].map((value, step) => [100 + 10 * step, String(value)]);
  assert.equal(toSeries([/** @type {ApiSeries} */ ({ metric: {}, values })], GRID)[0].mean, 0);
});

test('an axis encloses any finite values, and its labels differ', () => {
  for (const [low, high, log] of [[-1.7e308, 1.7e308], [1.7e308, 1.7e308], [1e12, 1e12 + 9], [1, 1.7e308, 1]]) {
    const { ticks, texts, position } = valueAxis([[low, high]], 5, { zero: false, log: Boolean(log) });
    assert.ok(position(low) >= 0 && position(high) <= 1 && position(high) > 0.4, `${low} to ${high}`);
    assert.equal(new Set(texts).size, ticks.length);
    assert.doesNotMatch(texts.join(), /Inf|NaN/);
  }
  assert.equal(valueAxis([[1e12, 1e12 + 10]], 4, { zero: false }).texts[1], '1000000000002.5');
});

test('the ticks of bytes are round in each unit that they pass', () => {
  const texts = (/** @type {number[]} */ values, log = false) =>
    valueAxis([values], 4, { unit: 'bytes', log }).texts.join('|').replaceAll('\u202f', ' ');
  assert.equal(texts([3e9]), '0|1 GiB|2 GiB|3 GiB');
  assert.equal(texts([1.5e9]), '0|512 MiB|1 GiB|1.5 GiB');
  assert.equal(texts([3e8]), '0|100 MiB|200 MiB|300 MiB');
  assert.equal(texts([2000, 2e5], true), '1 KiB|4 KiB|16 KiB|64 KiB|256 KiB');
});
