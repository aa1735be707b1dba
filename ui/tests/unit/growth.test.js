/** The commands that add nodes. */

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { growthCommands } from '../../cluster/health.js';

/** @param {string} nodeAuthentication @param {Record<string, string>} flags */
const offered = (nodeAuthentication, flags, name = 'n1') =>
  growthCommands(/** @type {any} */ ({ nodes: [{ name, grpc: '127.0.0.1:9095' }], nodeAuthentication }), flags);

test('a node without logins needs only its address', () => {
  const { secret, commands } = offered('none', { 'web-config-file': '', 'enable-push-api': 'true' }, 'n2');
  assert.equal(secret, undefined);
  assert.match(commands[0], /--node-name n3 .* --join 127.0.0.1:9095$/);
});

test('new nodes get the logins, the secret and the closed APIs of the first', () => {
  const flags = { 'web-config-file': '/my web.yml', 'cluster-secret-file': '/secret', 'enable-push-api': 'false' };
  const { secret, commands } = offered('secret', flags);
  assert.equal(secret, undefined);
  assert.match(commands[1], /--web-config-file='\/my web.yml' --cluster-secret-file=\/secret --enable-push-api=false$/);
});

test('a node with logins and no secret gets one first', () => {
  const { secret, commands } = offered('closed', { 'web-config-file': '/web.yml', 'cluster-secret-file': '' });
  assert.match(String(secret?.create), /openssl rand -hex 32/);
  assert.ok(secret && commands.every((command) => command.endsWith(secret.flag)));
});
