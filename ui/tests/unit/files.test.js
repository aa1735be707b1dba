/** The files of the page: their size on the wire, how they load, and their form. */

import assert from 'node:assert/strict';
import { readdirSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { test } from 'node:test';
import { gzipSync } from 'node:zlib';
import { SCREENS } from '../../frame/screens.js';

const ROOT = join(import.meta.dirname, '../..');
/** A directory imports only from itself and from those before it. Screens come last, and may share parts. */
const LAYERS = ['vendor', 'core', 'parts', 'graph', 'editor'];

/** @param {string} directory @returns {string[]} */
function list(directory) {
  return readdirSync(join(ROOT, directory), { withFileTypes: true }).filter(({ name }) => name !== 'node_modules')
    .flatMap((entry) => (entry.isDirectory() ? list(join(directory, entry.name)) : [join(directory, entry.name)]));
}

/** @param {string} file */
function read(file) {
  return readFileSync(join(ROOT, file), 'utf8');
}

/** @param {string} file */
function imports(file) {
  return [...read(file).matchAll(/^(?:import|export|\}).* from '(\.[^']+)';$/gm)]
    .map(([, path]) => join(dirname(file), path));
}

/** The files, and everything that they import. @param {string[]} files */
function withImports(files) {
  const all = new Set(files);
  for (const file of all) imports(file).forEach((imported) => all.add(imported));
  return [...all].sort();
}

const sources = list('').filter((file) => /\.(js|css)$/.test(file) && !file.startsWith('vendor/'));
const served = list('').filter((file) => /\.(js|css|svg|txt|html)$/.test(file) && !/^(tests|tools)\//.test(file));
const preloaded = [...read('index.html').matchAll(/__HASH__\/([^"]+)/g)].map(([, file]) => file);

// A visit loads only its screen's files, once per release, so the bound per visit is the one that users feel. If a
// screen outgrows it, strip comments and types in the build first. Joined modules would make a visit load every screen.
test('the page stays within its size budgets', (context) => {
  const compressed = (/** @type {string[]} */ files) =>
    files.reduce((sum, file) => sum + gzipSync(read(file), { level: 9 }).length, 0);
  const visits = Object.fromEntries(SCREENS.map(({ name, files, later = [] }) => [name, withImports([
    'index.html', ...preloaded, ...files, ...later.filter((file) => !file.includes('editor')), 'graph/worker.js',
  ])]));
  const editor = withImports(['editor/codemirror.js']).filter((file) => !visits.explore.includes(file));
  /** @type {[string, number, number][]} */
  const budgets = [
    ...Object.entries(visits).map(/** @returns {[string, number, number]} */ ([name, files]) =>
      [`a first visit to ${name} without the editor, compressed`, compressed(files), 120]),
    ['the editor, compressed', compressed(editor), 150],
    ['everything, compressed', compressed(served), 400],
    ['everything, in the binary', served.reduce((sum, file) => sum + Buffer.byteLength(read(file)), 0), 1500],
  ];
  for (const [part, bytes, limit] of budgets) {
    const text = `${part}: ${Math.ceil(bytes / 1024)} of ${limit} KiB`;
    context.diagnostic(text);
    assert.ok(bytes <= limit * 1024, text);
  }
});

test('the frame loads in one round trip, and each screen in one more', () => {
  assert.deepEqual(preloaded.filter((file) => file.endsWith('.js')).sort(), withImports(['app.js']));
  for (const { name, files } of SCREENS) {
    const needed = withImports([files[0]]).filter((file) => !preloaded.includes(file));
    assert.deepEqual(files.filter((file) => file.endsWith('.js')).sort(), needed, `the files of ${name}`);
  }
});

test('the modules that a screen imports later load in one round trip', () => {
  for (const { name, files, later } of SCREENS.filter((screen) => screen.later)) {
    const deferred = files.flatMap((file) => [...read(file).matchAll(/(?:await |orReload\()import\('([^']+)'\)/g)]
      .map(([, path]) => join(dirname(file), path)));
    const needed = withImports(deferred).filter((file) => !preloaded.includes(file) && !files.includes(file));
    assert.deepEqual(later?.toSorted(), needed, `the later files of ${name}`);
  }
});

// Over HTTP/1.1 a browser fetches six files at a time, so each further six scripts cost a round trip, once per release.
// A bundle would save those, but every change of a page would then need Node.js and a build, and would conflict in it.
test('the first paint needs only the expected number of scripts', () => {
  const scripts = (/** @type {string[]} */ files) => files.filter((file) => file.endsWith('.js')).length;
  const counts = Object.fromEntries(SCREENS.map(({ name, files }) => [name, scripts(files)]));
  assert.deepEqual({ frame: scripts(preloaded), ...counts }, {
    frame: 11, explore: 4, metrics: 13, alerts: 10, silences: 9, rules: 18, notifications: 7, cluster: 7, storage: 11,
    jobs: 2, targets: 4, servers: 1, queries: 5, config: 5,
  });
});

test('modules import downwards', () => {
  const layer = (/** @type {string} */ file) => (LAYERS.indexOf(file.split('/')[0]) + 1) || Infinity;
  const upwards = sources.flatMap((file) =>
    imports(file).filter((imported) => layer(imported) > layer(file)).map((imported) => `${file} imports ${imported}`));
  assert.deepEqual(upwards, []);
});

test('sources are documented and stay within their length limits', () => {
  const problems = sources.flatMap((file) => {
    const text = read(file);
    const lines = text.split('\n');
    const isDocumented = lines.length <= 150 || !/^(?!tests).*js$/.test(file) || /Invariants:.*Not here:/s.test(text);
    const functions = [...text.matchAll(/^(?:export )?(?:async )?function (\w+).*?^\}/gms)];
    return [
      !text.startsWith('/*') && `${file} must start with a comment that says what it is`,
      !isDocumented && `${file} needs *Invariants:* and *Not here:*`,
      lines.length > 501 && `${file} has more than 500 lines`,
      ...lines.map((line, index) => line.length > 120 && `${file}:${index + 1} has more than 120 columns`),
      ...functions.map(([body, name]) => body.split('\n').length > 70 && `${file}: ${name} has more than 70 lines`),
    ];
  });
  assert.deepEqual(problems.filter(Boolean), []);
});
