/**
 * Actions that change the node's state: who may take them, and the dialog that comes first.
 *
 * *Invariants:* an action runs once at a time, in the tenant in which it began; a refusal is shown in the node's own
 * words, even after the dialog was closed.
 * *Not here:* the actions and their consequences, which each screen describes.
 */

import { h, useLayoutEffect, useRef, useState } from '../vendor/libs.js';
import { lateFailure, session, tenant } from '../core/api.js';
import { Empty, Failure } from './content.js';
import { Button, Dialog, Form, TextField } from './controls.js';

/**
 * It passes `options` to each call that follows another, since the tenant of the URL may have changed by then.
 * @typedef {(options: import('../core/api.js').CallOptions) => Promise<unknown>} Action
 */

/** @param {'write' | 'receivers' | 'tenant_admin' | 'admin'} role */
export function hasRole(role) {
  return Boolean(session.value?.roles.includes(role));
}

/** Tells whether the node accepts admin calls from this user. */
export function isAdmin() {
  return Boolean(session.value?.adminApi) && hasRole('admin');
}

export function mayDelete() {
  return isAdmin() || (Boolean(session.value?.adminApi) && hasRole('tenant_admin'));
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

/**
 * Runs one action at a time, and keeps its error. `onDone` follows a success, unless the user has gone elsewhere.
 * @param {string} name for an error that comes after the component has gone
 */
export function useAction(name) {
  const [state, setState] = useState(/** @type {{busy?: boolean, error?: Error}} */ ({}));
  const isShown = useRef(true);
  useLayoutEffect(() => () => { isShown.current = false; }, []);
  /** @param {Action} action @param {(result: unknown) => void} [onDone] */
  const run = (action, onDone) => {
    if (state.busy) return;
    setState({ busy: true });
    const startedAt = location.href;
    action({ tenant: tenant.peek() }).then((result) => {
      setState({});
      if (isShown.current || location.href === startedAt) onDone?.(result);
    }, (error) => {
      if (isShown.current) setState({ error });
      else lateFailure.value = new Error(`“${name}” failed: ${error.message}`);
    });
  };
  return { ...state, run };
}

/**
 * Asks before an action; the children say what will happen. `word` must be typed first.
 * @param {{title: string, verb: string, run: Action, onClose: () => void, onDone?: () => void, word?: string,
 *   disabled?: boolean, harmless?: boolean, children?: import('./controls.js').Children}} props
 */
export function Confirm({ title, verb, run, onClose, onDone = onClose, word = '', disabled, harmless, children }) {
  const [typed, setTyped] = useState('');
  const { busy: running, error, run: start } = useAction(title);
  const isBlocked = disabled || running || typed !== word;
  const onSubmit = () => {
    if (!isBlocked) start(run, onDone);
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
