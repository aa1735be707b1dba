/**
 * Actions that change the node's state: who may take them, and the dialog that comes first.
 *
 * *Invariants:* an action runs once at a time; its dialog shows a refusal in the node's own words.
 * *Not here:* the actions and their consequences, which each screen describes.
 */

import { h, useState } from '../vendor/libs.js';
import { session } from '../core/api.js';
import { Empty, Failure } from './content.js';
import { Button, Dialog, Form, TextField } from './controls.js';

/** Tells whether the node accepts admin calls from this user. */
export function isAdmin() {
  return Boolean(session.value?.adminApi && session.value.roles.includes('admin'));
}

/** Tells whether the node also accepts admin calls about all tenants. */
export function isOperator() {
  return isAdmin() && Boolean(session.value?.allTenants);
}

/** Says why `isAdmin` is false. @param {string} action such as `Deleting series` */
export function adminRequirement(action) {
  return `${action} needs ${session.value?.adminApi ? 'the role admin' : 'enable_admin_api on this node'}.`;
}

/** Stands in for a screen that a user of some tenants may not see. @param {{subject: string}} props */
export function Restricted({ subject }) {
  return h('div', { class: 'card' }, h(Empty, { title: `Your login may not see ${subject}` },
    h('p', null, 'It is restricted to some tenants. Sign in with a login that may read all tenants.')));
}

/** Runs one action at a time, and keeps its error. */
export function useAction() {
  const [state, setState] = useState(/** @type {{busy?: boolean, error?: Error}} */ ({}));
  const run = (/** @type {() => Promise<unknown>} */ action) => {
    if (state.busy) return;
    setState({ busy: true });
    action().then(() => setState({}), (error) => setState({ error }));
  };
  return { ...state, run };
}

/**
 * Asks before an action; the children say what will happen. `word` must be typed first.
 * @param {{title: string, verb: string, run: () => Promise<unknown>, onClose: () => void, word?: string,
 *   disabled?: boolean, harmless?: boolean, children?: import('./controls.js').Children}} props
 */
export function Confirm({ title, verb, run, onClose, word = '', disabled, harmless, children }) {
  const [typed, setTyped] = useState('');
  const { busy: running, error, run: start } = useAction();
  const isBlocked = disabled || running || typed !== word;
  const onSubmit = () => {
    if (!isBlocked) start(() => run().then(onClose));
  };
  return h(Dialog, { title, onClose }, h(Form, { onSubmit },
    children,
    word && h(TextField, { label: `Type ${word} to confirm`, value: typed, onInput: setTyped }),
    error && h(Failure, { error }),
    h('div', { class: 'bar' },
      h('span', { class: 'grow muted', role: 'status' }, running && 'Waiting for the node…'),
      h(Button, { onClick: onClose }, running ? 'Close' : 'Cancel'),
      h(Button, { kind: harmless ? 'primary' : 'danger', submit: true, disabled: isBlocked }, verb))));
}
