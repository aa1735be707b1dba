/** The fields of a silence, and the verdicts on an alert. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { parseEnd, readMatchers, toFilter, verdictsOf, withOwnTeams } from '../../alertmanager/model.js';
import { contradicts } from '../../core/promql.js';

test('the preview of a silence is limited to the teams of the caller', () => {
  const teams = ['{team="a.b"}', '{team=~"c|d"}'];
  assert.deepEqual(toFilter(withOwnTeams([], teams)), [String.raw`team=~"a\\.b|c|d"`]);
  assert.deepEqual(toFilter(withOwnTeams([], ['{team="a", env="b"}'])), ['team="a"', 'env="b"']);
  for (const others of [undefined, [...teams, '{job="a"}'], [...teams, '{team!="e"}']]) {
    assert.deepEqual(withOwnTeams([], others), []);
  }
});

test('an alert counts as that of another team only if this is certain', () => {
  const foreign = ['{team="b"}', '{team=~"b|c"}', '{env="x", team!="a"}'];
  const own = ['{team="a"}', '{team=~"a|b"}', '{team=~"(?i)A"}', '{team!="b"}', '{env="x"}'];
  assert.deepEqual([...foreign, ...own].filter((text) => contradicts(['team="a"'], text)), foreign);
});

test('the matchers of a silence are read completely or not at all', () => {
  assert.deepEqual(toFilter(readMatchers('a=b\n\n"c.d"!~"\\t\\n\\"\\\\"').matchers),
    ['a="b"', '"c.d"!~"\t\\n\\"\\\\"']);
  assert.deepEqual(readMatchers('a=b\npod').matchers, []);
});

test('the end of a silence counts from its start, and needs a unit', () => {
  assert.deepEqual(['1h', 'now+1m', '1970-01-02', '2', '', '99999y'].map((text) => parseEnd(text, 100, 10, 'UTC')),
    [3700, 70, 86_400, undefined, undefined, undefined]);
});

test('an alert counts as sent only if a notification carried it', () => {
  const [before, startsAt, at] = ['10', '11', '12'].map((hour) => `2026-12-22T${hour}:00:00Z`);
  const failure = { at, ok: false, answer: '403' };
  /** @type {[Record<string, any>, RegExp][]} */
  const cases = [
    [{ log: { notified: { at, as: 'firing' } } }, /^Sent to pager \(slack\) at$/],
    [{ log: { notified: { at, as: null }, attempts: [{ at, ok: true }] } }, /^Waits/],
    [{ log: { notified: { at: before, as: 'resolved' } } }, /^Waits/],
    [{ log: { notified: { at: before, as: 'firing' } } }, /^It fired again/],
    [{ log: { attempts: [failure] } }, /^Sending .* failed: 403$/],
    [{ log: { notified: { at, as: 'firing' }, attempts: [failure] } }, /^Sent .* failed: 403$/],
    [{ state: 'resolved', log: { notified: { at, as: 'resolved' } } }, /^Its end was sent/],
    [{ state: 'resolved', log: { notified: { at, as: null } } }, /may have been sent/],
    [{ state: 'resolved' }, /no notification .* is on record$/],
    [{ route: { mutedBy: ['nights'] } }, /^Held back .* nights$/],
    [{ route: { integrations: [] } }, /notifies nobody$/],
    [{ story: { inhibitedBy: [{}] } }, /^Held back .* another alert$/],
    [{ story: { alert: null, dropped: true } }, /drops it$/],
    [{ story: { routes: [] } }, /no Alertmanager configuration$/],
  ];
  for (const [{ state = 'active', log, route, story }, expected] of cases) {
    const integrations = [{ name: 'slack', index: 0, attempts: [], ...log }];
    const routes = [{ receiver: 'pager', mutedBy: [], integrations, ...route }];
    const alert = { startsAt, status: { state } };
    const verdicts = verdictsOf({ alert, routes, silencedBy: [], inhibitedBy: [], ...story });
    assert.match(verdicts.map(([, text]) => text).join(), expected);
  }
});
