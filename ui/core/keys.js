/**
 * Keyboard shortcuts.
 *
 * *Invariants:* a key without Ctrl or Alt never acts in a field, and can be switched off (WCAG 2.1.4); no key acts
 * behind a dialog; the binding registered last wins.
 * *Not here:* the shortcuts themselves, which each component declares.
 */

import { useLayoutEffect, useRef } from '../vendor/libs.js';
import { preference } from './state.js';

/**
 * @typedef {object} Binding
 * @property {string} key `e`, `Shift S`, `g e` (one after the other), `Escape`, `Ctrl Enter`, `Alt 1`
 * @property {string} help its line in the list of keys
 * @property {() => void} run
 */

export const singleKeys = preference('singleKeys', 'on');

/** @type {Set<{current: Binding[]}>} */
const registered = new Set();
let previousKey = '';

export function activeBindings() {
  return [...registered].flatMap((bindings) => bindings.current);
}

/** Binds keys while a component is shown. @param {Binding[]} bindings */
export function useKeys(bindings) {
  const latest = useRef(bindings);
  latest.current = bindings;
  useLayoutEffect(() => {
    registered.add(latest);
    return () => { registered.delete(latest); };
  }, []);
}

/** @param {KeyboardEvent} event */
function keyName(event) {
  const { key } = event;
  const upper = key.length === 1 ? key.toUpperCase() : key;
  // Many layouts type brackets with AltGr or Option.
  if (event.getModifierState('AltGraph') || '[]'.includes(key)) return event.metaKey ? '' : key;
  if (event.ctrlKey || event.metaKey) return `Ctrl ${upper}`;
  if (event.altKey) return `Alt ${upper}`;
  return event.shiftKey && /^[a-z]$/i.test(key) ? `Shift ${upper}` : key;
}

addEventListener('keydown', (event) => {
  // Autofill sends events without a key.
  if (!event.key || event.defaultPrevented || document.querySelector('dialog[open], :popover-open')) return;
  const key = keyName(event);
  const target = event.composedPath()[0];
  const inField = target instanceof HTMLElement
    && (target.isContentEditable || target.matches('input, textarea, select'));
  if (!/^(Ctrl|Alt) /.test(key) && (inField || (singleKeys.value === 'off' && key !== 'Escape'))) return;
  const find = (/** @type {string} */ name) => activeBindings().findLast((binding) => binding.key === name);
  const binding = find(`${previousKey} ${key}`) ?? find(key);
  previousKey = binding ? '' : key;
  if (binding) {
    event.preventDefault();
    binding.run();
  }
});
