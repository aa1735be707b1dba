/** The place of Silences and Notifications, which an external Alertmanager handles. */

import { h } from '../vendor/libs.js';
import { call, useLoad } from '../core/api.js';
import { params, screenName } from '../core/state.js';
import { Empty, loaded, Snippet } from '../parts/content.js';

const EXAMPLE = `alerting:
  alertmanagers:
    - static_configs: [{targets: ["127.0.0.1:9093"]}]`;

/** The Alertmanager's own page for the current view. @param {string} apiUrl */
function pageOf(apiUrl) {
  const filter = `{${params('match').join(',')}}`;
  const silences = params('new').length > 0 ? `silences/new?filter=${encodeURIComponent(filter)}` : 'silences';
  return `${apiUrl.replace(/api\/v\d\/alerts$/, '')}#/${screenName.value === 'silences' ? silences : 'status'}`;
}

export function Screen() {
  /** @type {import('../core/api.js').Load<{activeAlertmanagers: {url: string}[]}>} */
  const load = useLoad((signal) => call('alertmanagers', {}, { signal }), []);
  const title = screenName.value === 'silences'
    ? 'Alertmanager keeps the silences'
    : 'Alertmanager sends the notifications';
  return loaded(load, ({ activeAlertmanagers }) => h('div', { class: 'card' }, h(Empty, { title },
    activeAlertmanagers.length === 0
      ? [
        h('p', null, 'No Alertmanager is configured. Add one to the configuration file:'),
        h(Snippet, { text: EXAMPLE }),
      ]
      : activeAlertmanagers.filter(({ url }) => /^https?:/.test(url)).map(({ url }) =>
        h('p', null, h('a', { href: pageOf(url) }, `Open the Alertmanager at ${new URL(url).host}`))))));
}
