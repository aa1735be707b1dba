/** The place of Silences and Notifications, which an external Alertmanager handles. */

import { h } from '../vendor/libs.js';
import { silenceForm, useAlertmanagers } from '../core/api.js';
import { params, screenName } from '../core/state.js';
import { Empty, loaded, Snippet } from '../parts/content.js';

const EXAMPLE = `alerting:
  alertmanagers:
    - static_configs: [{targets: ["127.0.0.1:9093"]}]`;

/** The Alertmanager's own page for the current view. @param {string} url */
function pageOf(url) {
  if (screenName.value !== 'silences') return `${url}#/status`;
  return params('new').length > 0 ? silenceForm(url, params('match')) : `${url}#/silences`;
}

export function Screen() {
  const load = useAlertmanagers();
  const title = screenName.value === 'silences'
    ? 'Alertmanager keeps the silences'
    : 'Alertmanager sends the notifications';
  return loaded(load, (urls) => h('div', { class: 'card' }, h(Empty, { title },
    urls.length === 0
      ? [
        h('p', null, 'No Alertmanager is configured. Add one to the configuration file:'),
        h(Snippet, { text: EXAMPLE }),
      ]
      : urls.map((url) =>
        h('p', null, h('a', { href: pageOf(url) }, `Open the Alertmanager at ${new URL(url).host}`))))));
}
