/** The screen Storage and cost, which chooses among its views. */

import { Fragment, h } from '../vendor/libs.js';
import { chosen, Views } from '../parts/params.js';
import { RangePicker } from '../parts/range.js';
import { BlocksView, DEFAULT_FROM } from './blocks.js';
import { RetentionView } from './deletes.js';
import { UnusedView } from './unused.js';
import { UsageView } from './usage.js';

/** @type {import('../parts/params.js').Options} */
const OPTIONS = [
  ['usage', 'Usage'], ['unused', 'Unused'], ['blocks', 'Blocks'], ['retention', 'Retention and deletes'],
];
/** @type {Record<string, import('preact').FunctionComponent>} */
const VIEWS = { usage: UsageView, unused: UnusedView, blocks: BlocksView, retention: RetentionView };

export function Screen() {
  const view = chosen('view', OPTIONS);
  return h(Fragment, null,
    h('div', { class: 'bar' },
      h(Views, { screen: 'storage', options: OPTIONS }),
      view === 'blocks' && [h('span', { class: 'grow wide' }), h(RangePicker, { defaultFrom: DEFAULT_FROM })]),
    h(VIEWS[view], null));
}
