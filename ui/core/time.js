/**
 * Moments, ranges and steps in any time zone.
 *
 * *Invariants:* pure; times are Unix seconds, as in the API; the current time and the zone are passed in.
 * *Not here:* the node's clock and the chosen zone (state.js).
 */

/** @typedef {{from: number, to: number}} Range */

const DAY = 86_400;
const MONTH = 31 * DAY;
const UNITS = { y: 365 * DAY, w: 7 * DAY, d: DAY, h: 3600, m: 60, s: 1, ms: 0.001 };
const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
const WEEKDAYS = ['Sun', 'Mon', 'Tue', 'Wed', 'Thu', 'Fri', 'Sat'];
const ROUND_STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, DAY];
/** The start of the year 10000, which RFC 3339 cannot write. */
const MAX_TIME = 253_402_300_800;

/** @type {Map<string, Intl.DateTimeFormat>} */
const offsetFormats = new Map();

/** The seconds by which a zone is ahead of UTC. @param {number} time @param {string} zone */
export function zoneOffset(time, zone) {
  const format = offsetFormats.get(zone)
    ?? new Intl.DateTimeFormat('en', { timeZone: zone, timeZoneName: 'longOffset' });
  offsetFormats.set(zone, format);
  const [, sign, hours = 0, minutes = 0] = /GMT([+-])(\d\d):(\d\d)/.exec(format.format(time * 1000)) ?? [];
  return (sign === '-' ? -60 : 60) * (Number(hours) * 60 + Number(minutes));
}

/** Tells whether the browser knows a zone. @param {string} zone */
export function isZone(zone) {
  try {
    zoneOffset(0, zone);
    return true;
  } catch (error) {
    if (error instanceof RangeError) return false;
    throw error;
  }
}

/** A date whose UTC fields are the wall clock of a zone. @param {number} time @param {string} zone */
export function wallClock(time, zone) {
  return new Date((time + zoneOffset(time, zone)) * 1000);
}

/**
 * The moment at which a zone's clocks show `wall`, given as if it were UTC.
 * @param {number} wall @param {string} zone
 */
export function fromWallClock(wall, zone) {
  return wall - zoneOffset(wall - zoneOffset(wall, zone), zone);
}

/**
 * The last `count` days of a zone, with today, as runs of days of one length.
 * @param {number} count @param {number} now @param {string} zone
 */
export function dayRuns(count, now, zone) {
  const tomorrow = Math.floor(wallClock(now, zone).getTime() / 1000 / DAY) + 1;
  const midnights = Array.from({ length: count + 1 }, (_, day) => fromWallClock((tomorrow - count + day) * DAY, zone));
  /** @type {{length: number, ends: number[]}[]} */
  const runs = [];
  midnights.slice(1).forEach((end, day) => {
    const [last, length] = [runs.at(-1), end - midnights[day]];
    if (last?.length === length) last.ends.push(end);
    else runs.push({ length, ends: [end] });
  });
  return runs;
}

/** `UTC+5:30`. @param {number} time @param {string} zone */
export function formatOffset(time, zone) {
  const minutes = zoneOffset(time, zone) / 60;
  if (minutes === 0) return 'UTC';
  const rest = Math.abs(minutes) % 60;
  return `UTC${minutes < 0 ? '-' : '+'}${Math.floor(Math.abs(minutes) / 60)}${rest ? `:${rest}` : ''}`;
}

/** `12:54`, or `12:54:30`. @param {number} time @param {string} zone */
export function formatClock(time, zone, withSeconds = false) {
  return wallClock(time, zone).toISOString().split('T')[1].slice(0, withSeconds ? 8 : 5);
}

/** `22 Dec`, or `22 Dec 2026`. @param {number} time @param {string} zone */
export function formatDate(time, zone, withYear = false) {
  const wall = wallClock(time, zone);
  return `${wall.getUTCDate()} ${MONTHS[wall.getUTCMonth()]}${withYear ? ` ${wall.getUTCFullYear()}` : ''}`;
}

/** `Tue 22 Dec 2026, 12:54:30 (UTC+1)`. @param {number} time @param {string} zone */
export function formatMoment(time, zone) {
  const day = `${WEEKDAYS[wallClock(time, zone).getUTCDay()]} ${formatDate(time, zone, true)}`;
  return `${day}, ${formatClock(time, zone, true)} (${formatOffset(time, zone)})`;
}

/** `12:46` today, with the date on other days. @param {number} time @param {string} zone @param {number} now */
export function formatWhen(time, zone, now, withSeconds = false) {
  const clock = formatClock(time, zone, withSeconds);
  if (formatDate(time, zone, true) === formatDate(now, zone, true)) return clock;
  const otherYear = wallClock(time, zone).getUTCFullYear() !== wallClock(now, zone).getUTCFullYear();
  return `${formatDate(time, zone, otherYear)}, ${clock}`;
}

/** RFC 3339 in UTC, as URLs hold it. @param {number} time */
export function toRfc3339(time) {
  return new Date(Math.round(time * 1000)).toISOString().replace('.000', '');
}

/** Unix seconds. @param {string} time RFC 3339 */
export function secondsOf(time) {
  return Date.parse(time) / 1000;
}

/** Reads `1h30m` or plain seconds. @param {string} text @returns {number | undefined} */
export function parseDuration(text) {
  if (/^\d+(\.\d+)?$/.test(text)) return Number(text);
  if (!/^(\d+(ms|[ywdhms]))+$/.test(text)) return undefined;
  const parts = [...text.matchAll(/(\d+)(ms|[ywdhms])/g)];
  // Whole milliseconds add up without a rounding error.
  return parts.reduce((sum, [, count, unit]) =>
    sum + Number(count) * (UNITS[/** @type {keyof typeof UNITS} */ (unit)] * 1000), 0) / 1000;
}

/** `1h30m`, as PromQL reads it. @param {number} seconds */
export function toDuration(seconds) {
  let rest = Math.round(seconds * 1000);
  let text = '';
  for (const unit of /** @type {const} */ (['d', 'h', 'm', 's', 'ms'])) {
    const count = Math.floor(rest / (UNITS[unit] * 1000));
    rest -= count * UNITS[unit] * 1000;
    if (count > 0) text += `${count}${unit}`;
  }
  return text || '0s';
}

/**
 * Reads `now`, `now-6h`, Unix seconds, RFC 3339, or a date with an optional time, which is taken to be in `zone`.
 * @param {string} text @param {number} now @param {string} zone @returns {number | undefined}
 */
export function parseTime(text, now, zone) {
  const relative = /^now(?:([+-])(.+))?$/.exec(text);
  const date = /^(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))?(Z|[+-]\d\d:\d\d)?$/.exec(text);
  let time = /^\d+(\.\d+)?$/.test(text) ? Number(text) : NaN;
  if (relative) time = now + (relative[1] === '-' ? -1 : 1) * (parseDuration(relative[2] ?? '0') ?? NaN);
  // Date.parse moves 30 February into March.
  if (date && new Date(date[1]).getUTCDate() === Number(date[1].slice(8))) {
    time = Date.parse(`${date[1]}T${date[2] ?? '00:00'}${date[3] ?? 'Z'}`) / 1000;
    if (!date[3] && !Number.isNaN(time)) time = fromWallClock(time, zone);
  }
  return time >= 0 && time < MAX_TIME ? time : undefined;
}

/**
 * A moment as `parseTime` reads it: on the wall clock, or in UTC if the clocks show that time twice.
 * @param {number} time @param {string} zone
 */
export function toEditable(time, zone) {
  const wall = wallClock(time, zone);
  const isExact = Math.abs(fromWallClock(wall.getTime() / 1000, zone) - time) < 1;
  return isExact ? wall.toISOString().slice(0, 19).replace('T', ' ') : toRfc3339(time);
}

/**
 * Reads both ends of a range, or says why it cannot.
 * @param {string} fromText @param {string} toText @param {number} now @param {string} zone @returns {Range | string}
 */
export function parseRange(fromText, toText, now, zone) {
  const [from, to] = [fromText, toText].map((text) => parseTime(text.trim(), now, zone));
  if (from === undefined || to === undefined) {
    return `“${from === undefined ? fromText : toText}” is not a time. Write now-6h or 2026-12-22 12:54.`;
  }
  return from < to ? { from, to } : 'The range must start before it ends.';
}

/** The smallest round step that divides `span` into at most `points`. @param {number} span @param {number} points */
export function roundStep(span, points) {
  return ROUND_STEPS.find((step) => step * points >= span) ?? Math.ceil(span / points / DAY) * DAY;
}

/** The multiples of `step` from `first` to `last`. @param {number} step @param {number} first @param {number} last */
function multiples(step, first, last) {
  const start = Math.ceil(first / step);
  return Array.from({ length: Math.floor(last / step) - start + 1 }, (_, index) => (start + index) * step);
}

/** Round times of a zone, about `step` apart. @param {Range} range @param {number} step @param {string} zone */
function roundTimes({ from, to }, step, zone) {
  const offset = zoneOffset(from, zone);
  // Short steps ignore the wall clock, which skips and repeats an hour.
  if (step <= 3600) return multiples(step, from + offset, to + offset).map((wall) => wall - offset);
  if (step <= MONTH / 2) {
    return multiples(step, from + offset, to + zoneOffset(to, zone)).map((wall) => fromWallClock(wall, zone));
  }
  const months = [1, 2, 3, 4, 6].find((count) => count * MONTH >= step) ?? 12 * Math.ceil(step / MONTH / 12);
  const [first, last] = [from, to].map((time) => wallClock(time, zone))
    .map((wall) => 12 * wall.getUTCFullYear() + wall.getUTCMonth());
  return multiples(months, first, last).map((month) => fromWallClock(Date.UTC(month / 12, month % 12) / 1000, zone));
}

/**
 * The ticks that divide a range into at most `parts`, and their labels. Midnight is named by its date.
 * @param {Range} range @param {number} parts @param {string} zone
 */
export function timeAxis(range, parts, zone) {
  const step = roundStep(range.to - range.from, parts);
  const ticks = roundTimes(range, step, zone).filter((time) => time >= range.from && time <= range.to);
  const texts = ticks.map((time) => {
    // Some zones skip a midnight, but none a noon.
    if (step > MONTH / 2) return formatDate(time + DAY / 2, zone, true).replace(/^1 /, '');
    const isDate = step >= DAY || formatClock(time, zone, true) === '00:00:00';
    return isDate ? formatDate(time + DAY / 2, zone) : formatClock(time, zone, step < 60);
  });
  return { ticks, texts };
}
