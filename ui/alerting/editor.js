/**
 * Adds, changes and deletes one rule through the configuration API.
 *
 * *Invariants:* the API replaces whole groups, so a group is read again, and written only if it still has that version;
 * a rule that has changed since it was opened is not overwritten; what was typed stays until it is saved or cancelled.
 * *Not here:* the conversion between fields and rules (definition.js); trials (trial.js).
 */

import { Fragment, h, useState } from '../vendor/libs.js';
import { ApiError, call, rebased, request, useLoad } from '../core/api.js';
import { syntaxProblem } from '../core/promql.js';
import { href, hrefWith, minute, navigate, param } from '../core/state.js';
import { parseDuration } from '../core/time.js';
import { QueryField } from '../editor/field.js';
import { QueryGraph } from '../graph/graph.js';
import { Confirm, useAction } from '../parts/actions.js';
import { Failure, loaded } from '../parts/content.js';
import { Button, Form, Segments, TextField } from '../parts/controls.js';
import { useDraft } from '../parts/draft.js';
import { findDefinition, fromFields, isSameRule, replaceRule, resultError, toFields } from './definition.js';
import { rangeAround } from './model.js';
import { Trial } from './trial.js';

/** @typedef {import('../core/api.js').CallOptions} CallOptions */
/** @typedef {import('./definition.js').Definition} Definition */
/** @typedef {import('./definition.js').Group & {version: string}} Group */
/** @typedef {import('./definition.js').Fields & Record<'file' | 'group' | 'interval', string>} Fields */
/** @typedef {{file: string, group: Group, definition: Definition}} Stored */
/** @typedef {{definition: Definition, interval?: number, offset?: string}} Attempt */

const DRAFT_SECONDS = 30 * 86_400;

/** @param {string[]} names a namespace, and perhaps a group */
function pathOf(...names) {
  const dots = names.find((name) => /^\.\.?$/.test(name));
  if (dots) throw new Error(`A browser cannot address “${dots}”. Choose another name.`);
  return `/config/v1/rules/${names.map(encodeURIComponent).join('/')}`;
}

/**
 * A group; one without rules if it does not exist.
 * @param {string} file @param {string} name @param {CallOptions} options @returns {Promise<Group>}
 */
async function readGroup(file, name, options) {
  try {
    const { data, version } = await (await request(pathOf(file, name), { format: 'json' }, options)).json();
    return { ...data, version };
  } catch (error) {
    if (error instanceof ApiError && error.status === 404) return { name, rules: [], version: '0' };
    throw error;
  }
}

/**
 * The API accepts no group without rules, so such a group is deleted.
 * @param {string} file @param {Group} group @param {CallOptions} options
 */
function writeGroup(file, { version, ...group }, options) {
  const params = { if_version: version };
  if (group.rules.length === 0) return request(pathOf(file, group.name), params, { ...options, method: 'DELETE' });
  // JSON is YAML.
  const body = JSON.stringify(group);
  return request(pathOf(file), params, { ...options, method: 'POST', body, contentType: 'application/yaml' });
}

/** @param {import('./model.js').Rule | undefined} rule @param {CallOptions} options @returns {Promise<Stored>} */
async function readStored(rule, options) {
  const group = rule && await readGroup(rule.file, rule.group, options);
  const definition = group && findDefinition(group, rule);
  if (!definition) throw new Error('The rule cannot be edited here: it has changed, or comes from a file.');
  return { file: rule.file, group, definition };
}

/** Whether only rule files define a namespace, or a group in it. @param {string} file @param {string} group */
async function isFromFile(file, group) {
  /** @type {{groups: import('./model.js').RuleGroup[]}} */
  const { groups } = file || group ? await call('alerting/groups', { file, group }) : { groups: [] };
  return groups.length > 0 && groups.every(({ origin }) => origin === 'file');
}

/** The node's objection to a query; empty if there is none. @param {string} query */
async function queryError(query) {
  try {
    return resultError(await call('parse_query', { query }, { method: 'POST' }));
  } catch (error) {
    if (!(error instanceof ApiError && error.status === 400)) throw error;
    return syntaxProblem(query, error.message)?.message ?? error.message;
  }
}

/**
 * The rule as the node reads the fields. It is complete only if there are no errors.
 * @param {Fields} fields @param {boolean} isSaving a trial needs neither name nor group
 * @returns {Promise<{definition: Definition, errors: Partial<Fields>}>}
 */
async function readFields(fields, isSaving) {
  const { labels, annotations, hold, keep, interval } = fields;
  const ofAlert = fields.type === 'alert' && { annotations, for: hold.trim(), keep_firing_for: keep.trim() };
  const { errors, ...mappings } =
    await call('alerting/parse_fields', { labels, interval: interval.trim(), ...ofAlert }, { method: 'POST' });
  const missing = (/** @type {string} */ text, /** @type {string} */ what) =>
    (isSaving && !text.trim() ? `The rule needs a ${what}.` : '');
  const isTaken = isSaving && fields.file && fields.group && await isFromFile(fields.file, fields.group);
  return {
    definition: fromFields(fields, mappings),
    errors: {
      labels: errors.labels, annotations: errors.annotations, interval: errors.interval,
      hold: errors.for, keep: errors.keep_firing_for,
      name: missing(fields.name, 'name'), file: missing(fields.file, 'namespace'),
      query: fields.query.trim() ? await queryError(fields.query) : 'The rule needs a query.',
      group: isTaken ? 'This group comes from a file. Edit that, or choose another.' : missing(fields.group, 'group'),
    },
  };
}

/**
 * The group as it will be after saving, without the change of the rule.
 * @param {Fields} fields @param {Stored | undefined} stored @param {CallOptions} options
 */
async function targetGroup({ file, group: name, interval }, stored, options) {
  const group = await readGroup(file, name, options);
  return interval === (stored?.group.interval ?? '') ? group : { ...group, interval: interval.trim() || undefined };
}

/**
 * The rule with the labels and times that its group gives it.
 * @param {Definition} definition @param {Fields} fields @param {Stored | undefined} stored @param {CallOptions} options
 * @returns {Promise<Attempt>}
 */
async function toAttempt(definition, fields, stored, options) {
  const group = fields.file && fields.group ? await targetGroup(fields, stored, options) : undefined;
  const interval = parseDuration(group?.interval ?? fields.interval.trim()) || undefined;
  return {
    definition: { ...definition, labels: { ...group?.labels, ...definition.labels } },
    interval, offset: group?.query_offset ?? group?.evaluation_delay ?? group?.eval_delay,
  };
}

/**
 * @param {{fields: Fields, errors: Partial<Fields>, isNew: boolean, onChange: (change: Partial<Fields>) => void,
 *   onEnter: () => void}} props
 */
function RuleFields({ fields, errors, isNew, onChange, onEnter }) {
  /** @type {(name: keyof Fields, label: string, placeholder: string, rows?: number) => import('preact').VNode<any>} */
  const field = (name, label, placeholder, rows) => h(TextField, {
    key: name, label, placeholder, rows, value: fields[name], error: errors[name],
    onInput: (text) => onChange({ [name]: text }),
  });
  const isAlert = fields.type === 'alert';
  return h(Fragment, null,
    h('div', null, h(Segments, {
      label: 'Type', value: fields.type, options: [['alert', 'Alerting'], ['record', 'Recording']],
      onChange: (type) => onChange({ type }),
    })),
    field('name', 'Name', isAlert ? 'TargetDown' : 'job:requests:rate5m'),
    h('div', { class: 'field' }, h('span', { class: 'muted small' }, 'Query'),
      h(QueryField, { label: 'Query', value: fields.query, onInput: (query) => onChange({ query }), onEnter }),
      errors.query && h('p', { class: 'critical small', role: 'alert' }, errors.query)),
    isAlert && h('div', { class: 'field-row' }, field('hold', 'For', '0s'), field('keep', 'Keep firing for', '0s')),
    field('labels', 'Labels', isAlert ? 'severity: warning' : 'team: payments', 2),
    isAlert && field('annotations', 'Annotations', 'summary: "{{ $labels.instance }} is down"', 3),
    h('div', { class: 'field-row' }, isNew && [field('file', 'Namespace', ''), field('group', 'Group', '')],
      field('interval', 'Group interval', isNew ? 'unchanged' : 'default')));
}

/** @param {Attempt} attempt */
function Preview(attempt) {
  const { expr: query, record } = attempt.definition;
  return record === undefined ? h(Trial, attempt)
    : h(QueryGraph, { label: 'Graph of the query', query, range: rangeAround([], minute.value) });
}

/** @param {{stored?: Stored, file?: string, group?: string}} props */
function RuleForm({ stored, file = '', group = '' }) {
  const initial = {
    ...toFields(stored?.definition ?? { expr: param('q') }), file: stored?.file ?? file,
    group: stored?.group.name ?? group, interval: stored?.group.interval ?? '',
  };
  // The draft of a new rule returns from whichever group the form is opened.
  const { fields, notice, change, forget } = useDraft(['rule', stored ? initial : param('q')],
    { ...initial, sent: /** @type {Definition[]} */ ([]) }, DRAFT_SECONDS);
  const [errors, setErrors] = useState(/** @type {Partial<Fields>} */ ({}));
  const [tried, setTried] = useState(/** @type {{attempt: Attempt, fields: Fields} | undefined} */ (undefined));
  const { busy, error, run } = useAction(`Save or try the rule ${fields.name}`);
  const validRule = async (/** @type {boolean} */ isSaving) => {
    const read = await readFields(fields, isSaving);
    setErrors(read.errors);
    return Object.values(read.errors).some(Boolean) ? undefined : read.definition;
  };
  const onTry = () => run(async (options) => {
    const definition = await validRule(false);
    if (definition) setTried({ attempt: await toAttempt(definition, fields, stored, options), fields });
  });
  const onSave = () => run(async (options) => {
    const definition = await validRule(true);
    if (!definition) return false;
    await rebased(async () => {
      const target = await targetGroup(fields, stored, options);
      // An earlier attempt may have arrived although its answer did not. This one then replaces it.
      // A new rule of another name may have been typed over an old draft.
      const sent = fields.sent.filter(({ alert, record }) => stored || (alert ?? record) === fields.name.trim());
      const arrived = sent.findLast((earlier) => target.rules.some((rule) => isSameRule(rule, earlier)));
      const changed = replaceRule(target, arrived ?? stored?.definition, definition);
      change({ sent: [...fields.sent, definition] });
      await writeGroup(fields.file, changed, options);
    });
    forget();
    return true;
  }, (saved) => saved && navigate(href('rules', { file: fields.file, group: fields.group, origin: 'api' })));
  const onChange = (/** @type {Partial<Fields>} */ changes) => {
    change(changes);
    setErrors((current) => ({ ...current, ...Object.fromEntries(Object.keys(changes).map((name) => [name, ''])) }));
  };
  // Enter tries the rule: saving it may wake somebody.
  return h('div', { class: 'rule-editor' },
    h(Form, { class: 'card padded stack', onSubmit: onTry },
      h('h2', null, stored ? `Edit a rule of ${stored.file} / ${stored.group.name}` : 'New rule'),
      notice,
      h(RuleFields, { fields, errors, isNew: !stored, onChange, onEnter: onTry }),
      error && h(Failure, { error }),
      h('div', { class: 'bar', 'aria-busy': busy },
        h(Button, { submit: true }, 'Try'), h(Button, { kind: 'primary', onClick: onSave }, 'Save'),
        h(Button, { kind: 'bare', href: hrefWith({ new: null, edit: null, q: null }), onClick: forget }, 'Cancel'))),
    h('section', { class: 'card padded stack', 'aria-label': 'Trial' }, h('h2', null, 'On past data'),
      tried && tried.fields !== fields
        && h('p', { class: 'warning small' }, 'The rule has changed since. Try it again.'),
      tried ? h(Preview, tried.attempt)
        : h('p', { class: 'muted' }, 'Try shows when the rule would have fired. It saves nothing.')));
}

/** The form for the rule with an id, or for a new one if it is empty. @param {{id: string}} props */
export function Editor({ id }) {
  const load = useLoad(async (signal) => {
    const [file, group] = [param('file'), param('group')];
    if (!id) return await isFromFile(file, group) ? {} : { file, group };
    const { rules } = await call('alerting/rules', { rule: id }, { signal });
    return { stored: await readStored(rules.at(0), { signal }) };
  }, [id]);
  return loaded(load, (props) => h(RuleForm, props));
}

/** @param {{rule: import('./model.js').Rule, onClose: () => void, onDeleted: () => void}} props */
export function DeleteDialog({ rule, onClose, onDeleted }) {
  const run = (/** @type {CallOptions} */ options) => rebased(async () => {
    const { file, group, definition } = await readStored(rule, options);
    await writeGroup(file, replaceRule(group, definition, undefined), options);
  });
  const effect = rule.type === 'alerting' ? 'Its alerts end at once.' : 'Its series get no new samples.';
  return h(Confirm, { title: `Delete ${rule.name}`, verb: 'Delete the rule', run, onClose, onDone: onDeleted },
    h('p', null, `${effect} Stored samples stay.`));
}
