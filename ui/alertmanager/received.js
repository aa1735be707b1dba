/** The alerts that the built-in Alertmanager has, from rules and from outside. The node filters and pages them. */

import { Fragment, h, useEffect } from '../vendor/libs.js';
import { AlertStory, findAlert } from '../alerting/linked.js';
import { webLink } from '../alerting/model.js';
import { ChangesButton, LabelsAndAnnotations, Panel, RunbookButton, SilenceButton } from '../alerting/panel.js';
import { call, useLoad } from '../core/api.js';
import { formatLabels } from '../core/promql.js';
import { href, hrefWith, param, params, setParams } from '../core/state.js';
import { Empty, loaded, severityLevel, Sign, useSteadyList } from '../parts/content.js';
import { Button, classes, CopyButton } from '../parts/controls.js';
import { Pages } from '../parts/params.js';
import { Groups, verdictLines, Verdicts } from './delivery.js';
import { matchersOfLabels } from './model.js';
import { alertTable, Filters, groupTable, selection, when } from './parts.js';

/** @type {import('../parts/params.js').Options} */
const STATES = [['', 'Firing'], ['active', 'Not muted'], ['suppressed', 'Muted'], ['resolved', 'Ended']];

/**
 * The alert of a rule that the Alertmanager has received. Its link has the fingerprint from before relabelling.
 * @param {import('./model.js').Alert} received @param {AbortSignal} signal
 */
async function findOrigin({ generatorURL = '', fingerprint }, signal) {
  const own = /&alert=([\da-f]{16})&/.exec(generatorURL)?.[1];
  const alert = own && await findAlert(own, signal);
  if (!alert) return undefined;
  // Another cluster may have posted the alert, with a link of the same form.
  const story = await call('alertmanager/story', { labels: JSON.stringify(alert.labels) }, { signal });
  return story.alert?.fingerprint === fingerprint ? alert : undefined;
}

/** An alert of a rule has the same panel as in the list of rules. @param {{fingerprint: string}} props */
function AlertPanel({ fingerprint }) {
  const load = useLoad(async (signal) => {
    /** @type {import('./model.js').Story} */
    const story = await call('alertmanager/story', { fingerprint }, { signal });
    return { ...story, origin: story.alert && await findOrigin(story.alert, signal) };
  }, [], { live: 'poll' });
  const onClose = () => setParams({ alert: null }, { push: true });
  if (load.data?.origin) return h(AlertStory, { alert: load.data.origin, onClose });
  return h('div', { class: 'aside stack' }, loaded(load, (story) => {
    if (!story.alert) return h(Panel, { title: 'The alert is gone', status: null, onClose }, h(Verdicts, story));
    const { labels, annotations, startsAt, endsAt, generatorURL } = story.alert;
    const status = story.alert.status.state === 'resolved' ? ['Fired from ', when(startsAt), ' to ', when(endsAt)]
      : h(Sign, { level: severityLevel(labels.severity) }, h('span', null, 'Firing since ', when(startsAt)));
    const fires = story.alert.status.state !== 'resolved';
    const source = webLink(generatorURL);
    const text = () => [formatLabels(labels), ...verdictLines(story), location.href].join('\n');
    return h(Panel, { title: labels.alertname ?? 'Without a name', status, onClose },
      h('div', { class: 'bar actions' }, h(SilenceButton, { match: matchersOfLabels(labels), fires }),
        source && h(Button, { icon: 'explore', href: source }, 'Source'),
        h(ChangesButton, { labels, starts: [startsAt] }), h(RunbookButton, { annotations }),
        h(CopyButton, { kind: 'bare', label: 'Copy as text', text })),
      h(Verdicts, story), h(Groups, story), h(LabelsAndAnnotations, { labels, annotations }));
  }));
}

/**
 * After the link in a notification, opens the receiver's only alert. If none fires, it looks among those that ended.
 * @param {import('../core/api.js').Load<import('./model.js').Alerts>} load
 */
function useNotifiedAlert({ data, loading }) {
  useEffect(() => {
    if (!param('open') || !data || loading) return;
    if (data.total === 0 && data.counts.resolved > 0) setParams({ state: 'resolved' });
    else setParams({ open: null, alert: data.total === 1 && data.alerts[0].fingerprint });
  }, [data, loading]);
}

export function Received() {
  const [receiver, fingerprint, match] = [param('receiver'), param('alert'), params('match')];
  const { inputs, query } = selection(STATES);
  /** @type {import('../core/api.js').Load<import('./model.js').Alerts>} */
  const load = useLoad((signal) => call('alertmanager/alerts', { ...query(), receiver }, { signal }),
    [inputs, receiver], { live: 'poll', delayMs: 250 });
  useNotifiedAlert(load);
  const list = useSteadyList(load, ({ alerts }) => alerts.map((alert) => alert.fingerprint),
    ({ alerts, total }) => h('div', { class: 'card clipped' },
      total > 0 ? alertTable('Received alerts', alerts, (alert) => hrefWith({ alert: alert.fingerprint }))
        : h(Empty, { title: 'No alert to show' },
          h('p', null, 'It gets the alerts of rules once they fire, and those posted to /alertmanager/api/v2/alerts.'),
          h('p', null, h('a', { href: href('alerts', { show: 'ended' }) }, 'See what ended in the last hour'))),
      h(Pages, { total })));
  return h(Fragment, null,
    h(Filters, { label: 'Filter alerts', states: STATES, counts: load.data?.counts },
      receiver && h(Button, { icon: 'close', href: hrefWith({ receiver: null, offset: null }) },
        h('span', { class: 'cut' }, `Routed to ${receiver}`)),
      match.length > 0 && h(Button, { icon: 'silenced', href: href('silences', { new: true, match }) }, 'Silence…')),
    h('div', { class: classes(fingerprint && 'split') }, h('div', { class: 'stack received' }, list),
      fingerprint && h(AlertPanel, { fingerprint, key: fingerprint })));
}

export function ReceivedGroups() {
  const { inputs, query } = selection(STATES);
  /** @type {import('../core/api.js').Load<import('./model.js').Alerts & {groups: import('./model.js').Group[]}>} */
  const load = useLoad((signal) => call('alertmanager/alerts', { ...query(), grouped: 'true' }, { signal }),
    [inputs], { live: 'poll', delayMs: 250 });
  return h(Fragment, null, h(Filters, { label: 'Filter alerts', states: STATES, counts: load.data?.counts }),
    loaded(load, ({ groups, total }) => h('div', { class: 'card clipped' },
      total > 0 ? groupTable(groups) : h(Empty, { title: 'No group to show' }), h(Pages, { total }))));
}
