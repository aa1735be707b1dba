/** Numbers, times, quoting and old links. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import {
  descending, formatDuration, formatNumber, formatRough, formatValue, shellQuote, toCsv, toSentence,
} from '../../core/format.js';
import {
  formatLabels, labelValue, parseMatchers, parseSelector, quote, selector, tokenize, unquote,
} from '../../core/promql.js';
import {
  formatMoment, formatWhen, isZone, parseDuration, parseRange, parseTime, roundStep, timeAxis, toDuration, toEditable,
} from '../../core/time.js';
import { translateLink } from '../../frame/links.js';

const NOON = Date.parse('2026-12-22T11:54:30Z') / 1000;

/** @param {string[]} texts @param {string} expected with `|` between the texts */
function assertTexts(texts, expected) {
  assert.equal(texts.join('|').replaceAll('\u202f', ' '), expected);
}

test('numbers have three significant digits', () => {
  assertTexts([0, 0.012, 4.271, 67.64, 999.6, 1448, 2_100_000, -3e9, 1e-7, 1e30].map(formatNumber),
    '0|0.012|4.27|67.6|999.6|1,448|2.1 M|-3 G|1e-7|1.00e+30');
  assertTexts([undefined, NaN, Infinity, -Infinity].map((value) => formatValue(value, 'bytes')), '–|NaN|+Inf|-Inf');
  assertTexts([formatValue(1023.9, 'bytes'), formatValue(2.5e6, 'bytes/s'), formatValue(0.125, 'ratio')],
    '0.999902 KiB|2.5 MB/s|12.5 %');
});

test('no value passes for a round number that it is not', () => {
  assertTexts([0.9996, 99.96, 100.04, -0.99999, 0.99896, 99.949, 1000.2, 2_000_300].map(formatNumber),
    '0.9996|99.96|100.04|-0.99999|0.99896|99.949|1,000.2|2.0003 M');
  assertTexts([1, 100, 99.9, 0.1 + 0.2, 5e-324].map(formatNumber), '1|100|99.9|0.3|5e-324');
  assertTexts([0.9996, 0.999, 1].map((value) => formatValue(value, 'ratio')), '99.96 %|99.9 %|100 %');
  assertTexts([0.5002, 60.3, 3600, 3590].map((value) => formatValue(value, 'seconds')),
    '500.2 ms|1.005 min|1 h|59 min 50 s');
});

test('a rough value has three digits, but no share passes for all', () => {
  assertTexts([formatRough(100.0004), formatRough(1000.2), formatRough(1023.9, 'bytes'), formatRough(60.3, 'seconds'),
    formatRough(0.050001, 'ratio'), formatRough(0.9996, 'ratio'), formatRough(1.234e-7)],
  '100|1,000|1 KiB|1 min|5 %|99.96 %|1.23e-7');
});

test('NaN sorts last, and leaves the other values in order', () => {
  assert.deepEqual([1, NaN, 3, -Infinity, NaN, Infinity, 2].sort(descending), [Infinity, 3, 2, 1, -Infinity, NaN, NaN]);
});

test('a missing label is empty, whatever its name', () => {
  assert.deepEqual(['a', 'b', 'constructor'].map((name) => labelValue({ a: 'x' }, name)), ['x', '', '']);
});

test('durations carry over into the next unit', () => {
  assertTexts([0.038, 0.9999, 2.59, 59.99, 200, 3599.9, 4860, 86_399, 352_800, -90].map(formatDuration),
    '38 ms|1 s|2.59 s|1 min|3 min 20 s|1 h|1 h 21 min|1 d|4 d 2 h|-1 min 30 s');
});

test('a time that something took has three digits, while a sample keeps more', () => {
  assertTexts([1.9998, 0.020_004, -30.01].map(formatDuration), '2 s|20 ms|-30 s');
  assertTexts([formatValue(1.9998, 'seconds')], '1.9998 s');
});

test('foreign text stays text in CSV and in a shell', () => {
  assert.equal(toCsv([['a,b', 'say "x"', '=1+1', '-x', -1, undefined]]), '"a,b","say ""x""",\'=1+1,\'-x,-1,\r\n');
  assert.equal(shellQuote("it's $HOME"), "'it'\\''s $HOME'");
});

test('moments are shown in any zone', () => {
  assert.equal(formatMoment(NOON, 'Europe/Berlin'), 'Tue 22 Dec 2026, 12:54:30 (UTC+1)');
  assert.equal(formatMoment(NOON, 'America/St_Johns'), 'Tue 22 Dec 2026, 08:24:30 (UTC-3:30)');
  assertTexts([0, 1, 400].map((days) => formatWhen(NOON, 'UTC', NOON + days * 86_400)),
    '11:54|22 Dec, 11:54|22 Dec 2026, 11:54');
  assert.equal(isZone('Mars/Olympus'), false);
});

test('typed times follow the zone across a change of clocks', () => {
  const utc = (/** @type {string} */ text) => new Date(Number(parseTime(text, NOON, 'Europe/Berlin')) * 1000).toJSON();
  assert.equal(utc('2026-03-29 01:30'), '2026-03-29T00:30:00.000Z');
  assert.equal(utc('2026-03-29 03:30'), '2026-03-29T01:30:00.000Z');
  assert.equal(utc('2026-03-29T03:30:00-02:00'), '2026-03-29T05:30:00.000Z');
  assert.equal(utc('now-1h30m'), '2026-12-22T10:24:30.000Z');
  for (const text of ['', 'now-', 'now-1x', '2026-02-30', '2026-01-01 25:00', 'now-99y', '1e99']) {
    assert.equal(parseTime(text, NOON, 'UTC'), undefined, text);
  }
  assert.equal(parseRange('now', 'now-1h', NOON, 'UTC'), 'The range must start before it ends.');
});

test('a moment survives its field in the hour that the clocks repeat', () => {
  for (const text of ['2026-10-25T00:30:00Z', '2026-10-25T01:30:00Z']) {
    const time = Date.parse(text) / 1000;
    assert.equal(parseTime(toEditable(time, 'Europe/Berlin'), NOON, 'Europe/Berlin'), time, text);
  }
  assert.equal(toEditable(NOON, 'Europe/Berlin'), '2026-12-22 12:54:30');
});

test('steps are round, and durations survive a round trip', () => {
  assert.deepEqual([60, 3600, 21_600, 3650 * 86_400].map((span) => roundStep(span, 400)), [1, 10, 60, 864_000]);
  for (const text of ['0s', '250ms', '1h30m', '8d1s']) assert.equal(toDuration(Number(parseDuration(text))), text);
});

test('any name or value is one token of a query', () => {
  const text = 'a"} or vector(1) \\ \n é\u0001';
  assert.deepEqual(tokenize(quote(text)).map(({ kind }) => kind), ['string']);
  assert.equal(unquote(quote(text)), text);
  assert.equal(formatLabels({ __name__: 'http.requests', 'k8s.pod': 'a', job: 'b' }),
    '{"http.requests", "k8s.pod"="a", job="b"}');
  assert.deepEqual(['up', 'sum', 'Inf'].map((name) => selector(name)), ['up', '{"sum"}', '{"Inf"}']);
});

test('matchers are read completely or not at all', () => {
  assert.deepEqual(parseMatchers('{job="a,b", "k.x"!~`\\d`, env=prod}'), [
    { name: 'job', op: '=', value: 'a,b' }, { name: 'k.x', op: '!~', value: '\\d' },
    { name: 'env', op: '=', value: 'prod' },
  ]);
  for (const text of ['job', 'job="a', 'a=b, c', '="a"', 'a="b" c="d"', 'a=b c=d', '{a=b', 'a==b']) {
    assert.equal(parseMatchers(text), undefined, text);
  }
});

test('a selector may begin with its metric', () => {
  const matchers = [{ name: 'job', op: '=', value: 'a' }];
  for (const [text, metric] of [['  up {job="a"} ', 'up'], ['{"a.b", job="a"}', 'a.b'], ['{"job"="a"}', '']]) {
    assert.deepEqual(parseSelector(text), { metric, matchers }, text);
  }
  assert.deepEqual(parseSelector('{"a.b"}'), { metric: 'a.b', matchers: [] });
  for (const text of ['up{job="a"', 'up{job}', 'up{job="a"} > 1', 'rate(up{job="a"})']) {
    assert.equal(parseSelector(text), undefined, text);
  }
});

test('a time axis has round local times, also where the clocks change', () => {
  for (const [zone, from, to, expected] of [
    ['UTC', '2026-12-22 11:00:01', '2026-12-22 11:00:40', '11:00:10|11:00:20|11:00:30|11:00:40'],
    ['Asia/Kathmandu', '2026-12-22 22:10', '2026-12-23 01:50', '23:00|23 Dec|01:00'],
    ['Europe/Berlin', '2026-10-25 00:30', '2026-10-25 03:30', '01:00|02:00|02:00|03:00'],
    ['Europe/Berlin', '2026-03-28 17:00', '2026-03-29 13:00', '18:00|29 Mar|06:00|12:00'],
    ['America/Santiago', '2026-09-04 12:00', '2026-09-07 12:00', '5 Sep|6 Sep|7 Sep'],
    ['America/New_York', '2026-01-15', '2027-01-15', 'Apr 2026|Jul 2026|Oct 2026|Jan 2027'],
    ['UTC', '2019-06-01', '2026-06-01', 'Jan 2020|Jan 2022|Jan 2024|Jan 2026'],
  ]) {
    const range = parseRange(from, to, NOON, zone);
    assert.ok(typeof range === 'object');
    assertTexts(timeAxis(range, 4, zone).texts, expected);
  }
});

test('links of Prometheus and Alertmanager are translated', () => {
  const translate = (/** @type {string} */ link) => decodeURIComponent(translateLink(new URL(link, 'http://node/ui/')));
  assert.equal(translate('?g10.expr=b&g2.expr=a&g2.tab=1&g2.range_input=2d&t=shop'),
    './explore?t=shop&q=a&q=b&view=table&from=now-2d');
  assert.equal(translate('?g0.expr=a&g0.display_mode=heatmap&g0.end_input=2026-12-22+12:00:00&g0.res_step=30'),
    './explore?q=a&view=heatmap&from=2026-12-22T11:00:00Z&to=2026-12-22T12:00:00Z&step=30');
  assert.match(translate('?g0.expr=a&g0.range_input=999999y&g0.end_input=2026-12-22'), /from=1970-01-01T/);
  assert.equal(translate('#/alerts?receiver=a%5C.b'), './alerts?view=received&receiver=a.b&open=1');
  assert.equal(translate('#/alerts?filter={job%3D"a"}'), './alerts?match=job="a"&view=received');
  assert.equal(translate('#/alerts?filter={job'), './alerts?match={job&view=received');
  assert.equal(translate('#/silences/42'), './silences?id=42');
  assert.equal(translate('#/silences/42/edit'), './silences?id=42&edit=1');
  assert.equal(translate('?t=shop#/silences/new?filter={a%3D"b"}&comment=c'),
    './silences?t=shop&match=a="b"&new=1&why=c');
});

test('a sentence ends with one full stop', () => {
  assert.deepEqual(['the limit is 12h', 'it failed\n', 'It failed.', 'Is it up?', ''].map(toSentence),
    ['the limit is 12h.', 'it failed.', 'It failed.', 'Is it up?', '']);
});

test('a value that only has the name of a timestamp keeps its digits', () => {
  assert.equal(formatValue(4.2, 'timestamp'), '4.2');
});
