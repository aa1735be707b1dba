/** The pure parts of Alerts and Rules. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { findDefinition, formatPairs, replaceRule } from '../../alerting/definition.js';
import {
  historyQuery, isOverdue, mergeChanges, mergePeriods, rangeAround, runbookOf, sinceOf, splitAtLinks, valueQueryOf,
  webLink,
} from '../../alerting/model.js';
import { findThreshold } from '../../core/meaning.js';
import { dayRuns, secondsOf } from '../../core/time.js';

/** @param {Partial<import('../../alerting/model.js').Rule>} fields */
const rule = (fields) =>
  /** @type {import('../../alerting/model.js').Rule} */ ({ type: 'alerting', labels: {}, ...fields });

test('a comparison with a constant is a threshold', () => {
  /** @type {[query: string, operand: string, operator: string, value: number][]} */
  const cases = [
    ['up == 0', 'up', '==', 0],
    ['x{a!="b>", c=~"or"}>=1e-3', 'x{a!="b>", c=~"or"}', '>=', 0.001],
    ['((a / b) < -2) # or > 7', 'a / b', '<', -2],
    ['(a) / (b) > (14.4 * 10 / 2)', '(a) / (b)', '>', 72],
    ['sum by (service) (x) > 6 * 1024^3', 'sum by (service) (x)', '>', 6 * 2 ** 30],
    ['x > (1 - 0.5) * 2^3^2 - 10 - 7 % 4', 'x', '>', 243],
    ['x > -2^2 * 2^-1 + 1_000', 'x', '>', 998],
    ['5 < x', 'x', '>', 5],
    ['time() - x > 1h', 'time() - x', '>', 3600],
    ['sum(x > 1) != 3 and on () y < 2', 'sum(x > 1)', '!=', 3],
  ];
  for (const [query, operand, operator, value] of cases) {
    assert.deepEqual(findThreshold(query), { operand, operator, value }, query);
  }
});

test('a query that can fire without passing a constant has no threshold', () => {
  const queries = ['absent(up)', 'a > b', 'a > 1 or b > 2', 'a > bool 1', 'a > 2 * b', 'sum(a > 1)', 'a and b > 1', ''];
  queries.push('a > b^0', 'a > 1 + b', 'a > 1 +');
  for (const query of queries) {
    assert.equal(findThreshold(query), undefined, query);
  }
});

test('names and values are quoted in the queries of graphs', () => {
  const labels = { alertname: 'A', 'k.8': '"x' };
  assert.equal(valueQueryOf(rule({ query: 'x > 1', labels: { 'a b': 'c' } }), [{ labels }]),
    '(x) and ignoring (alertname, "a b") (absent({__name__="", alertname="A", "k.8"="\\"x"}))');
  assert.match(historyQuery(['a.b', 'c|"'], [], 60), /ALERTS\{alertname=~"a\\\\\.b\|c\\\\\|\\""\}\[60s\]/);
});

test('only http and https URLs are links', () => {
  assert.equal(webLink('HTTPS://wiki.example/a'), 'https://wiki.example/a');
  const texts = ['javascript:alert(1)', ' javascript://https://a', 'data:text/html,x', '//a', './a', 'http://[', ''];
  for (const text of texts) {
    assert.equal(webLink(text), undefined, text);
  }
});

test('a link in an annotation is whole, and a runbook may have a space', () => {
  const links = [
    'https://a/?q={a="b"}', 'https://a/?q=sum(rate(x{a="b", c=~"d|e"}[5m]))', 'https://a/?q=x[5m]',
    'https://a/?left={"queries":[{"expr":"up"}]}', 'https://a/?next=https://b/c',
  ];
  for (const link of links) {
    for (const [before, after] of [['See ', '.'], ['(', ') or'], ['"', '"'], ['<', '|text>'], ['[a](', ')']]) {
      assert.deepEqual(splitAtLinks(before + link + after), [before, link, after]);
    }
  }
  assert.deepEqual(splitAtLinks('http://a/(b c http://d'), ['', 'http://a/', '(b c ', 'http://d', '']);
  assert.equal(webLink(runbookOf({ runbook_url: 'https://wiki/Disk full' })), 'https://wiki/Disk%20full');
});

test('changes that the log has dropped are added from the alerts, and none counts twice', () => {
  const [activeAt, firedAt] = ['2026-01-01T00:00:00.000Z', '2026-01-01T00:05:00.000Z'];
  const alerts =
    /** @type {any[]} */ (['a', 'b'].map((fingerprint) => ({ fingerprint, labels: {}, activeAt, firedAt })));
  const changes = mergeChanges([{ time: firedAt, state: 'firing', fingerprint: 'a', labels: {} }], alerts);
  assert.deepEqual(changes.map(({ state, alerts: changed }) => [state, changed.size]), [['pending', 2], ['firing', 2]]);
});

test('the time of a firing alert does not include the time for which it was pending', () => {
  const pending = /** @type {any} */ ({ activeAt: '1970-01-01T00:01:00.000Z', firedAt: null });
  assert.deepEqual([pending, { ...pending, firedAt: '1970-01-01T00:06:00.000Z' }].map(sinceOf), [60, 360]);
});

test('the days of the calendar follow a change of the clocks', () => {
  const runs = dayRuns(4, secondsOf('2026-10-26T12:00:00Z'), 'Europe/Berlin');
  assert.deepEqual(runs.map(({ length, ends }) => [length / 3600, ends.length]), [[24, 2], [25, 1], [24, 1]]);
  assert.equal(runs[0].ends[1], secondsOf('2026-10-25T00:00:00+02:00'));
});

test('periods join only if they touch and have one state', () => {
  const period = (/** @type {number} */ from, /** @type {number} */ to, isFiring = true) => ({ from, to, isFiring });
  assert.deepEqual(mergePeriods([period(9, 10), period(4, 8), period(5, 6), period(2, 4), period(1, 2, false)]),
    [period(1, 2, false), period(2, 8), period(9, 10)]);
});

test('values are written as plainly as YAML allows', () => {
  assert.equal(formatPairs({ a: 'Disk {{ $value }} full', b: "{{ $value }} isn't", c: 'one\n  two', d: 'x\ty' }),
    `a: Disk {{ $value }} full\nb: '{{ $value }} isn''t'\nc: |-\n  one\n    two\nd: "x\\ty"`);
});

test('a change touches one rule, and fails if that has changed meanwhile', () => {
  const [warning, page] = ['warning', 'page'].map((severity) => ({ alert: 'A', expr: 'x', labels: { severity } }));
  const group = { name: 'g', query_offset: '1m', labels: { team: 'a' }, rules: [warning, page] };
  assert.equal(findDefinition(group, rule({ name: 'A', query: 'x', labels: { team: 'a', severity: 'page' } })), page);
  const changed = { ...page, expr: 'y' };
  assert.deepEqual(replaceRule(group, page, changed), { ...group, rules: [warning, changed] });
  assert.deepEqual(replaceRule(group, undefined, changed).rules, [warning, page, changed]);
  assert.deepEqual(replaceRule(group, warning, undefined).rules, [page]);
  assert.throws(() => replaceRule(group, changed, { ...page, expr: 'z' }), /changed or removed in the meantime/);
});

test('a change that the group already has is not made again', () => {
  const group = { name: 'g', rules: [{ alert: 'A', expr: 'x', for: '1m30s', labels: { a: '1', b: '2' } }] };
  const typed = { alert: 'A', expr: 'x', labels: { b: '2', a: '1' }, for: '90s', annotations: {} };
  assert.deepEqual(replaceRule(group, undefined, typed), group);
  assert.deepEqual(replaceRule(group, { alert: 'A', expr: 'old' }, typed), group);
});

test('rules that differ only in annotations or times are told apart', () => {
  const plain = { alert: 'A', expr: 'x' };
  const rules = [
    plain, { ...plain, annotations: { a: 'b' } }, { ...plain, keep_firing_for: '1m' }, { ...plain, for: '350ms' },
  ];
  const found = [{}, { annotations: { a: 'b' } }, { keepFiringFor: 60 }, { duration: 0.35 }]
    .map((fields) => findDefinition({ name: 'g', rules }, rule({ name: 'A', query: 'x', ...fields })));
  assert.deepEqual(found, rules);
});

test('the range around an alert does not end in the future', () => {
  const activeAt = '2026-12-22T11:00:00Z';
  const start = secondsOf(activeAt);
  assert.deepEqual(rangeAround([{ activeAt }], start + 10.5), { from: start - 3590, to: start + 10 });
});

test('a group that waits for its senders is not overdue', () => {
  const group = { nextEvaluation: '1970-01-01T00:00:00Z', evaluationTime: 0 };
  assert.deepEqual([isOverdue(group, 90), isOverdue({ ...group, wait: 60 }, 90)], [true, false]);
});
