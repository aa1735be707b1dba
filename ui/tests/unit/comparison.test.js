/** The comparison of thousands of graphs, on a node that refuses, fails or is slow. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { CLEAR_CHANGE } from '../../jobs/change.js';
import { Comparison } from '../../jobs/comparison.js';
import { plansOf } from '../../jobs/plans.js';

const PLANS = plansOf(Array.from({ length: 5000 }, (_, index) => ({ name: `m${index}` })), [], '5m', 1);

/** Only `m7` changes. @param {(names: string[]) => number} statusOf */
function setUp(statusOf) {
  const comparison = new Comparison();
  /** @type {string[][]} */
  const asked = [];
  const read = (plans = PLANS) => comparison.read(plans, async (query) => {
    const names = [...query.match(/\bm\d+/g) ?? []];
    asked.push(names);
    const status = statusOf(names);
    return status !== 200 ? Object.assign(new Error(`status ${status}`), { status }) : names.map((name, index) =>
      ({ metric: { graph: String(index) }, values: [[-45, '1'], [10, name === 'm7' ? '9' : '1']] }));
  });
  const findings = () => comparison.score(0, 10).findings;
  const missing = (found = findings()) => PLANS.map(({ title }) => title).filter((title) => !found.has(title));
  return { read, asked, findings, missing };
}

test('each graph is read once, also after a search has narrowed them', async () => {
  const { read, asked, findings, missing } = setUp(() => 200);
  await read(PLANS.slice(100, 150));
  await read();
  assert.deepEqual([asked.length, missing()], [200, []]);
  assert.deepEqual([...findings()].filter(([, { score }]) => score > 0).map(([title]) => title), ['m7']);
});

test('a graph that is blocked or too large is the only one without a finding', async () => {
  const { read, missing } = setUp((names) => (names.includes('m3') ? 400 : names.includes('m90') ? 422 : 200));
  await read();
  assert.deepEqual(missing(), ['m3', 'm90']);
});

test('an outage ends the queries at once, and the comparison goes on from there', async () => {
  let answers = 0;
  const { read, asked, findings, missing } = setUp(() => (++answers === 3 ? 503 : 200));
  await assert.rejects(read(), /503/);
  assert.deepEqual([asked.length, findings().size], [3, 50]);
  await read();
  assert.deepEqual([asked.flat().length, missing()], [5025, []]);
});

test('a graph that always times out does not hold up the others', async () => {
  const { read, missing } = setUp((names) => (names.includes('m3') ? 503 : 200));
  for (let attempt = 0; attempt < 3; attempt += 1) await assert.rejects(read(), /503/);
  assert.deepEqual(missing(), ['m3']);
});

test('a date is compared as its age, so that a restart is a change', async () => {
  const comparison = new Comparison();
  const at = 1.8e9;
  await comparison.read(plansOf([{ name: 'process_start_time_seconds' }], [], '5m', 1), async (query) => {
    const values = [-45, -30, 5, 10].map(/** @returns {[number, string]} */ (offset) => {
      const start = offset < 0 ? at - 86_400 : at;
      return [at + offset, String(query.includes('time()') ? at + offset - start : start)];
    });
    return [{ metric: { graph: '0' }, values }];
  });
  const [{ score, unit }] = comparison.score(at, at + 10).findings.values();
  assert.deepEqual([score > CLEAR_CHANGE, unit], [true, 'seconds']);
});

test('the rate of a young job does not rise while its window fills', async () => {
  const comparison = new Comparison();
  /** @type {(level: (minute: number) => number, graph: number) => import('../../graph/matrix.js').ApiSeries} */
  const outline = (level, graph) => ({
    metric: { graph: String(graph) },
    values: Array.from({ length: 20 }, (_, minute) => [60 * minute, String(level(minute))]),
  });
  const filling = (/** @type {number} */ minute) => 20 * Math.min(1, (minute + 0.5) / 5);
  const plans = plansOf(['steady_total', 'rising_total', 'falling'].map((name) => ({ name })), [], '5m', 1);
  comparison.start = -1800;
  await comparison.read(plans, async () => [
    outline(filling, 0), outline((minute) => filling(minute) * (minute < 9 ? 1 : 9), 1),
    outline((minute) => Number(minute < 1), 2),
  ]);
  const changed = (/** @type {number} */ at) => [...comparison.score(at, at + 600).findings]
    .filter(([, { score }]) => score >= CLEAR_CHANGE).map(([title]) => title);
  assert.deepEqual(changed(60), ['falling']);
  assert.deepEqual(changed(540), ['rising_total']);
});
