/** The screen Silences: the list, which the node filters and pages, and the opened silence with its actions. */

import { Fragment, h, useState } from '../vendor/libs.js';
import { call, request, session, useLoad } from '../core/api.js';
import { formatCount, formatNumber } from '../core/format.js';
import { href, hrefWith, now, param, params, setParams } from '../core/state.js';
import { parseDuration, secondsOf, toRfc3339 } from '../core/time.js';
import { Confirm, hasRole, useAction } from '../parts/actions.js';
import { Empty, Failure, formatAge, loaded, RowLink, Sign, table, useSteadyList } from '../parts/content.js';
import { Button, classes, Menu } from '../parts/controls.js';
import { Facts, Inspector } from '../parts/figures.js';
import { Pages } from '../parts/params.js';
import { BuiltInIsOff, ExternalNotice } from './external.js';
import { saveSilence, SilenceForm } from './form.js';
import { isAcknowledgement, matchersOfSilence } from './model.js';
import { chips, Filters, selection, when } from './parts.js';

/** @typedef {import('./model.js').Silence & {alerts: number}} Silence */

/** @type {import('../parts/params.js').Options} */
const STATES = [['', 'Current'], ['active', 'Active'], ['pending', 'Pending'], ['expired', 'Expired']];
const EXTENSIONS = ['1h', '4h', '1d'];

/** @param {string} id @param {import('../core/api.js').CallOptions} options @returns {Promise<Silence>} */
async function loadSilence(id, options) {
  const { silences: [silence] } = await call('alertmanager/silences', { id }, options);
  if (!silence) throw new Error(`This tenant has no silence ${id}. It may have expired long ago.`);
  return silence;
}

/** @param {Silence} silence */
function stateSign({ status: { state }, startsAt, endsAt }) {
  if (state === 'expired') return h(Sign, { level: 'info' }, 'Expired');
  return state === 'pending' ? h(Sign, { level: 'pending' }, `In ${formatAge(secondsOf(startsAt))}`)
    : h(Sign, { level: 'silenced' }, `${formatAge(secondsOf(endsAt))} left`);
}

/** @param {{silence: Silence, onClose: () => void}} props the silence as it was when the dialog opened */
function Expire({ silence: { id, updatedAt, alerts }, onClose }) {
  /** @type {import('../parts/actions.js').Action} */
  const run = (options) =>
    request(`/alertmanager/api/v2/silence/${id}`, { if_version: updatedAt }, { ...options, method: 'DELETE' });
  return h(Confirm, { title: 'Expire the silence', verb: 'Expire', run, onClose },
    h('p', null, `It matches ${formatCount(alerts, 'firing alert')}. What nothing else mutes is sent again.`));
}

/** @param {{silence: Silence, onChange: () => void}} props */
function Actions({ silence, onChange }) {
  const { id, updatedAt, comment } = silence;
  const [expiring, setExpiring] = useState(/** @type {Silence | undefined} */ (undefined));
  const extending = useAction('Extend the silence');
  if (!hasRole('write')) return h('p', { class: 'muted' }, 'Changing a silence needs the role write.');
  const extend = (/** @type {string} */ duration) => extending.run((options) => {
    const endsAt = toRfc3339(Math.max(now(), secondsOf(silence.endsAt)) + Number(parseDuration(duration)));
    return saveSilence({ ...silence, endsAt }, `extend ${id} ${updatedAt}`, options).catch((error) => {
      // After a conflict, the panel shows what the colleague has changed.
      if (error.status === 409) onChange();
      throw error;
    });
  }, (saved) => {
    setParams({ id: String(saved) });
    onChange();
  });
  const onClose = () => {
    setExpiring(undefined);
    onChange();
  };
  const again = href('silences', { new: true, match: matchersOfSilence(silence), why: comment });
  const buttons = silence.status.state === 'expired' ? h(Button, { href: again }, 'Silence again') : [
    h(Button, { href: href('silences', { id, edit: true }) }, 'Edit'),
    h(Menu, { text: 'Extend', items: EXTENSIONS.map((text) => ({ text: `By ${text}`, run: () => extend(text) })) }),
    h(Button, { kind: 'danger', onClick: () => setExpiring(silence) }, 'Expire'),
  ];
  return h('div', { class: 'bar' }, buttons,
    extending.error && h(Failure, { error: extending.error }),
    expiring && h(Expire, { silence: expiring, onClose }));
}

/** @param {{id: string, onChange: () => void}} props */
function Opened({ id, onChange }) {
  const load = useLoad((signal) => loadSilence(id, { signal }), [], { live: 'poll' });
  const reload = () => {
    load.reload();
    onChange();
  };
  return h(Inspector, { title: 'Silence', param: 'id' }, loaded(load, (silence) => {
    const match = matchersOfSilence(silence);
    const alerts = silence.status.state !== 'expired'
      && h('a', { href: href('alerts', { view: 'received', match }) }, formatCount(silence.alerts, 'firing alert'));
    /** @type {[string, import('../parts/controls.js').Children][]} */
    const facts = [
      ['State', stateSign(silence)], ['Author', silence.createdBy], ['Start', when(silence.startsAt)],
      ['End', [when(silence.endsAt), isAcknowledgement(silence) && ', or with its alerts']],
      ['Matches', alerts], ['Id', id],
    ];
    return [h('p', null, silence.comment), chips(match), h(Facts, { facts }),
      h(Actions, { silence, onChange: reload })];
  }));
}

/** @param {Silence[]} rows */
function silenceTable(rows) {
  const describe = (/** @type {Silence} */ silence) => [
    h('div', { class: 'summary' }, h(RowLink, { href: hrefWith({ id: silence.id }) }, silence.comment || 'No reason'),
      h('span', { class: 'muted' }, ` · ${silence.createdBy}`)),
    chips(matchersOfSilence(silence)),
  ];
  return table({
    label: 'Silences', rows, rowKey: ({ id }) => id, isSelected: ({ id }) => id === param('id'),
    columns: [
      { title: 'State', cell: stateSign }, { title: 'Silence', cell: describe },
      { title: 'Alerts', numeric: true, wide: true,
        cell: ({ alerts, status }) => status.state !== 'expired' && formatNumber(alerts) },
      { title: 'End', numeric: true, wide: true, cell: ({ endsAt }) => when(endsAt) },
    ],
  });
}

/** @param {{id: string}} props */
function List({ id }) {
  const { inputs, query } = selection(STATES);
  /** @type {import('../core/api.js').Load<{total: number, counts: Record<string, number>, silences: Silence[]}>} */
  const load =
    useLoad((signal) => call('alertmanager/silences', query(), { signal }), inputs, { live: 'poll', delayMs: 250 });
  const list = useSteadyList(load, ({ silences }) => silences.map((silence) => silence.id),
    ({ silences, total }) => h('div', { class: 'card clipped stated' },
      total > 0 ? silenceTable(silences) : h(Empty, { title: 'No silence to show' },
        h('p', null, 'To mute an alert, open it under ', h('a', { href: href('alerts') }, 'Alerts'),
          ' and choose Silence.')),
      h(Pages, { total })));
  const create = href('silences', { new: true, match: params('match') });
  return h(Fragment, null,
    h(Filters, { label: 'Filter silences', states: STATES, counts: load.data?.counts },
      hasRole('write') && h(Button, { kind: 'primary', icon: 'plus', href: create }, 'New silence')),
    h('div', { class: classes(id && 'split') }, h('div', { class: 'stack' }, list),
      id && h(Opened, { id, key: id, onChange: load.reload })));
}

/** @param {{id: string}} props */
function Edit({ id }) {
  return loaded(useLoad((signal) => loadSilence(id, { signal }), []), (silence) => h(SilenceForm, { silence }));
}

export function Screen() {
  if (!session.value?.alertmanager) return h(BuiltInIsOff, null);
  const id = param('id');
  return h(Fragment, null, h(ExternalNotice, null), param('new') ? h(SilenceForm, { key: params('match').join() })
    : id && param('edit') ? h(Edit, { id, key: id }) : h(List, { id }));
}
