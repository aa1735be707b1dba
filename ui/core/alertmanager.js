/**
 * Links to the pages of the configured Alertmanagers.
 *
 * *Invariants:* only an http or https address becomes a link.
 * *Not here:* their silences, which the node does not know.
 */

import { call, useLoad } from './api.js';
import { href } from './state.js';

/** The addresses of the Alertmanagers' own pages. */
export function useAlertmanagers() {
  return useLoad(async (signal) => {
    /** @type {{activeAlertmanagers: {url: string}[]}} */
    const { activeAlertmanagers } = await call('alertmanagers', {}, { signal });
    return activeAlertmanagers.map(({ url }) => url.replace(/api\/v\d\/alerts$/, ''))
      .filter((url) => /^https?:/.test(url));
  }, []);
}

/** An Alertmanager's form for a new silence. @param {string} page @param {string[]} match */
export function silenceForm(page, match) {
  return `${page}#/silences/new?filter=${encodeURIComponent(`{${match.join(',')}}`)}`;
}

/** The form of the only Alertmanager, or else the screen that lists them all. @param {string[]} match */
export function useSilenceLink(match) {
  const { data } = useAlertmanagers();
  return data?.length === 1 ? silenceForm(data[0], match) : href('silences', { new: true, match });
}
