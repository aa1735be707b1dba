/** The screen Rules. */

import assert from 'node:assert/strict';
import { join } from 'node:path';
import { checkScreen, settled, suite } from '../support/browser.js';
import { evaluateOnce, loseAnswer, steady } from '../support/incident.js';
import { eventually, samples } from '../support/node.js';

const QUEUES = {
  name: 'queues', interval: '1m', query_offset: '5s', limit: 100, labels: { team: 'mail' },
  rules: [
    {
      alert: 'QueueLong', expr: 'queue_length > 100', labels: { severity: 'warning' },
      annotations: { description: 'Two: lines\n  of text\n', summary: '{{ $labels.queue }} is long' },
    },
    { record: 'job:queue_length:sum', expr: 'sum(queue_length)' },
    { alert: 'QueueShare', expr: 'queue_length / on () queue_length > 0.5' },
  ],
};

const { node, pageTest } = suite(async (node) => {
  // Three spikes of 20 minutes, and one of 3 minutes.
  const isSpike = (/** @type {number} */ minute) =>
    (minute % 60 >= 20 && minute % 60 < 40) || (minute >= 50 && minute < 53);
  await node.write([
    {
      labels: { __name__: 'wait_seconds', job: 'mail' }, samples: samples(180, (minute) => (isSpike(minute) ? 3 : 0.4)),
    },
    steady('queue_length', { queue: 'in' }, 300), steady('queue_length', { queue: 'out' }, 20),
  ]);
  await evaluateOnce(node, [['mail', QUEUES]], ({ firing, failing }) => firing + failing === 2);
}, { config: { rule_files: [join(import.meta.dirname, '../support/rules.yml')], rule_files_tenant: 'files' } });

/** @param {string} path @param {string} [tenant] */
async function storedGroup(path, tenant) {
  return (await (await node.fetch(`/prometheus/config/v1/rules/${path}?format=json`, { tenant })).json()).data;
}

pageTest('groups and a rule fit both sizes and themes', async (page) => {
  await page.goto('rules');
  await page.getByText('3 rules, 1 failing, 1 alert firing').waitFor();
  await checkScreen(page, 'rule groups');
  await page.getByRole('link', { name: 'mail / queues' }).click();
  await page.getByRole('row').filter({ hasText: 'QueueShare' }).getByText('found duplicate series').waitFor();
  await page.getByRole('link', { name: 'QueueLong' }).click();
  await page.getByRole('group', { name: 'Graph of QueueLong' }).waitFor();
  await checkScreen(page, 'rule');
  await page.getByRole('link', { name: 'See its alerts' }).click();
  await page.getByRole('region', { name: 'QueueLong' }).getByText('in is long').waitFor();
});

pageTest('a new rule is checked, tried on past data and saved', async (page) => {
  await page.goto(`rules?new=1&q=${encodeURIComponent('wait_seconds{job="mail" > 1')}`);
  await page.locator('.cm-content').waitFor();
  await page.getByLabel('For', { exact: true }).fill('5 minutes');
  await page.getByRole('button', { name: 'Save' }).click();
  for (const text of ['needs a name.', 'needs a group', '} is missing', '"5 minutes" is not a duration']) {
    await page.getByRole('alert').filter({ hasText: text }).waitFor();
  }
  for (const [query, text] of [['x[5m]', 'the range'], ['"a"', 'not a string'], ['(x[5m:])', 'the range']]) {
    await page.getByRole('textbox', { name: 'Query' }).press('Control+a');
    await page.keyboard.insertText(query);
    await page.getByRole('button', { name: 'Save' }).click();
    await page.getByRole('alert').filter({ hasText: text }).waitFor();
  }
  await page.getByRole('textbox', { name: 'Query' }).press('Control+a');
  await page.keyboard.insertText('wait_seconds > 1');
  await page.getByLabel('For', { exact: true }).fill('5m');
  await page.getByLabel('Labels').fill('severity: page');
  await page.getByRole('button', { name: 'Try' }).click();
  await page.getByText(/In the last 7 days it would have fired 3 times, for 45\smin/).waitFor();
  await page.getByRole('group', { name: 'Graph of the trial' }).locator('.plot canvas').waitFor();
  await checkScreen(page, 'new rule');
  assert.equal((await node.get('alerting/rules?search=wait_seconds')).total, 0);

  await page.getByLabel('Name', { exact: true }).fill('WaitLong');
  await page.getByLabel('Namespace').fill('a/b');
  await page.getByLabel('Group', { exact: true }).fill('waits');
  await page.getByLabel('Annotations').fill('summary: "{{ nothing }}"');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('alert').filter({ hasText: 'function "nothing" not defined' }).waitFor();
  await page.getByLabel('Annotations').fill('');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('link', { name: 'WaitLong' }).click();
  assert.deepEqual(await storedGroup('a%2Fb/waits'),
    {
      name: 'waits', rules: [{ alert: 'WaitLong', expr: 'wait_seconds > 1', for: '5m', labels: { severity: 'page' } }],
    });

  await page.getByRole('button', { name: 'Delete' }).click();
  await page.getByRole('button', { name: 'Delete the rule' }).click();
  await page.getByText('No rule passes the filter').waitFor();
  await assert.rejects(storedGroup('a%2Fb/waits'), /404/);
}, { allow: [/status of 400.*(parse_query|config\/v1)/, /status of 404.*waits/] });

pageTest('an edit keeps the rest of the group, and does not overwrite that of somebody else', async (page) => {
  const [long, sum, share] = QUEUES.rules;
  await node.setRules('mail', QUEUES, 'edits');
  const edit = async (/** @type {string} */ hold) => {
    await page.getByRole('link', { name: 'QueueLong' }).click();
    await page.getByRole('link', { name: 'Edit' }).click();
    await page.getByLabel('For', { exact: true }).fill(hold);
  };
  await page.goto('rules?t=edits&file=mail&group=queues');
  await edit('10m');
  await node.setRules('mail', { ...QUEUES, rules: [share, long, sum] }, 'edits');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('table', { name: 'Rules' }).waitFor();
  assert.deepEqual(await storedGroup('mail/queues', 'edits'),
    { ...QUEUES, rules: [share, { ...long, for: '10m' }, sum] });

  await edit('20m');
  await node.setRules('mail', QUEUES, 'edits');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('alert').filter({ hasText: 'changed or removed in the meantime' }).waitFor();
  assert.equal(await page.getByLabel('For', { exact: true }).inputValue(), '20m');
  assert.deepEqual(await storedGroup('mail/queues', 'edits'), QUEUES);
});

pageTest('a slow save stays in its tenant, and reports a refusal after the form has gone', async (page) => {
  await node.setRules('mail', QUEUES, 'slow');
  /** Saves a rule, and goes to another tenant before the group has been read. @param {string} labels */
  const saveAndLeave = async (labels) => {
    /** @type {import('playwright-core').Route[]} */
    const held = [];
    await page.goto('rules?t=slow&new=1&file=mail&group=queues&q=up');
    await page.route('**/mail/queues?*', (route) => { held.push(route); }, { times: 1 });
    await page.getByLabel('Name', { exact: true }).fill('Added');
    await page.getByLabel('Labels').fill(labels);
    await page.getByRole('button', { name: 'Save' }).click();
    await eventually('the page reads the group', () => held.length > 0);
    await page.getByRole('button', { name: 'Tenant: slow' }).click();
    await page.getByRole('link', { name: 'anonymous' }).click();
    await page.getByRole('button', { name: 'Tenant: anonymous' }).waitFor();
    await Promise.all([page.waitForResponse('**/rules/mail?*'), held[0].continue()]);
  };
  await saveAndLeave('a: b');
  assert.equal((await storedGroup('mail/queues', 'slow')).rules.at(-1).alert, 'Added');
  assert.deepEqual(await storedGroup('mail/queues'), QUEUES);
  await settled(page);
  assert.match(await page.evaluate(() => location.search), /new=1/);

  await saveAndLeave('a: "{{ nothing }}"');
  await page.getByRole('alert').filter({ hasText: /the rule Added” failed: .*"nothing" not defined/s }).waitFor();
}, { allow: [/status of 400.*config\/v1/] });

pageTest('a rule from a file can be tried, but not changed', async (page) => {
  await page.goto('rules?t=files&search=TargetDown');
  await page.getByRole('link', { name: 'TargetDown' }).click();
  await page.getByText('To change it, edit that file').waitFor();
  await page.getByRole('button', { name: 'Try' }).click();
  await page.getByText('In the last 7 days it would not have fired').waitFor();
  assert.equal(await page.locator('.actions').getByText(/Edit|Delete/).count(), 0);
});

pageTest('a new rule cannot join a group from a file', async (page) => {
  const { groups: [{ file, name }] } = await node.get('alerting/groups', 'files');
  const [namespace, group] = [page.getByLabel('Namespace'), page.getByLabel('Group', { exact: true })];
  await page.goto('rules?new=1&file=mail&group=queues');
  assert.deepEqual([await namespace.inputValue(), await group.inputValue()], ['mail', 'queues']);
  await page.goto(`rules?${new URLSearchParams({ t: 'files', new: '1', q: 'up', file, group: name })}`);
  assert.deepEqual([await namespace.inputValue(), await group.inputValue()], ['', '']);
  await page.getByLabel('Name', { exact: true }).fill('Twin');
  await namespace.fill(file);
  await group.fill(name);
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('alert').filter({ hasText: 'This group comes from a file' }).waitFor();
  assert.doesNotMatch(JSON.stringify(await storedGroup(`${encodeURIComponent(file)}/${name}`, 'files')), /Twin/);
});

pageTest('Rules and Alerts say when evaluation has stopped', async (page) => {
  const notice = page.getByText(/Rules have not been evaluated since .*2020.* alerts are stale/);
  await page.goto('rules');
  await page.getByRole('button', { name: /healthy$/ }).waitFor();
  await page.route('**/alerting/groups?*', async (route) => {
    const json = await (await route.fetch()).json();
    const times = { lastEvaluation: '2020-06-01T10:00:00Z', nextEvaluation: '2020-06-01T10:01:00Z' };
    for (const group of json.data.groups) Object.assign(group, times);
    await route.fulfill({ json });
  });
  await page.reload();
  await notice.waitFor();
  await page.getByText('healthy when last evaluated').waitFor();
  await page.goto('alerts');
  await notice.waitFor();
  await settled(page);
});

pageTest('a trial coarsens a default interval that is too short', async (page) => {
  await page.route('**/alerting/try', (route) => {
    const form = route.request().postData() ?? '';
    return route.continue({ postData: form.includes('interval=') ? form : `${form}&interval=5s` });
  });
  await page.goto('rules?new=1&q=wait_seconds>1');
  await page.getByRole('button', { name: 'Try', exact: true }).click();
  await page.getByText(/instead of every 5.s/).waitFor();
}, { allow: [/status of 400/] });

pageTest('a new group waits while the mouse is over the list', async (page) => {
  await node.setRules('mail', QUEUES, 'calm');
  await page.clock.install();
  await page.goto('rules?t=calm');
  const link = page.getByRole('link', { name: 'mail / queues' });
  await link.waitFor();
  await node.setRules('chat', QUEUES, 'calm');
  await link.evaluate((element) => setInterval(() =>
    element.dispatchEvent(new PointerEvent('pointermove', { bubbles: true, pointerType: 'mouse' })), 500));
  await page.clock.runFor(16_000);
  await page.getByRole('status').getByText('1 new').waitFor();
  assert.equal(await page.locator('.row-link').count(), 1);
  await page.getByRole('button', { name: 'Alerting' }).dispatchEvent('click');
  await page.getByRole('link', { name: 'QueueLong' }).nth(1).waitFor();
});

pageTest('a draft outlasts its form, in its own tenant, until it is cancelled', async (page) => {
  const name = page.getByLabel('Name', { exact: true });
  await page.goto('rules?new=1');
  await name.fill('Unsaved');
  await page.getByRole('link', { name: 'Queries' }).click();
  await page.goBack();
  await page.getByText('Your unsaved changes are restored').waitFor();
  await page.goto('rules?new=1&t=files');
  assert.equal(await name.inputValue(), '');
  await page.goto('rules?new=1');
  assert.equal(await name.inputValue(), 'Unsaved');
  await page.getByRole('link', { name: 'Cancel' }).click();
  await page.getByRole('link', { name: 'New rule' }).click();
  assert.equal(await name.inputValue(), '');
});

pageTest('groups of one name from a file and from the API stay apart', async (page) => {
  const { groups: [{ file, name }] } = await node.get('alerting/groups?origin=file', 'files');
  await node.setRules(file, { name, rules: [{ alert: 'Namesake', expr: 'none' }] }, 'files');
  await page.goto('rules?t=files');
  await page.getByRole('row', { name: /API$/ }).getByRole('link', { name: `${file} / ${name}` }).click();
  await page.getByRole('link', { name: 'Namesake' }).waitFor();
  assert.equal(await page.getByRole('link', { name: 'TargetDown' }).count(), 0);
});

pageTest('pasted labels mean what they mean in a rule file, and an error stands at its field', async (page) => {
  const save = page.getByRole('button', { name: 'Save' });
  await page.goto('rules?t=pasted&new=1&file=db&group=db&q=up');
  await page.getByLabel('Name', { exact: true }).fill('Pasted');
  await page.getByLabel('Labels').fill('severity: page\n  team: db');
  await save.click();
  await page.locator('.field', { hasText: 'Labels' }).getByText(/line 2.*same indentation/).waitFor();
  await page.getByLabel('Labels').fill('    team:     db \n    severity: page  # wakes somebody\n');
  await page.getByLabel('Annotations').fill('description: |\n  One\n  two\n');
  await save.click();
  await page.getByRole('link', { name: 'Pasted' }).waitFor();
  const [{ labels, annotations }] = (await storedGroup('db/db', 'pasted')).rules;
  assert.deepEqual([labels, annotations], [{ severity: 'page', team: 'db' }, { description: 'One\ntwo\n' }]);
}, { allow: [/status of 404.*db/] });

pageTest('a duration in the wrong order is an error of its field', async (page) => {
  await page.goto('rules?t=order&new=1&file=db&group=db&q=up');
  await page.getByLabel('Name', { exact: true }).fill('Late');
  await page.getByLabel('For', { exact: true }).fill('30s5m');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.locator('.field', { has: page.getByLabel('For', { exact: true }) }).getByText('not a duration').waitFor();
});

pageTest('any stored text survives an edit of another field', async (page) => {
  const texts = [
    '', ' a', 'a ', 'a: b', 'a:', 'a #b', 'null', '~', '010', '- a', '*a', '"a"', "'a'", '“a”', '{{ $value }}',
    '\\d', '|', '😀', 'a\tb', 'a\x7f\x85\u2028b', 'a\r\nb', 'a\n\n  b: #c\n', 'a\nb', 'a\n', 'a\n\n',
    ' a\nb', 'a\n \nb', 'a\n---\nb ',
  ];
  const annotations = { ...Object.fromEntries(texts.entries()), 'x: "y"': 'z', '<<': 'z', last: 'a\nb\n' };
  await node.setRules('odd', { name: 'odd', rules: [{ alert: 'Odd', expr: 'none', annotations }] }, 'odd');
  await page.goto('rules?t=odd&file=odd&group=odd');
  await page.getByRole('link', { name: 'Odd', exact: true }).click();
  await page.getByRole('link', { name: 'Edit' }).click();
  await page.getByLabel('For', { exact: true }).fill('1m');
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('table', { name: 'Rules' }).waitFor();
  const { rules } = await storedGroup('odd/odd', 'odd');
  assert.deepEqual(rules, [{ alert: 'Odd', expr: 'none', for: '1m', annotations }]);
});

pageTest('a rule is saved once although answers are lost', async (page) => {
  const save = page.getByRole('button', { name: 'Save' });
  await page.goto('rules?t=lost&new=1&file=db&group=db&q=up');
  await page.getByLabel('Name', { exact: true }).fill('Once');
  for (const hold of ['60s', '90s']) {
    await page.getByLabel('For', { exact: true }).fill(hold);
    await loseAnswer(page, /rules\/db\?/);
    await Promise.all([page.waitForEvent('requestfailed', (request) => request.url().includes('/db?')), save.click()]);
    await page.getByText('The node does not answer').waitFor();
  }
  await page.reload();
  await page.getByLabel('For', { exact: true }).fill('2m');
  await save.click();
  await page.getByRole('table', { name: 'Rules' }).waitFor();
  assert.deepEqual((await storedGroup('db/db', 'lost')).rules, [{ alert: 'Once', expr: 'up', for: '2m' }]);
}, { allow: [/status of 404.*db/, /ERR_FAILED/] });

pageTest('another rule that is typed over an old draft does not replace the rule of that draft', async (page) => {
  const [name, save] = [page.getByLabel('Name', { exact: true }), page.getByRole('button', { name: 'Save' })];
  await page.goto('rules?t=reused&new=1&file=db&group=db&q=up');
  await name.fill('First');
  await loseAnswer(page, /rules\/db\?/);
  await save.click();
  await page.getByText('The node does not answer').waitFor();
  await page.reload();
  await name.fill('Second');
  await save.click();
  await page.getByRole('table', { name: 'Rules' }).waitFor();
  const { rules } = await storedGroup('db/db', 'reused');
  assert.deepEqual(rules, [{ alert: 'First', expr: 'up' }, { alert: 'Second', expr: 'up' }]);
}, { allow: [/status of 404.*db/, /ERR_FAILED/] });

pageTest('a rule that a colleague saves between the read and the write of its group stays', async (page) => {
  const theirs = { alert: 'Theirs', expr: 'none' };
  await page.goto('rules?t=race&new=1&file=db&group=db&q=up');
  await page.getByLabel('Name', { exact: true }).fill('Mine');
  await page.route(/rules\/db(\?|$)/, async (route) => {
    await node.setRules('db', { name: 'db', rules: [theirs] }, 'race');
    await route.continue();
  }, { times: 1 });
  await page.getByRole('button', { name: 'Save' }).click();
  await page.getByRole('table', { name: 'Rules' }).waitFor();
  assert.deepEqual((await storedGroup('db/db', 'race')).rules, [theirs, { alert: 'Mine', expr: 'up' }]);
}, { allow: [/status of 40[49].*db/] });

pageTest('a new rule and an edit each keep their draft', async (page) => {
  const name = page.getByLabel('Name', { exact: true });
  await page.goto('rules?new=1');
  await name.fill('Begun');
  await page.goto('rules?file=mail&group=queues');
  await page.getByRole('link', { name: 'QueueLong' }).click();
  await page.getByRole('link', { name: 'Edit' }).click();
  await name.fill('Renamed');
  await page.goBack();
  await page.getByRole('link', { name: 'New rule' }).click();
  assert.equal(await name.inputValue(), 'Begun');
  await page.goBack();
  await page.getByRole('link', { name: 'Edit' }).click();
  assert.equal(await name.inputValue(), 'Renamed');
  await page.getByRole('button', { name: 'Discard them' }).click();
  assert.equal(await name.inputValue(), 'QueueLong');
});

pageTest('the header of a group goes with its last rule', async (page) => {
  await node.setRules('db', { name: 'db', rules: [{ alert: 'Last', expr: 'none' }] }, 'last');
  await page.goto('rules?t=last&file=db&group=db');
  await page.getByText('Sender wait').waitFor();
  await page.getByRole('link', { name: 'Last' }).click();
  await page.getByRole('button', { name: 'Delete' }).click();
  await page.getByRole('button', { name: 'Delete the rule' }).click();
  await page.getByRole('link', { name: 'Show all groups' }).waitFor();
  await page.getByRole('heading', { name: 'db / db' }).waitFor({ state: 'detached' });
});
