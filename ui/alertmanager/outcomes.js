/** What became of some alerts at each of their receivers, in a few words. */

import { h } from '../vendor/libs.js';
import { formatNumber } from '../core/format.js';

/** A receiver without a remark has got all the alerts. @param {import('./model.js').Outcomes} outcomes */
export function receiverNotes(outcomes = {}) {
  return Object.entries(outcomes).map(([receiver, { alerts, sent, failed, muted, discarded, error }]) => {
    const remarks = Object.entries({ failed, muted, discarded, waiting: alerts - sent - failed - muted - discarded })
      .filter(([, count]) => count > 0).map(([word, count]) => (count < alerts ? `${formatNumber(count)} ${word}` : word));
    return h('span', { class: failed > 0 ? 'critical' : sent > 0 ? '' : 'muted', title: error ?? receiver },
      h('span', { class: 'host cut' }, receiver), remarks.length > 0 && ` (${remarks.join(', ')})`);
  });
}

/** @param {import('../parts/controls.js').Children[]} notes */
export function withCommas(notes) {
  return notes.map((note, index) => [index > 0 && ', ', note]);
}
