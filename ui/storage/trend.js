/**
 * Arithmetic on the days of `status/usage` and on blocks.
 *
 * *Invariants:* pure; days are UTC days, named by their midnight in Unix seconds; a mean covers whole days only.
 * *Not here:* calls and text.
 */

/** @typedef {{day: string, bytes: number, samples: number}} Day */
/** @typedef {{from: number, to: number, bytes: number, quarantined: boolean}} Span */

export const DAY = 86_400;
export const WEEK = 7 * DAY;

/** @param {number} time */
export function midnight(time) {
  return Math.floor(time / DAY) * DAY;
}

/** @param {string} day such as `2026-12-26` */
export function parseDay(day) {
  return Date.parse(`${day}T00:00Z`) / 1000;
}

/**
 * The mean bytes per day of the last seven whole days, or of as many as there are.
 * The first day with data is not whole, and neither is today.
 * @param {Day[]} days oldest first @param {number} now
 * @returns {{bytes: number, days: number} | undefined}
 */
export function dailyMean(days, now) {
  const oldest = days.find(({ bytes }) => bytes > 0);
  if (!oldest) return undefined;
  const [first, today] = [parseDay(oldest.day) + DAY, midnight(now)];
  const count = Math.min(WEEK, today - first) / DAY;
  if (count <= 0) return undefined;
  const recent = days.filter(({ day }) => parseDay(day) >= today - count * DAY && parseDay(day) < today);
  return { bytes: recent.reduce((total, { bytes }) => total + bytes, 0) / count, days: count };
}

/**
 * The hour of a rollup that holds a time. An hour is open on the left; midnight stands alone.
 * @param {number} time
 */
export function rollupHour(time) {
  const to = Math.ceil(time / 3600) * 3600;
  return { from: time % DAY === 0 ? time : to - 3600, to };
}

/** Joins spans that overlap, as the blocks of several shards do. @param {Span[]} spans */
export function joinOverlaps(spans) {
  /** @type {(Span & {count: number})[]} */
  const joined = [];
  for (const { from, to, bytes, quarantined } of spans.toSorted((a, b) => a.from - b.from)) {
    const last = joined.at(-1);
    if (last && from < last.to) {
      Object.assign(last, { to: Math.max(last.to, to), bytes: last.bytes + bytes, count: last.count + 1 });
      last.quarantined ||= quarantined;
    } else {
      joined.push({ from, to, bytes, quarantined, count: 1 });
    }
  }
  return joined;
}
