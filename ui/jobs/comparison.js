/**
 * Reads a coarse outline of many graphs around a moment, and scores it.
 *
 * *Invariants:* one query runs at a time, since this is used while something is wrong; what was read survives a failure
 * or a stop; only a graph that was read has a finding.
 * *Not here:* the score (change.js); calls and texts (ranking.js).
 */

import { parseValue } from '../core/format.js';
import { changeOf } from './change.js';
import { asMoment, OUTCOMES } from './plans.js';

/**
 * @typedef {import('./plans.js').Plan} Plan
 * @typedef {import('../graph/matrix.js').ApiSeries[]} Outline
 * @typedef {import('./change.js').Change & {labels: import('../core/promql.js').Labels, unit: Plan['unit']}} Finding
 *   `labels` name the line that changed most, if there are several
 * @typedef {(query: string) => Promise<Outline | Error & {status: number}>} Ask it throws only when it is stopped
 */

const GRAPHS_PER_QUERY = 25;
/** The statuses of a query that is blocked or exceeds a limit. Others would meet the next query too. */
const REFUSALS = [400, 413, 422];

/** The plan that the values call for, if it is another. @param {Plan} plan @param {Outline} outline */
function betterPlan(plan, outline) {
  if (outline.some(({ histograms }) => histograms)) return plan.native;
  const [time, value] = outline[0]?.values?.at(-1) ?? [0, 'NaN'];
  return asMoment(plan, parseValue(value), time);
}

export class Comparison {
  /** By title. @type {Map<string, {outline: Outline, plan: Plan}>} */
  outlines = new Map();
  /** By title, the oldest first. @type {Map<string, Error>} */
  failures = new Map();
  /** The first step of the queries. */
  start = Infinity;

  /**
   * Reads the graphs that are missing. Those that failed come last and alone, so that one which always times out does
   * not hold up the others.
   * @param {Plan[]} plans @param {Ask} ask
   */
  async read(plans, ask) {
    const byTitle = new Map(plans.map((plan) => [plan.title, plan]));
    const failed = [...this.failures.keys()].flatMap((title) => byTitle.get(title) ?? []);
    const fresh = plans.filter(({ title }) => !this.outlines.has(title) && !this.failures.has(title));
    while (fresh.length > 0) await this.#readTogether(fresh.splice(0, GRAPHS_PER_QUERY), ask);
    for (const plan of failed) await this.#readTogether([plan], ask);
  }

  /** A refused query is halved until the graph at fault stands alone. @param {Plan[]} plans @param {Ask} ask */
  async #readTogether(plans, ask) {
    const parts = plans.map((plan, index) => `label_replace(${plan.query(OUTCOMES)}, "graph", "${index}", "", "")`);
    const answer = await ask(parts.join(' or '));
    for (const { title } of plans) this.failures.delete(title);
    if (answer instanceof Error) {
      for (const { title } of plans) this.failures.set(title, answer);
      if (!REFUSALS.includes(answer.status)) throw answer;
      if (plans.length === 1) return;
      await this.#readTogether(plans.slice(0, plans.length / 2), ask);
      await this.#readTogether(plans.slice(plans.length / 2), ask);
      return;
    }
    const replacements = [];
    for (const [index, plan] of plans.entries()) {
      const outline = answer.filter(({ metric }) => metric.graph === String(index));
      const better = betterPlan(plan, outline);
      if (better) replacements.push(better);
      else this.outlines.set(plan.title, { outline, plan });
    }
    if (replacements.length > 0) await this.#readTogether(replacements, ask);
  }

  /**
   * The largest change of each graph by title, and the time of the first sample: a young job has a shorter past.
   * @param {number} at @param {number} to
   */
  score(at, to) {
    const from = [...this.outlines.values()].flatMap(({ outline }) => outline)
      .reduce((time, { values }) => Math.min(time, values?.[0][0] ?? to), to);
    /** @type {Map<string, Finding>} */
    const findings = new Map();
    for (const [title, { outline, plan: { grain, unit, ramp = 0 } }] of this.outlines) {
      // The rates of a job that has just begun all seem to rise.
      const settled = from > this.start ? from + ramp : from;
      let largest = { score: 0, labels: {} };
      for (const { metric: { graph: _, ...labels }, values = [] } of outline) {
        /** @type {import('./change.js').Point[]} */
        const points = values.filter(([time]) => time >= settled).map(([time, value]) => [time, parseValue(value)]);
        const change = changeOf(points, { from: settled, at, to }, grain);
        if (change.score > largest.score) largest = { ...change, labels: outline.length > 1 ? labels : {} };
      }
      findings.set(title, { ...largest, unit });
    }
    return { findings, from };
  }
}
