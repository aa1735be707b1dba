/** A real node exporter, fleets that are made from its output, and the graphs of a job's page. */

import { spawn } from 'node:child_process';
import { after } from 'node:test';
import { parseMatchers } from '../../core/promql.js';
import { findProgram, settled } from './browser.js';
import { cumulative, random } from './fleet.js';
import { eventually, freeAddresses, samples } from './node.js';

/**
 * @typedef {import('playwright-core').Page} Page
 * @typedef {import('./write.js').TestSeries} TestSeries
 * @typedef {{labels: Record<string, string>, type: TestSeries['type'], value: number, varies?: boolean}} Level
 *   the value of a counter is its increase in a minute
 * @typedef {(value: number, labels: Record<string, string>, minutesAgo: number) => number | undefined} Fault
 *   it changes a level; without a number, there is no sample
 */

/** The samples reach this many minutes ahead, and so outlast the tests. */
export const AHEAD = 9;
const MINUTES = 70 + AHEAD;

/** Runs until the tests of the file end. @returns {Promise<string>} its address */
export async function startExporter() {
  const [host] = await freeAddresses();
  const collectors = ['disable-defaults', 'cpu', 'meminfo', 'filesystem', 'diskstats', 'netdev', 'loadavg'];
  const exporter = spawn(findProgram('prometheus-node-exporter'), [
    `--web.listen-address=${host}`, ...collectors.map((name) => `--collector.${name}`),
    // A container may have no other file system than its overlay, and no other interface than loopback.
    '--collector.filesystem.fs-types-exclude=^$', '--collector.netdev.device-exclude=^$',
  ], { stdio: 'ignore' });
  after(() => exporter.kill());
  return host;
}

/** The series of one scrape. @param {string} host @returns {Promise<Level[]>} */
export async function scrape(host) {
  const text = await eventually('the exporter answers', () =>
    fetch(`http://${host}/metrics`).then((response) => response.text(), () => '')) ?? '';
  const types = new Map([...text.matchAll(/^# TYPE (\w+) (\w+)$/gm)].map(([, name, type]) => [name, type]));
  return [...text.matchAll(/^(\w+)(\{.*\})? (\S+)$/gm)].map(([, name, labels = '', value]) => ({
    labels: Object.fromEntries([{ name: '__name__', value: name }, ...parseMatchers(labels) ?? []]
      .filter((label) => label.value).map((label) => [label.name, label.value])),
    type: /** @type {Level['type']} */ (types.get(name)),
    value: Number(value),
  }));
}

/**
 * An hour of the job `hosts`. A level that varies differs by up to 10 % between the hosts, and as much over time.
 * @param {Level[]} levels @param {number} count @param {Record<string, Fault>} [faults] by host
 * @returns {TestSeries[]}
 */
export function hosts(levels, count, faults = {}) {
  const end = Math.floor(Date.now() / 1000) + 60 * AHEAD;
  return Array.from({ length: count }, (_, index) => levels.map(({ labels, type, value, varies }) => {
    const instance = `host-${index}`;
    const noise = () => (varies ? 0.9 + 0.2 * random() : 1);
    const own = value * noise();
    const fault = faults[instance] ?? ((same) => same);
    const levelAt = (/** @type {number} */ minute) => fault(own * noise(), labels, MINUTES - 1 - AHEAD - minute);
    const present = samples(MINUTES, levelAt, { end }).filter(([, level]) => level !== undefined);
    const valueAt = type === 'counter' || labels.le ? cumulative(Number) : Number;
    return {
      // A label that differs between targets, like `pod`, must not keep them from being compared.
      labels: { ...labels, job: 'hosts', instance, pod: `pod-${index}` },
      type, samples: present.map(/** @returns {[number, number]} */ ([time, level]) => [time, valueAt(Number(level))]),
    };
  })).flat().filter((series) => series.samples.length > 0);
}

/** @param {Page} page @param {string} name */
export function tile(page, name) {
  return page.getByRole('article', { name, exact: true });
}

/** The entries of a graph's legend, once it is drawn. @param {Page} page @param {string} name */
export async function legend(page, name) {
  const entries = tile(page, name).locator('.tile-legend li');
  await tile(page, name).scrollIntoViewIfNeeded();
  await entries.first().waitFor();
  await settled(page);
  return (await entries.allInnerTexts()).map((text) => text.replace(/\s+/g, ' '));
}
