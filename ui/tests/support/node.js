/**
 * Runs a real node for the tests, and fills it through its public API.
 *
 * *Invariants:* a node has its own directory and free loopback ports, and serves the page from this checkout.
 * *Not here:* the browser (browser.js).
 */

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import { mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { createServer } from 'node:net';
import { tmpdir } from 'node:os';
import { join, resolve } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { encodeWrite } from './write.js';

export const UI_DIR = resolve(import.meta.dirname, '../..');
/** Only a broken test waits this long. */
export const TIMEOUT_MS = 90_000;

/**
 * Waits until `check` returns something truthy.
 * @template T @param {string} what @param {() => Promise<T> | T} check
 */
export async function eventually(what, check) {
  for (const deadline = Date.now() + TIMEOUT_MS; Date.now() < deadline; await sleep(100)) {
    const result = await check();
    if (result) return result;
  }
  throw new Error(`timed out waiting until ${what}`);
}

/**
 * `count` samples, `interval` seconds apart, of which the last is at `end`.
 * @template T @param {number} count @param {(index: number) => T} value @returns {[number, T][]}
 */
export function samples(count, value, { interval = 60, end = Math.floor(Date.now() / 1000) } = {}) {
  return Array.from({ length: count }, (_, index) => [end - (count - 1 - index) * interval, value(index)]);
}

/** Two loopback addresses on which nothing listens. */
export async function freeAddresses() {
  const servers = [0, 1].map(() => createServer().listen(0, '127.0.0.1'));
  await Promise.all(servers.map((server) => once(server, 'listening')));
  const ports = servers.map((server) => /** @type {import('node:net').AddressInfo} */ (server.address()).port);
  await Promise.all(servers.map((server) => once(server.close(), 'close')));
  return ports.map((port) => `127.0.0.1:${port}`);
}

/** @typedef {{flags?: string[], config?: object}} NodeOptions `config` is the content of the configuration file */

export class Node {
  url = '';
  grpc = '';
  #directory = mkdtempSync(join(tmpdir(), 'metrolith-ui-'));
  /** @type {import('node:child_process').ChildProcess | undefined} */
  #process;

  /** @param {NodeOptions} [options] */
  async start({ flags = [], config = {} } = {}) {
    const [http, grpc] = await freeAddresses();
    [this.url, this.grpc] = [`http://${http}`, grpc];
    const [configFile, logFile, data] = ['metrolith.yml', 'log', 'data'].map((name) => join(this.#directory, name));
    writeFileSync(configFile, JSON.stringify({ shards: 2, self_monitoring: { enabled: false }, ...config }));
    const log = openSync(logFile, 'w');
    const child = spawn(
      process.env.METROLITH_BIN ?? join(UI_DIR, '../target/debug/metrolith'),
      ['serve', '--config', configFile, '--data-dir', data, '--http', http, '--grpc', grpc, ...flags],
      { env: { ...process.env, METROLITH_UI_DIR: UI_DIR }, stdio: ['ignore', log, log] });
    await once(child, 'spawn');
    this.#process = child;
    process.once('exit', () => child.kill('SIGKILL'));
    await eventually('the node is ready', () => {
      if (child.exitCode !== null) throw new Error(`the node has exited:\n${readFileSync(logFile, 'utf8')}`);
      return fetch(`${this.url}/-/ready`).then((response) => response.ok, () => false);
    });
    return this;
  }

  /** Freezes the node, or lets it continue. @param {'SIGSTOP' | 'SIGCONT'} name */
  signal(name) {
    this.#process?.kill(name);
  }

  /** Kills the node and removes its data. */
  async stop() {
    if (this.#process?.kill('SIGKILL')) await once(this.#process, 'exit');
    rmSync(this.#directory, { recursive: true, force: true });
  }

  /**
   * Calls the node, and fails unless it answers 2xx.
   * @param {string} path @param {RequestInit & {tenant?: string}} [init]
   */
  async fetch(path, { tenant, ...init } = {}) {
    const headers = { ...init.headers, ...(tenant && { 'X-Scope-OrgID': tenant }) };
    const response = await fetch(this.url + path, { ...init, headers });
    if (!response.ok) throw new Error(`${path} answered ${response.status}: ${await response.text()}`);
    return response;
  }

  /** The `data` of a path below `/api/v1/`. @param {string} path @param {string} [tenant] */
  async get(path, tenant) {
    return (await (await this.fetch(`/api/v1/${path}`, { tenant })).json()).data;
  }

  /** @param {import('./write.js').TestSeries[]} series @param {string} [tenant] */
  async write(series, tenant) {
    const headers = {
      'Content-Type': 'application/x-protobuf;proto=io.prometheus.write.v2.Request',
      'Content-Encoding': 'snappy',
      'X-Prometheus-Remote-Write-Version': '2.0.0',
    };
    await this.fetch('/api/v1/write', { method: 'POST', headers, body: encodeWrite(series), tenant });
  }

  /**
   * Sets a rule group, written as in a rule file.
   * @param {string} namespace @param {object} group @param {string} [tenant]
   */
  async setRules(namespace, group, tenant) {
    // The alerting group starts after the node is ready.
    await eventually('the node takes rules', async () =>
      (await fetch(`${this.url}/prometheus/config/v1/rules/none`)).status !== 503);
    await this.fetch(`/prometheus/config/v1/rules/${encodeURIComponent(namespace)}`,
      { method: 'POST', headers: { 'Content-Type': 'application/yaml' }, body: JSON.stringify(group), tenant });
  }
}
