/**
 * Numbers and tables as text.
 *
 * *Invariants:* pure; a number shows three significant digits, and more if it would pass for a round one, except in
 * `formatDuration` and `formatRough`; NaN, infinities and a missing sample look different.
 * *Not here:* moments and time zones (time.js).
 */

/** @typedef {'' | 'bytes' | 'bytes/s' | 'seconds' | 'ratio' | '/s' | 'timestamp'} Unit */

/** A narrow no-break space, which separates a number from its unit. */
const SPACE = '\u202f';
const whole = new Intl.NumberFormat('en-US', { maximumFractionDigits: 0 });
const grouped = new Intl.NumberFormat('en-US', { maximumSignificantDigits: 17 });

/** Tells whether two numbers differ by more than the noise of arithmetic. @param {number} a @param {number} b */
function differ(a, b) {
  return Math.abs(a - b) > Math.abs(a) * 1e-13;
}

/**
 * Rounds to three digits or a whole number. It keeps more digits rather than arrive at a number that serves as a
 * threshold: 1, 100, 0.5, 99.9, 99.95.
 * @param {number} value
 */
function threeDigits(value) {
  const size = Math.abs(value);
  let digits = Math.max(3, Math.floor(Math.log10(size)) + 1);
  const rounded = () => Number(value.toPrecision(digits));
  while (/^-?(\d|9\.9+5?)e/.test(rounded().toExponential()) && differ(value, rounded())) digits += 1;
  return size !== 0 && size < 1e-4 ? rounded().toExponential() : grouped.format(rounded());
}

/** @param {number} value @param {number} base @param {string[]} units */
function scaled(value, base, units) {
  let power = 0;
  while (Math.abs(value) / base ** power >= base - 0.5) power += 1;
  if (power >= units.length) return `${value.toExponential(2)}${SPACE}${units[0]}`.trimEnd();
  return `${threeDigits(value / base ** power)}${SPACE}${units[power]}`;
}

/** `0.012`, `67.6`, `1,448`, `2.1 M`. @param {number} value */
export function formatNumber(value) {
  if (!Number.isFinite(value)) return formatExact(value);
  return Math.abs(value) < 999_999.5 ? threeDigits(value) : scaled(value, 1000, ['', 'k', 'M', 'G', 'T', 'P', 'E']);
}

/** Every digit, and infinities as PromQL writes them. @param {number} value */
export function formatExact(value) {
  return value === Infinity ? '+Inf' : value === -Infinity ? '-Inf' : String(value);
}

/** Reads a sample value of the API. @param {string} text */
export function parseValue(text) {
  return text === '+Inf' ? Infinity : text === '-Inf' ? -Infinity : Number(text);
}

/**
 * Sorts the highest value first, and NaN and missing values last. A subtraction would leave them in no order.
 * @param {number | undefined} a @param {number | undefined} b
 */
export function descending(a = NaN, b = NaN) {
  return Number(Number.isNaN(a)) - Number(Number.isNaN(b)) || b - a || 0;
}

/** `1 node`, `1,448 nodes`. @param {number} count @param {string} singular */
export function formatCount(count, singular, plural = `${singular}s`) {
  return `${whole.format(count)} ${count === 1 ? singular : plural}`;
}

/** `3.1 MiB`. @param {number} bytes */
export function formatBytes(bytes) {
  return scaled(bytes, 1024, ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB', 'EiB']);
}

/**
 * `38 ms`, `2.59 s`, `1 h 21 min`, `4 d 2 h`. Nobody compares such a time with a threshold, so 1.9998 s is `2 s`.
 * @param {number} seconds
 */
export function formatDuration(seconds) {
  return durationText(Math.abs(seconds) < 60 ? Number(seconds.toPrecision(3)) : seconds);
}

/** @param {number} seconds @returns {string} */
function durationText(seconds) {
  if (seconds < 0) return `-${durationText(-seconds)}`;
  if (seconds === 0) return `0${SPACE}s`;
  if (seconds < 0.9995) return scaled(seconds * 1e9, 1000, ['ns', 'µs', 'ms']);
  if (seconds < 59.95) return `${threeDigits(seconds)}${SPACE}s`;
  /** @type {[number, string, number, string]} */
  const [large, largeName, small, smallName] =
    seconds < 3599.5 ? [60, 'min', 1, 's'] : seconds < 86_370 ? [3600, 'h', 60, 'min'] : [86_400, 'd', 3600, 'h'];
  const rounded = Math.round(seconds / small) * small;
  const rest = (rounded % large) / small;
  const first = `${formatNumber(Math.floor(rounded / large))}${SPACE}${largeName}`;
  return rest === 0 ? first : `${first} ${rest}${SPACE}${smallName}`;
}

/** A duration that passes for `1 h` or `2 min` only if it is that. @param {number} seconds */
function measuredDuration(seconds) {
  const text = durationText(seconds);
  const name = /^-?\d+\u202f(min|h|d)$/.exec(text)?.[1];
  if (!name) return text;
  return `${threeDigits(seconds / (name === 'min' ? 60 : name === 'h' ? 3600 : 86_400))}${SPACE}${name}`;
}

/** A sample in its unit; a dash if there is none. @param {number | null | undefined} value @param {Unit} [unit] */
export function formatValue(value, unit = '') {
  if (value === null || value === undefined) return '–';
  if (!Number.isFinite(value)) return formatExact(value);
  if (value === 0) return '0';
  switch (unit) {
    case 'bytes': return formatBytes(value);
    case 'bytes/s': return scaled(value, 1000, ['B/s', 'kB/s', 'MB/s', 'GB/s', 'TB/s', 'PB/s']);
    case 'seconds': return measuredDuration(value);
    case 'ratio': return `${formatNumber(value * 100)}${SPACE}%`;
    case 'timestamp': return Math.abs(value) < 1e6 ? formatNumber(value) : whole.format(value);
    default: return formatNumber(value);
  }
}

/**
 * A value as one would say it, where no threshold is near. Only a share stays short of 100 %.
 * @param {number | undefined} value @param {Unit} [unit]
 */
export function formatRough(value, unit) {
  return formatValue(value, unit).replace(/^-?[\d,]+\.\d+(?![\de])/, (text) => {
    const exact = Number(text.replaceAll(',', ''));
    const rough = Math.abs(exact) < 100 ? Number(exact.toPrecision(3)) : Math.round(exact);
    return unit === 'ratio' && rough === 100 ? text : grouped.format(rough);
  });
}

/** RFC 4180. Text that a spreadsheet would run as a formula gets a leading apostrophe. @param {unknown[][]} rows */
export function toCsv(rows) {
  const field = (/** @type {unknown} */ value) => {
    if (typeof value === 'number') return formatExact(value);
    const text = String(value ?? '').replace(/^(?=[=+\-@\t\r])/, "'");
    return /[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
  };
  return rows.map((row) => `${row.map(field).join(',')}\r\n`).join('');
}

/** One word for a POSIX shell. @param {string} text */
export function shellQuote(text) {
  return /^[\w.:/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

/** Adds the full stop that the node's messages lack. @param {string} text */
export function toSentence(text) {
  return text.trimEnd().replace(/[^.!?]$/, '$&.');
}

/** @param {Record<string, string>} annotations */
export function summaryOf(annotations) {
  return annotations.summary || annotations.message || annotations.description || '';
}
