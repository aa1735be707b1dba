/** The form of a silence. Its preview comes from the node, and never shows the answer to other matchers. */

import { h, useLayoutEffect, useRef, useState } from '../vendor/libs.js';
import { call, loginEnded, request, session, useLoad } from '../core/api.js';
import { formatCount } from '../core/format.js';
import { href, navigate, now, param, params, preference, zone } from '../core/state.js';
import { formatMoment, parseTime, secondsOf, toEditable, toRfc3339 } from '../core/time.js';
import { hasRole, useAction } from '../parts/actions.js';
import { Failure, loaded, Notice, Pager } from '../parts/content.js';
import { Button, Checkbox, Form, Segments, TextField } from '../parts/controls.js';
import { Card } from '../parts/figures.js';
import { isAcknowledgement, matchersOfSilence, parseEnd, readMatchers, toFilter, withOwnTeams } from './model.js';
import { alertTable } from './parts.js';

/** @typedef {import('./model.js').Silence} Silence */

const PREVIEW_ROWS = 10;
/** @type {import('../parts/params.js').Options} */
const DURATIONS = ['1h', '2h', '4h', '1d', '1w'].map((text) => [text, text]);
const lastAuthor = preference('author', '');
const draft = preference('silenceDraft', '{}');

/**
 * Returns the id, which is new if the change replaced the silence.
 * @param {Partial<Silence>} silence @param {import('../core/api.js').CallOptions} options @returns {Promise<string>}
 */
export async function saveSilence(silence, options) {
  const response = await request('/alertmanager/api/v2/silences', {},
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

/** The texts of the fields, from a silence or else from the URL. @param {Silence} [silence] */
function initialTexts(silence) {
  const editable = (/** @type {string} */ time) => toEditable(secondsOf(time), zone.value);
  return {
    match: (silence ? matchersOfSilence(silence) : params('match')).join('\n'),
    start: silence ? editable(silence.startsAt) : 'now',
    end: silence ? editable(silence.endsAt) : param('for', '2h'),
    comment: silence?.comment ?? param('why'),
    author: session.value?.user || lastAuthor.value || silence?.createdBy || '',
  };
}

/** The meaning of the fields, and their errors. @param {ReturnType<typeof initialTexts>} texts */
function readTexts(texts) {
  const { matchers, error } = readMatchers(texts.match);
  const start = parseTime(texts.start.trim(), now(), zone.value) ?? 0;
  const from = Math.max(start, now());
  const end = parseEnd(texts.end.trim(), from, now(), zone.value) ?? 0;
  const errors = {
    match: error ?? (matchers.length > 0 ? '' : 'Write at least one matcher.'),
    start: start ? '' : 'Write now, now+1h or 2026-12-22 12:54.',
    end: end > from ? '' : 'Write 2h, or a future time after the start.',
    comment: texts.comment.trim() ? '' : 'Say why, for those on call after you.',
    author: texts.author.trim() ? '' : 'Write your name.',
  };
  return { matchers, start, end, errors };
}

/** @param {{silence?: Silence}} props the one to edit */
export function SilenceForm({ silence }) {
  const [initial] = useState(() => initialTexts(silence));
  // The fields outlast a new login, but nothing else: an old draft would silence the wrong alerts.
  const origin = JSON.stringify([param('t'), initial]);
  /** @type {{texts: typeof initial, acknowledges: boolean} | undefined} */
  const kept = JSON.parse(draft.value)[origin];
  const [texts, setTexts] = useState(kept?.texts ?? initial);
  const [acknowledges, setAcknowledges] =
    useState(kept?.acknowledges ?? (silence ? isAcknowledgement(silence) : param('until') === 'resolved'));
  const unsaved = JSON.stringify(loginEnded.value ? { [origin]: { texts, acknowledges } } : {});
  useLayoutEffect(() => { draft.value = unsaved; }, [unsaved]);
  const [wasSubmitted, setSubmitted] = useState(false);
  const saving = useAction('Save the silence');
  const card = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => card.current?.querySelectorAll('textarea')[initial.match ? 1 : 0].focus(), []);
  const { matchers, end, errors } = readTexts(texts);
  /** @param {keyof typeof texts} name @param {string} label @param {number} [rows] */
  const field = (name, label, rows) => h(TextField, {
    label, rows, value: texts[name], error: wasSubmitted || texts[name] ? errors[name] : '',
    onInput: (text) => setTexts({ ...texts, [name]: text }),
  });
  const onSubmit = () => {
    setSubmitted(true);
    // The clock has moved on since the form was drawn.
    const read = readTexts(texts);
    if (Object.values(read.errors).some(Boolean)) return;
    lastAuthor.value = texts.author;
    const until = acknowledges ? 'resolved' : silence && isAcknowledgement(silence) && 'end';
    const annotations = { ...silence?.annotations, ...until && { until } };
    saving.run((options) => saveSilence({
      id: silence?.id, annotations, createdBy: texts.author, comment: texts.comment,
      matchers: matchers.map(({ name, op, value }) =>
        ({ name, value, isRegex: op[1] === '~', isEqual: op[0] === '=' })),
      // Another start, even by the milliseconds that the field lacks, would replace the silence.
      startsAt: silence && texts.start === initial.start ? silence.startsAt : toRfc3339(read.start),
      endsAt: toRfc3339(read.end),
    }, options), (id) => navigate(href('silences', { id: String(id) }), { replace: true }));
  };
  return h(Form, { onSubmit, class: 'stack silence-form' },
    !hasRole('write') && h(Notice, { level: 'warning' }, 'Saving a silence needs the role write.'),
    h('section', { class: 'card padded stack', ref: card }, h('h2', null, silence ? 'Edit the silence' : 'New silence'),
      field('match', 'Matchers, one per line', Math.max(2, texts.match.split('\n').length)),
      field('comment', 'Reason', 2), !session.value?.fixedAuthor && field('author', 'Author'),
      h('div', { class: 'field-row' }, field('start', 'Start'), field('end', 'Duration or end')),
      h('div', { class: 'bar' },
        h(Segments, {
          label: 'Usual durations', value: texts.end, options: DURATIONS,
          onChange: (text) => setTexts({ ...texts, end: text }),
        }),
        !errors.end && h('span', { class: 'muted' }, `Ends ${formatMoment(end, zone.value)}`)),
      h(Checkbox,
        { label: 'Only what fires now, until it ends', checked: acknowledges, onChange: setAcknowledges }),
      saving.error && h(Failure, { error: saving.error }),
      h('div', { class: 'bar' },
        h(Button, { kind: 'primary', submit: true, disabled: saving.busy || !hasRole('write') }, 'Save the silence'),
        h(Button, { href: href('silences', { id: silence?.id }) }, 'Cancel'))),
    matchers.length > 0
      && h(Preview, { filter: toFilter(withOwnTeams(matchers, session.value?.writeSelectors)), acknowledges }));
}
