/** Encodes requests of remote write 2.0, the only way in for metadata, exemplars and native histograms. */

/**
 * @typedef {object} TestSeries times are Unix seconds
 * @property {Record<string, string>} labels
 * @property {[time: number, value: number | 'stale'][]} [samples]
 * @property {[time: number, counts: number[]][]} [histograms] bucket `i` counts the values in (2^(i-4), 2^(i-3)]
 * @property {[time: number, value: number, labels: Record<string, string>][]} [exemplars]
 * @property {keyof typeof TYPES} [type]
 * @property {string} [help]
 * @property {string} [unit]
 */

const TYPES = { counter: 1, gauge: 2, histogram: 3, summary: 5 };
const FIRST_BUCKET = -3;
/** Field 1 with the NaN that marks a series as stale, whose bits a JavaScript number need not keep. */
const STALE_VALUE = [9, 2, 0, 0, 0, 0, 0, 0xf0, 0x7f];

/** @param {number} value */
function varint(value) {
  const bytes = [];
  for (; value > 127; value = Math.floor(value / 128)) bytes.push((value % 128) + 128);
  return [...bytes, value];
}

/** @param {number} value */
const zigzag = (value) => (value < 0 ? -2 * value - 1 : 2 * value);
/** @param {number} field @param {number} value */
const integer = (field, value) => [field * 8, ...varint(value)];
/** @param {number} field @param {number} value */
const double = (field, value) => [field * 8 + 1, ...new Uint8Array(Float64Array.of(value).buffer)];
/** @param {number} field @param {number[]} bytes */
const nested = (field, bytes) => [field * 8 + 2].concat(varint(bytes.length), bytes);
/** @param {number} field @param {number} time */
const timestamp = (field, time) => integer(field, Math.round(time * 1000));

/** @param {[number, number[]]} histogram */
function encodeHistogram([time, counts]) {
  return [
    integer(1, counts.reduce((sum, count) => sum + count, 0)),
    double(3, counts.reduce((sum, count, index) => sum + count * 0.75 * 2 ** (index + FIRST_BUCKET), 0)),
    nested(11, [...integer(1, zigzag(FIRST_BUCKET)), ...integer(2, counts.length)]),
    nested(12, counts.flatMap((count, index) => varint(zigzag(count - (counts[index - 1] ?? 0))))),
    timestamp(15, time),
  ].flat();
}

/** The body of a request: a Snappy block with one literal. @param {TestSeries[]} series */
export function encodeWrite(series) {
  const symbols = new Map([['', 0]]);
  const symbol = (/** @type {string} */ text) => symbols.get(text) ?? symbols.set(text, symbols.size).size - 1;
  const references = (/** @type {Record<string, string>} */ labels) =>
    nested(1, Object.keys(labels).sort().flatMap((name) => [...varint(symbol(name)), ...varint(symbol(labels[name]))]));
  const rows = series.map(({ labels, samples = [], histograms = [], exemplars = [], type, help = '', unit = '' }) => [
    references(labels),
    ...samples.map(([time, value]) =>
      nested(2, (value === 'stale' ? STALE_VALUE : double(1, value)).concat(timestamp(2, time)))),
    ...histograms.map((histogram) => nested(3, encodeHistogram(histogram))),
    ...exemplars.map(([time, value, own]) => nested(4, [references(own), double(2, value), timestamp(3, time)].flat())),
    type ? nested(5, [integer(1, TYPES[type]), integer(3, symbol(help)), integer(4, symbol(unit))].flat()) : [],
  ].flat());
  const message = Buffer.concat([
    ...[...symbols.keys()].map((text) => Buffer.from(nested(4, [...Buffer.from(text)]))),
    ...rows.map((row) => Buffer.from(nested(5, row))),
  ]);
  const literal = Buffer.from([0xfc, 0, 0, 0, 0]);
  literal.writeUInt32LE(message.length - 1, 1);
  return Buffer.concat([Buffer.from(varint(message.length)), literal, message]);
}
