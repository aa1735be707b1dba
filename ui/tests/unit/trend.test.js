/** Daily means and overlapping blocks. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { dailyMean, joinOverlaps, parseDay, rollupHour } from '../../storage/trend.js';

const NOW = parseDay('2026-12-26') + 3600;

/** Consecutive days, of which the last is today. @param {number[]} sizes */
function days(sizes) {
  return sizes.map((bytes, index) => ({ day: `2026-12-${27 - sizes.length + index}`, bytes, samples: 0 }));
}

test('the mean leaves out the first day and today, and counts a day without data', () => {
  assert.equal(dailyMean(days([5, 1]), NOW), undefined);
  assert.deepEqual(dailyMean(days([5, 100, 200, 1]), NOW), { bytes: 150, days: 2 });
  assert.deepEqual(dailyMean(days([5, 100, 0, 1]).filter(({ bytes }) => bytes > 0), NOW), { bytes: 50, days: 2 });
});

test('the mean covers at most a week', () => {
  const weeks = [...Array(7).fill(100), ...Array(7).fill(150), 1];
  assert.deepEqual(dailyMean(days([5, ...weeks]), NOW), { bytes: 150, days: 7 });
  assert.deepEqual(dailyMean(days(weeks), NOW), { bytes: 150, days: 7 });
});

test('blocks that overlap are joined, and blocks that touch are not', () => {
  const spans = [[10, 20], [0, 10], [2, 8]].map(([from, to]) => ({ from, to, bytes: 1, quarantined: from === 2 }));
  assert.deepEqual(joinOverlaps(spans), [
    { from: 0, to: 10, bytes: 2, quarantined: true, count: 2 },
    { from: 10, to: 20, bytes: 1, quarantined: false, count: 1 },
  ]);
});

test('a full hour belongs to the hour that it ends, except at midnight', () => {
  assert.deepEqual([3601, 7200, 86_400].map(rollupHour),
    [{ from: 3600, to: 7200 }, { from: 3600, to: 7200 }, { from: 86_400, to: 86_400 }]);
});
