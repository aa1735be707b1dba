/** What Silences and Notifications say about external Alertmanagers, and while the built-in one is off. */

import { h } from '../vendor/libs.js';
import { maySee, silenceForm, useAlertmanagers } from '../core/api.js';
import { params, screenName } from '../core/state.js';
import { Empty, loaded, Notice, Snippet } from '../parts/content.js';

/** The Alertmanager's own page for the current view. @param {string} url */
function pageOf(url) {
  if (screenName.value !== 'silences') return `${url}#/status`;
  return params('new').length > 0 ? silenceForm(url, params('match')) : `${url}#/silences`;
}

/** @param {string[]} urls */
function links(urls) {
  return urls.map((url) =>
    h('p', null, h('a', { href: pageOf(url) }, `Open the Alertmanager at ${new URL(url).host}`)));
}

export function BuiltInIsOff() {
  if (!maySee('tenant')) return h(Empty, { title: 'The built-in Alertmanager is off' });
  return loaded(useAlertmanagers(), (urls) => h('div', { class: 'card' },
    h(Empty, { title: urls.length > 0 ? 'Alerts go to an external Alertmanager' : 'No Alertmanager is configured' },
      links(urls),
      h('p', null, 'To use the built-in Alertmanager, add this to the configuration file and restart the node:'),
      h(Snippet, { text: 'alertmanager:\n  config_file: alertmanager.yml' }))));
}

export function ExternalNotice() {
  const { data: urls = [] } = useAlertmanagers();
  return urls.length > 0 && h(Notice, { level: 'info' },
    'The alerts of rules also go to an external Alertmanager, which has its own silences and routes.', links(urls));
}
