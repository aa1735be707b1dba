/** What was typed into a form and is not yet saved. Each form has its own draft, which outlasts a reload. */

import { h, useState } from '../vendor/libs.js';
import { effectiveTenant } from '../core/api.js';
import { preference } from '../core/state.js';
import { Notice } from './content.js';
import { Button } from './controls.js';

/** @typedef {Record<string, {changes: object, until: number}>} Drafts by form; `until` is in milliseconds */

/** Each call reads the storage again, because another tab may have changed it. */
function readDrafts() {
  /** @type {Drafts} */
  const all = JSON.parse(preference('drafts', '{}').value);
  return Object.fromEntries(Object.entries(all).filter(([, { until }]) => until > Date.now()));
}

/** @param {string} form @param {Drafts[string] | undefined} draft */
function writeDraft(form, draft) {
  preference('drafts', '{}').value = JSON.stringify({ ...readDrafts(), [form]: draft });
}

/**
 * The fields of a form. A draft returns only to a form of the same tenant and `subject`. The subject includes the
 * version of what is edited, so that a draft never undoes a colleague's change.
 * @template {object} Fields @param {unknown[]} subject @param {Fields} initial @param {number} keptSeconds
 */
export function useDraft(subject, initial, keptSeconds) {
  const [form] = useState(JSON.stringify([effectiveTenant.value, ...subject]));
  const [state, setState] = useState(() => {
    const changes = readDrafts()[form]?.changes;
    return { changes, fields: { ...initial, ...changes }, isRestored: Boolean(changes) };
  });
  const change = (/** @type {Partial<Fields>} */ more) => setState((current) => {
    const changes = { ...current.changes, ...more };
    writeDraft(form, { changes, until: Date.now() + 1000 * keptSeconds });
    return { ...current, changes, fields: { ...current.fields, ...more } };
  });
  const forget = () => writeDraft(form, undefined);
  const discard = () => {
    forget();
    setState({ changes: {}, fields: initial, isRestored: false });
  };
  const notice = state.isRestored && h(Notice, { level: 'info' }, 'Your unsaved changes are restored. ',
    h(Button, { kind: 'link', onClick: discard }, 'Discard them'));
  return { fields: state.fields, notice, change, forget };
}
