/** The queries that are suggested for a metric. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { suggest } from '../../metrics/suggest.js';

/** @param {string} name @param {string} [type] */
const preview = (name, type, series = 1) => suggest({ name, type, series }, [], '5m', ['le'])[0].query;

test('the preview fits the type, or the name if there is none', () => {
  assert.equal(preview('a_total'), 'sum(rate(a_total[5m]))');
  assert.equal(preview('a_count', 'histogram'), 'sum(rate(a_count[5m]))');
  assert.equal(preview('a_count', 'gauge'), 'a_count');
  assert.equal(preview('a_bucket'), 'sum by (le) (rate(a_bucket[5m]))');
  assert.equal(suggest({ name: 'a', type: 'histogram', series: 1 }, [], '5m', ['le'])[0].view, 'heatmap');
  assert.equal(preview('a.b', 'summary'), '{"a.b"}');
  assert.match(preview('a', 'gauge', 9), /^label_replace\(max\(a\)/);
});

test('a _bucket without bounds is a gauge', () => {
  assert.equal(suggest({ name: 'a_bucket', series: 1 }, [], '5m', ['job'])[0].query, 'a_bucket');
});
