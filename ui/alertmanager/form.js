/**
 * The form of a silence.
 *
 * *Invariants:* its preview comes from the node, and never shows the answer to other matchers; saving it twice makes
 * one silence, and never undoes a colleague's change.
 * *Not here:* extending and expiring (silences.js).
 */

import { h, useLayoutEffect, useRef, useState } from '../vendor/libs.js';
import { ApiError, call, request, session, useLoad } from '../core/api.js';
import { formatCount } from '../core/format.js';
import { href, navigate, now, param, params, preference, zone } from '../core/state.js';
import { formatMoment, parseTime, secondsOf, toEditable, toRfc3339 } from '../core/time.js';
import { hasRole, useAction } from '../parts/actions.js';
import { Failure, loaded, Notice, Pager } from '../parts/content.js';
import { Button, Checkbox, Form, Segments, TextField } from '../parts/controls.js';
import { useDraft } from '../parts/draft.js';
import { Card } from '../parts/figures.js';
import { isAcknowledgement, matchersOfSilence, parseEnd, readMatchers, toFilter, withOwnTeams } from './model.js';
import { alertTable } from './parts.js';

/** @typedef {import('./model.js').Silence} Silence */

const PREVIEW_ROWS = 10;
/** @type {import('../parts/params.js').Options} */
const DURATIONS = ['1h', '2h', '4h', '1d', '1w'].map((text) => [text, text]);
const lastAuthor = preference('author', '');
/** An old draft would silence the wrong alerts. */
const DRAFT_SECONDS = 3600;

/**
 * Returns the id, which is new if the change replaced the silence. The node refuses it if the silence has changed since
 * `updatedAt`, and creates at most one silence for a `key`.
 * @param {Partial<Silence>} silence @param {string} key @param {import('../core/api.js').CallOptions} options
 * @returns {Promise<string>}
 */
export async function saveSilence({ updatedAt, ...silence }, key, options) {
  const response = await request('/alertmanager/api/v2/silences', { if_version: updatedAt, idempotency_key: key },
    { ...options, method: 'POST', contentType: 'application/json', body: JSON.stringify(silence) });
  return (await response.json()).silenceID;
}

/** @param {{filter: string[], acknowledges: boolean}} props */
function Preview({ filter, acknowledges }) {
  const [page, setPage] = useState({ of: '', offset: 0 });
  const remark = !acknowledges && 'and mutes those that fire later';
  const offset = page.of === filter.join() ? page.offset : 0;
  /** @type {import('../core/api.js').Load<import('./model.js').Alerts & {of: string}>} */
  const load = useLoad(async (signal) =>
    ({ ...await call('alertmanager/alerts', { filter, offset, limit: PREVIEW_ROWS }, { signal }), of: filter.join() }),
  [filter, offset], { live: 'poll', delayMs: 250 });
  return loaded({ ...load, data: load.data?.of === filter.join() ? load.data : undefined }, ({ total, alerts, of }) =>
    h(Card, { title: `It matches ${formatCount(total, 'firing alert')}`, remark },
      total > 0 && alertTable('Matching alerts', alerts),
      h(Pager, { offset, total, size: PREVIEW_ROWS, onChange: (next) => setPage({ of, offset: next }) })));
}

/** The fields, from a silence or else from the URL. @param {Silence} [silence] */
function initialFields(silence) {
  const editable = (/** @type {string} */ time) => toEditable(secondsOf(time), zone.value);
  return {
    match: (silence ? matchersOfSilence(silence) : params('match')).join('\n'),
    start: silence ? editable(silence.startsAt) : 'now',
    end: silence ? editable(silence.endsAt) : param('for', '2h'),
    comment: silence?.comment ?? param('why'),
    author: session.value?.user || lastAuthor.value || silence?.createdBy || '',
    acknowledges: silence ? isAcknowledgement(silence) : param('until') === 'resolved',
    key: newKey(),
    sent: /** @type {{text: string, start: number, end: number} | undefined} */ (undefined),
  };
}

/** Without TLS, browsers have no randomUUID. */
function newKey() {
  return crypto.getRandomValues(new Uint32Array(4)).join('-');
}

/** @typedef {ReturnType<typeof initialFields>} Fields */

/** The meaning of the fields, and their errors. @param {Fields} fields */
function readFields({ sent, ...fields }) {
  const { matchers, error } = readMatchers(fields.match);
  // The node recognises a repeat by its values, so “2h” keeps the end of the first attempt until a field changes.
  const text = JSON.stringify(fields);
  const repeat = sent?.text === text && sent.end > now() ? sent : undefined;
  const start = repeat?.start ?? parseTime(fields.start.trim(), now(), zone.value) ?? 0;
  const from = Math.max(start, now());
  const end = repeat?.end ?? parseEnd(fields.end.trim(), from, now(), zone.value) ?? 0;
  const errors = {
    match: error ?? (matchers.length > 0 ? '' : 'Write at least one matcher.'),
    start: start ? '' : 'Write now, now+1h or 2026-12-22 12:54.',
    end: end > from ? '' : 'Write 2h, or a future time after the start.',
    comment: fields.comment.trim() ? '' : 'Say why, for those on call after you.',
    author: fields.author.trim() ? '' : 'Write your name.',
  };
  return { matchers, start, end, errors, text };
}

/** @param {Fields} fields @param {ReturnType<typeof readFields>} read @param {Silence} [edited] */
function toSilence({ acknowledges, author, comment }, { matchers, start, end }, edited) {
  const until = acknowledges ? 'resolved' : edited && isAcknowledgement(edited) && 'end';
  return {
    id: edited?.id, updatedAt: edited?.updatedAt, createdBy: author, comment,
    annotations: { ...edited?.annotations, ...until && { until } },
    matchers: matchers.map(({ name, op, value }) => ({ name, value, isRegex: op[1] === '~', isEqual: op[0] === '=' })),
    startsAt: toRfc3339(start), endsAt: toRfc3339(end),
  };
}

/** @param {{silence?: Silence}} props the one to edit */
export function SilenceForm({ silence }) {
  const [initial] = useState(() => initialFields(silence));
  const subject = silence ? [silence.id, silence.updatedAt]
    : [initial.match, initial.end, initial.comment, initial.acknowledges];
  const { fields, notice, change, forget } = useDraft(['silence', zone.value, ...subject], initial, DRAFT_SECONDS);
  const [wasSubmitted, setSubmitted] = useState(false);
  const saving = useAction('Save the silence');
  const card = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => card.current?.querySelectorAll('textarea')[initial.match ? 1 : 0].focus(), []);
  const { matchers, end, errors } = readFields(fields);
  const isKeyUsed = (/** @type {unknown} */ error) => !silence && error instanceof ApiError && error.status === 409;
  const { acknowledges } = fields;
  /** @param {keyof typeof errors} name @param {string} label @param {number} [rows] */
  const field = (name, label, rows) => h(TextField, {
    label, rows, value: fields[name], error: wasSubmitted || fields[name] ? errors[name] : '',
    onInput: (text) => change({ [name]: text }),
  });
  const onSubmit = () => {
    setSubmitted(true);
    // The clock has moved on since the form was drawn.
    const read = readFields(fields);
    if (Object.values(read.errors).some(Boolean)) return;
    lastAuthor.value = fields.author;
    // With these in the draft, a repeat after a reload is the same request too.
    change({ key: fields.key, sent: { text: read.text, start: read.start, end: read.end } });
    // Another start, even by the milliseconds that the field lacks, would replace the silence.
    const sameStart = silence && fields.start === initial.start && { startsAt: silence.startsAt };
    saving.run(async (options) => {
      const saved = saveSilence({ ...toSilence(fields, read, silence), ...sameStart }, fields.key, options);
      const id = await saved.catch((error) => {
        if (isKeyUsed(error)) change({ key: newKey() });
        throw error;
      });
      forget();
      return id;
    }, (id) => navigate(href('silences', { id: String(id) }), { replace: true }));
  };
  return h(Form, { onSubmit, class: 'stack silence-form' },
    !hasRole('write') && h(Notice, { level: 'warning' }, 'Saving a silence needs the role write.'),
    h('section', { class: 'card padded stack', ref: card }, h('h2', null, silence ? 'Edit the silence' : 'New silence'),
      notice,
      field('match', 'Matchers, one per line', Math.max(2, fields.match.split('\n').length)),
      field('comment', 'Reason', 2), !session.value?.fixedAuthor && field('author', 'Author'),
      h('div', { class: 'field-row' }, field('start', 'Start'), field('end', 'Duration or end')),
      h('div', { class: 'bar' },
        h(Segments, {
          label: 'Usual durations', value: fields.end, options: DURATIONS,
          onChange: (text) => change({ end: text }),
        }),
        !errors.end && h('span', { class: 'muted' }, `Ends ${formatMoment(end, zone.value)}`)),
      h(Checkbox, {
        label: 'Only what fires now, until it ends', checked: acknowledges,
        onChange: (checked) => change({ acknowledges: checked }),
      }),
      saving.error && h(Failure, { error: saving.error }),
      isKeyUsed(saving.error) && h('p', null, 'That one stays in force. Save again to create this one as well.'),
      h('div', { class: 'bar' },
        h(Button, { kind: 'primary', submit: true, disabled: saving.busy || !hasRole('write') }, 'Save the silence'),
        h(Button, { href: href('silences', { id: silence?.id }), onClick: forget }, 'Cancel'))),
    matchers.length > 0
      && h(Preview, { filter: toFilter(withOwnTeams(matchers, session.value?.writeSelectors)), acknowledges }));
}
