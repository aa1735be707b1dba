/**
 * The field for a query. It is a plain text area until the editor has loaded, which takes over its cursor and focus.
 *
 * *Invariants:* the text belongs to the caller; the field reports every change and follows `value`.
 * *Not here:* completion, hover and diagnostics (codemirror.js).
 */

import { h, useEffect, useLayoutEffect, useRef, useState } from '../vendor/libs.js';
import { orReload } from '../core/state.js';

/**
 * @typedef {object} QueryFieldProps
 * @property {string} label
 * @property {string} value
 * @property {(value: string) => void} onInput
 * @property {() => void} onEnter
 * @property {(problem: {message: string, offset: number} | undefined) => void} [onProblem] the first objection
 * @property {() => import('../core/time.js').Range | undefined} [range] completion offers the names of this range
 * @property {() => string[]} [recent] queries to offer
 */

const PLACEHOLDER = 'Type a metric or a PromQL expression';

/** Moves the focus to the first field below an element. @param {Element | undefined} element */
export function focusField(element) {
  const field = element?.querySelector('.editor')?.shadowRoot?.querySelector('[contenteditable]')
    ?? element?.querySelector('textarea');
  if (field instanceof HTMLElement) field.focus();
}

/** @param {QueryFieldProps} props */
export function QueryField(props) {
  const latest = useRef(props);
  latest.current = props;
  const host = useRef(/** @type {HTMLDivElement | null} */ (null));
  const plain = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  const [editor, setEditor] = useState(/** @type {import('./codemirror.js').Editor | undefined} */ (undefined));
  useEffect(() => {
    /** @type {typeof editor} */
    let mounted;
    orReload(import('./codemirror.js')).then(({ mount }) => {
      if (!host.current || !plain.current) return;
      mounted = mount(host.current, plain.current, () => latest.current);
      plain.current.hidden = true;
      setEditor(mounted);
    });
    return () => mounted?.destroy();
  }, []);
  useLayoutEffect(() => editor?.setText(props.value), [editor, props.value]);
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key !== 'Enter' || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    props.onEnter();
  };
  return h('div', { class: 'query-field' },
    h('div', { class: 'editor', ref: host }),
    !editor && h('textarea', {
      ref: plain, rows: 1, value: props.value, placeholder: PLACEHOLDER, spellcheck: false, 'aria-label': props.label,
      onKeyDown, onInput: () => props.onInput(plain.current?.value ?? ''),
    }));
}
