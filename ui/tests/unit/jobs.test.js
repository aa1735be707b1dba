/** The queries of a grid, the system of an alert, and the score of a change. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { splitAtLinks, systemOf } from '../../alerting/model.js';
import { selector } from '../../core/promql.js';
import { changeOf, CLEAR_CHANGE } from '../../jobs/change.js';
import { whenDifferent } from '../../jobs/outliers.js';
import { asMoment, plansOf, withBucketTypes } from '../../jobs/plans.js';

test('each metric gets the query and the unit of its type, or of its name', () => {
  const cases = [
    ['a_bytes_total', undefined, 'bytes/s', 'sum(rate(a_bytes_total[5m]))'],
    ['b_count', 'gauge', '', 'avg(b_count)'],
    ['c_bytes_bucket', undefined, 'bytes', 'histogram_quantile(0.99, sum by (le) (rate(c_bytes_bucket[5m])))'],
    ['d_seconds', 'histogram', 'seconds', 'histogram_quantile(0.99, sum(rate(d_seconds[5m])))'],
    ['e_bytes', undefined, 'bytes', 'max by (quantile) (e_bytes)'],
    ['e_bytes_count', undefined, '/s', 'sum(rate(e_bytes_count[5m]))'],
    ['e_bytes_sum', undefined, 'bytes', 'sum(rate(e_bytes_sum[5m])) / sum(rate(e_bytes_count[5m]))'],
    ['f_start_time_seconds', 'gauge', '', 'avg(f_start_time_seconds)'],
    ['node_netstat_Tcp_CurrEstab', 'unknown', '', 'avg(node_netstat_Tcp_CurrEstab)'],
    ['node_vmstat_oom_kill', 'unknown', '/s', 'sum(rate(node_vmstat_oom_kill[5m]))'],
    ['thread_count', undefined, '', 'avg(thread_count)'],
    ['wait_seconds_count', undefined, '/s', 'sum(rate(wait_seconds_count[5m]))'],
    ['g_info', 'gauge', '', 'count(g_info)'],
  ];
  const metrics = [...cases, ['a_bytes_created'], ['ALERTS']].map(([name = '', type]) => ({ name, type }));
  assert.deepEqual(plansOf(metrics, [], '5m', 1).map(({ unit, query }) => [unit, query([])]),
    cases.map((row) => row.slice(2)));
});

test('only a plausible date is an age', () => {
  const time = 1.8e9;
  /** @type {[name: string, value: number, caption?: string][]} */
  const cases = [
    ['process_start_time_seconds', time - 600, 'Age'],
    ['node_textfile_mtime_seconds', time - 600, 'Age'],
    ['cert_not_after', time + 9e8, 'Time left'],
    ['application_started_time_seconds', 4.2],
    ['backup_last_success_timestamp_seconds', 0],
    ['process_runtime_go_mem_heap_alloc', time - 600],
    ['uptime', time - 600],
    ['gc_time_ms', time - 600],
    ['busy_time', 1.5e9],
    ['busy_time', 2.5e9],
  ];
  for (const [name, value, caption] of cases) {
    assert.equal(asMoment(plansOf([{ name }], [], '5m', 1)[0], value, time)?.each?.caption, caption, name);
  }
});

test('the names decide the type if the metadata is missing or disagrees', () => {
  const metrics = ['h', 'h_bucket', 'h_count', 'h_sum'].map((name) => ({ name }));
  const plans = plansOf([{ name: 'g', type: 'counter', types_differ: true }, ...metrics], [], '5m', 1);
  assert.deepEqual(plans.slice(0, 2).map(({ caption }) => caption), ['Mean', '99th percentile']);
});

test('a lone _bucket is a histogram only if it has bounds', async () => {
  const lone = [{ name: 'a_bucket' }, { name: 'b_bucket', type: 'gauge', types_differ: true }, { name: 'c_bucket' }];
  const plans = plansOf(await withBucketTypes(lone, async () => ['c_bucket']), [], '5m', 1);
  assert.deepEqual(plans.map(({ query }) => query([])),
    ['avg(a_bucket)', 'avg(b_bucket)', 'histogram_quantile(0.99, sum by (le) (rate(c_bucket[5m])))']);
  const clear = [{ name: 'a_bucket', type: 'counter' }, { name: 'h_bucket' }, { name: 'h_sum' }];
  assert.deepEqual(await withBucketTypes(clear, () => assert.fail('nothing is in doubt')), clear);
});

test('a matcher of names stays out of the queries', () => {
  const [{ query }] = plansOf([{ name: 'ab' }], [{ name: '__name__', op: '=~', value: 'a.*' }], '5m', 1);
  assert.equal(query([]), 'avg(ab)');
});

test('names that need quotes get them', () => {
  const [{ query }] = plansOf([{ name: 'a.b' }], [{ name: 'job', op: '=', value: '"' }], '5m', 1);
  assert.equal(query(['c.d']), 'avg by ("c.d") ({"a.b", job="\\""})');
});

test('only web addresses become links, without the punctuation behind them', () => {
  const text = 'See http://a/b?c=1. Or [this](https://w/Go_(game)), <https://s/x|Slack>, javascript:a(), xhttp://n';
  assert.deepEqual(splitAtLinks(text).filter((_, index) => index % 2),
    ['http://a/b?c=1', 'https://w/Go_(game)', 'https://s/x']);
  assert.equal(splitAtLinks(text).join(''), text);
});

test('an alert is about its pod, or else its target', () => {
  const system = (/** @type {Record<string, string>} */ labels) => selector('', systemOf(labels));
  assert.equal(system({ job: 'kube-state-metrics', namespace: 'a', pod: 'b' }), '{namespace="a", pod="b"}');
  assert.equal(system({ job: 'a', instance: 'b', cluster: 'c', code: '5' }), '{cluster=~"c|", job="a", instance="b"}');
  assert.equal(system({ cluster: 'c', severity: 'page' }), '{}');
});

/** @param {(minute: number) => number} value the alert starts at minute 0 */
function score(value, first = -45, last = 10, grain = 0) {
  const minutes = Array.from({ length: last - first + 1 }, (_, index) => first + index);
  return changeOf(minutes.map((minute) => [minute, value(minute)]), { from: -45, at: 0, to: 10 }, grain).score;
}

test('steps, beginnings and ends are changes', () => {
  const scores = {
    step: score((minute) => Math.sin(minute) + (minute < 0 ? 10 : 20)),
    earlyCause: score((minute) => (minute < -14 ? 1e-6 : 3e-6)),
    restart: score((minute) => (minute < 0 ? 1000 + minute : minute)),
    beginning: score(() => 5, -2),
    end: score(() => 5, -45, 3),
  };
  assert.deepEqual(Object.entries(scores).filter(([, value]) => !(value >= CLEAR_CHANGE)), []);
  assert.ok(score((minute) => Number(minute < 0)) > scores.end, 'up comes before the series that end with it');
});

test('a few events are no change, unless they are restarts', () => {
  /** @param {string} name @param {number} events in five minutes */
  const isClear = (name, events, first = -45) => CLEAR_CHANGE
    <= score((minute) => (minute < 0 ? 0 : events / 300), first, 10, plansOf([{ name }], [], '5m', 1)[0].grain);
  assert.deepEqual([isClear('rooms_total', 2), isClear('rooms_total', 2, 0)], [false, false]);
  assert.ok(isClear('errors_total', 10) && isClear('pod_restarts_total', 1) && isClear('cpu_seconds_total', 1));
});

test('what looks like a change but goes on as before is none', () => {
  const scores = {
    zero: score(() => 0),
    noNumber: score(() => NaN),
    growth: score((minute) => 45 + minute),
    spikes: score((minute) => (minute % 15 === 0 ? 100 : 0)),
    rareObservations: score((minute) => (minute < -41 ? 1 : minute > 5 ? 3 : NaN)),
    tinyStep: score((minute) => 1e9 + Number(minute >= 0)),
    endedLongAgo: score(() => 5, -45, -30),
  };
  assert.deepEqual(Object.entries(scores).filter(([, value]) => !(value < 1)), []);
});

test('one missed scrape does not move the start of a difference', () => {
  const series = (/** @type {number[]} */ values) =>
    /** @type {any} */ ({ values, present: values.map(() => 1) });
  const median = series([2, 2, 2, 2, 2]);
  assert.deepEqual(whenDifferent(series([2, 10, 5.5, 10, 10]), median), { step: 4, since: 1 });
  assert.deepEqual(whenDifferent(series([2, 10, 2, 10, 10]), median), { step: 4, since: 3 });
  assert.deepEqual(whenDifferent(series([2, 10, 9, 6, 5.5]), median), { step: 1 });
});
