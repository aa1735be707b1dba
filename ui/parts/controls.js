/**
 * Controls: icons, buttons, menus, fields and dialogs.
 *
 * *Invariants:* every control has a name for screen readers and works with the keyboard alone.
 * *Not here:* tables and the states of a screen (content.js); the time range (range.js).
 */

import { Fragment, h, useEffect, useId, useLayoutEffect, useRef, useState } from '../vendor/libs.js';
import { formatMatcher, matchersOf, parseSelector } from '../core/promql.js';

/** @typedef {import('preact').ComponentChildren} Children */
/** @typedef {keyof typeof ICONS} IconName */

const CIRCLE = 'M2 8a6 6 0 1 0 12 0A6 6 0 1 0 2 8';
const DASHED_CIRCLE = 'M6.5 2.2h3M6.5 13.8h3M12.2 3.8l1.6 2.6M3.8 3.8 2.2 6.4M12.2 12.2l1.6-2.6M3.8 12.2 2.2 9.6';
const EYE = 'M1.75 8C3.25 5.25 5.5 4 8 4s4.75 1.25 6.25 4C12.75 10.75 10.5 12 8 12S3.25 10.75 1.75 8';

/** Outlines on a grid of 16. */
const ICONS = {
  grid: 'M2.5 2.5h4.25v4.25H2.5zM9.25 2.5h4.25v4.25H9.25zM2.5 9.25h4.25v4.25H2.5zM9.25 9.25h4.25v4.25H9.25z',
  explore: 'M2 12.5l4-5.5 3 3 5-6.5M10.5 3.5H14V7',
  metrics: 'M3 4h10M3 8h7M3 12h4',
  bell: 'M2.5 11h11C12.5 10 12 8.5 12 6.25a4 4 0 0 0-8 0C4 8.5 3.5 10 2.5 11M6.75 13.75h2.5',
  silenced: 'M11 11H2.5C3.5 10 4 8.5 4 6.25M5.75 3A4 4 0 0 1 12 6.25V8.5M2 2l12 12',
  rules: 'M4.5 2.5h7a2 2 0 0 1 2 2v7a2 2 0 0 1-2 2h-7a2 2 0 0 1-2-2v-7a2 2 0 0 1 2-2M5.5 8l1.75 2 3.5-4',
  fork: 'M2 8h4.5l2-4.5h5M6.5 8l2 4.5h5',
  cluster: 'M2.5 2.5h11V7h-11zM2.5 9h11v4.5h-11zM5 4.75h.01M5 11.25h.01',
  storage: 'M3 4c0-2.5 10-2.5 10 0S3 6.5 3 4v8c0 2.5 10 2.5 10 0V4M3 8c0 2.5 10 2.5 10 0',
  target: `${CIRCLE}M5.75 8a2.25 2.25 0 1 0 0-.01`,
  stopwatch: 'M3 8.75a5 5 0 1 0 10 0 5 5 0 1 0-10 0M8 6v2.75L10 10M6.5 1.5h3',
  settings: 'M2.5 5h6M12 5h1.5M2.5 11H4M7.5 11h6M8.5 5a1.75 1.75 0 1 0 0-.01M4 11a1.75 1.75 0 1 0 0-.01',
  search: 'M3 7a4 4 0 1 0 8 0 4 4 0 1 0-8 0M10 10l3.5 3.5',
  user: 'M5.5 5.5a2.5 2.5 0 1 0 0-.01M3 13.5c1-5.25 9-5.25 10 0',
  clock: `${CIRCLE}M8 5v3l2 1.25`,
  theme: `${CIRCLE}M8 2v12M8 5l4 0M8 8h5.5M8 11h4`,
  info: `${CIRCLE}M8 7.5V11M8 5h.01`,
  well: `${CIRCLE}M5.5 8.25l1.75 1.75 3.5-3.75`,
  unknown: `${DASHED_CIRCLE}M6.25 6.5C6.25 4.25 9.75 4.25 9.75 6.5 9.75 7.75 8 7.75 8 9M8 11.25h.01`,
  critical: 'M5.25 1.75h5.5l3.5 3.5v5.5l-3.5 3.5h-5.5l-3.5-3.5v-5.5z',
  warning: 'M8 2l6.5 11.5h-13z',
  eye: `${EYE}M6.25 8a1.75 1.75 0 1 0 0-.01`,
  hidden: `${EYE}M3 13 13 3`,
  more: 'M3 8a.5.5 0 1 0 0-.01M7.5 8a.5.5 0 1 0 0-.01M12 8a.5.5 0 1 0 0-.01',
  copy: 'M5.5 5.5h8v8h-8zM10.5 3v-.5h-8v8H3',
  download: 'M8 2.5V10M5 7.5l3 3 3-3M3 13.5h10',
  refresh: 'M13 9a5 5 0 1 1-.5-3.5M13 2.5V6H9.5',
  check: 'M3.5 8.5l3 3 6-7',
  plus: 'M8 3.5v9M3.5 8h9',
  close: 'M4.5 4.5l7 7m0-7-7 7',
  up: 'M4.5 9.5 8 6l3.5 3.5',
  down: 'M4.5 6.5 8 10l3.5-3.5',
  left: 'M9.5 4.5 6 8l3.5 3.5',
  right: 'M6.5 4.5 10 8l-3.5 3.5',
};

/** The exclamation marks of the filled icons. @type {Partial<Record<IconName, string>>} */
const MARKS = { critical: 'M8 4.75V8.5M8 11h.01', warning: 'M8 6.25V9.5M8 11.5h.01' };

/** Joins the class names that are set. @param {...(string | false | null | undefined)} names */
export function classes(...names) {
  return names.filter(Boolean).join(' ');
}

/** An icon; it is decoration unless it has a label. @param {{name: IconName, label?: string}} props */
export function Icon({ name, label }) {
  const mark = MARKS[name];
  const access = label ? { role: /** @type {const} */ ('img'), 'aria-label': label } : { 'aria-hidden': true };
  return h('svg', { class: 'icon', viewBox: '0 0 16 16', ...access },
    h('path', { d: ICONS[name], class: mark && 'filled' }),
    mark && h('path', { d: mark, class: 'mark' }));
}

/**
 * @typedef {object} ButtonProps
 * @property {Children} [children]
 * @property {IconName} [icon]
 * @property {string} [label] the name of a button that shows only an icon
 * @property {'primary' | 'bare' | 'danger' | 'link'} [kind]
 * @property {string} [class]
 * @property {boolean} [disabled]
 * @property {boolean} [pressed]
 * @property {boolean} [submit] submits its Form
 * @property {string} [href] makes it a link
 * @property {() => void} [onClick]
 */

/** @param {ButtonProps} props */
export function Button({ children, icon, label, kind, disabled, pressed, submit, href, onClick, ...rest }) {
  const shared = {
    class: classes(kind !== 'link' && 'btn', kind, rest.class), 'aria-label': label, title: label, onClick,
  };
  const content = [icon && h(Icon, { name: icon }), children];
  if (href !== undefined) return h('a', { ...shared, href }, ...content);
  return h('button', { ...shared, type: submit ? 'submit' : 'button', disabled, 'aria-pressed': pressed }, ...content);
}

/**
 * A few choices side by side, of which one holds.
 * @param {{label: string, value: string, options: [value: string, text: string][], onChange: (value: string) => void}}
 *   props
 */
export function Segments({ label, value, options, onChange }) {
  return h('div', { class: 'segments', role: 'group', 'aria-label': label }, options.map(([option, text]) =>
    h('button', { type: 'button', 'aria-pressed': option === value, onClick: () => onChange(option) }, text)));
}

/**
 * Places a panel below its button, or above it if there is more room.
 * @param {HTMLElement} panel @param {Element} button
 */
function place(panel, button) {
  const anchor = button.getBoundingClientRect();
  const { clientWidth, clientHeight } = document.documentElement;
  const below = anchor.bottom + panel.offsetHeight + 8 < clientHeight || anchor.top < clientHeight / 2;
  const left = anchor.left < clientWidth / 2 ? anchor.left : anchor.right - panel.offsetWidth;
  panel.style.left = `${Math.max(8, Math.min(left, clientWidth - panel.offsetWidth - 8))}px`;
  panel.style.maxHeight = `${(below ? clientHeight - anchor.bottom : anchor.top) - 12}px`;
  panel.style.top = `${below ? anchor.bottom + 4 : anchor.top - panel.offsetHeight - 4}px`;
}

/**
 * A button that opens a panel. Escape, a click elsewhere or `close` closes it.
 * @param {{text?: Children, content: (close: () => void) => Children, title?: string}
 *   & Pick<ButtonProps, 'icon' | 'label' | 'kind' | 'class'>} props
 */
export function Popover({ text, content, title, icon, label, kind, ...rest }) {
  const id = useId();
  const button = useRef(/** @type {HTMLButtonElement | null} */ (null));
  const panel = useRef(/** @type {HTMLDivElement | null} */ (null));
  const [open, setOpen] = useState(false);
  useLayoutEffect(() => {
    if (!open || !panel.current || !button.current) return undefined;
    const [element, anchor] = [panel.current, button.current];
    const show = () => {
      place(element, anchor);
      if (element.contains(document.activeElement)) return;
      /** @type {HTMLElement | null} */ (element.querySelector('input, button, a'))?.focus();
    };
    show();
    // The content may still be loading.
    const observer = new MutationObserver(show);
    observer.observe(element, { childList: true });
    return () => observer.disconnect();
  }, [open]);
  const trigger = { class: classes('btn', kind, rest.class), 'aria-label': label, title: title ?? label };
  const onBeforeToggle = (/** @type {ToggleEvent} */ event) => setTimeout(setOpen, 0, event.newState === 'open');
  return h(Fragment, null,
    h('button', { ...trigger, ref: button, type: 'button', popovertarget: id, 'aria-expanded': open },
      icon && h(Icon, { name: icon }), text && h('span', { class: 'cut' }, text), text && h(Icon, { name: 'down' })),
    h('div', { ref: panel, id, popover: 'auto', class: 'popover', onBeforeToggle, onKeyDown: moveInList },
      open && content(() => panel.current?.hidePopover())));
}

/** Moves the focus through the fields and items of an element with the arrow keys. @param {KeyboardEvent} event */
export function moveInList(event) {
  const direction = { ArrowDown: 1, ArrowUp: -1 }[event.key];
  if (!direction || !(event.currentTarget instanceof HTMLElement)) return;
  const items = /** @type {HTMLElement[]} */ ([...event.currentTarget.querySelectorAll('input, .item')]);
  const index = items.findIndex((item) => item === document.activeElement);
  items.at((index + direction) % items.length)?.focus();
  event.preventDefault();
}

/** @typedef {{text: string, note?: string, checked?: boolean, href?: string, run?: () => void}} Item */

/** The items of a menu. @param {{items: Item[], close: () => void}} props */
export function Items({ items, close }) {
  return h('ul', null, items.map(({ text, note, checked, href, run }) => {
    const onClick = () => {
      close();
      run?.();
    };
    const content = [
      h('span', { class: 'grow cut' }, text), note && h('span', { class: 'muted' }, note),
      checked && h(Icon, { name: 'check' }),
    ];
    return h('li', null, href === undefined
      ? h('button', { type: 'button', class: 'item', 'aria-pressed': checked, onClick }, ...content)
      : h('a', { class: 'item', href, onClick }, ...content));
  }));
}

/** @param {{text?: Children, items: Item[]} & Pick<ButtonProps, 'icon' | 'label' | 'kind' | 'class'>} props */
export function Menu({ items, ...button }) {
  return h(Popover, { ...button, content: (close) => h(Items, { items, close }) });
}

/** Enter in one of its fields submits it. @param {{onSubmit: () => void, class?: string, children?: Children}} props */
export function Form({ onSubmit, children, ...rest }) {
  const submit = (/** @type {Event} */ event) => {
    event.preventDefault();
    onSubmit();
  };
  return h('form', { class: rest.class ?? 'stack', onSubmit: submit }, children);
}

/** @param {Event} event */
function typed(event) {
  return /** @type {HTMLInputElement} */ (event.currentTarget).value;
}

const PLAIN_TEXT = { autocomplete: 'off', autocapitalize: /** @type {const} */ ('off'), spellcheck: false };

/** @typedef {{label: string, value: string, onInput: (value: string) => void, placeholder?: string}} FieldProps */

/** A labelled field; with `rows` it takes several lines. @param {FieldProps & {rows?: number, error?: string}} props */
export function TextField({ label, value, onInput, placeholder, rows, error }) {
  const id = useId();
  const field = {
    ...PLAIN_TEXT, id, value, placeholder, 'aria-invalid': Boolean(error), 'aria-describedby': error && `${id}-error`,
    onInput: (/** @type {Event} */ event) => onInput(typed(event)),
  };
  return h('div', { class: 'field' },
    h('label', { for: id }, label),
    rows ? h('textarea', { ...field, rows, class: 'mono' }) : h('input', field),
    error && h('p', { id: `${id}-error`, class: 'critical small', role: 'alert' }, error));
}

/** @param {{label: string, checked: boolean, onChange: (checked: boolean) => void}} props */
export function Checkbox({ label, checked, onChange }) {
  return h('label', { class: 'checkbox' },
    h('input', { type: 'checkbox', checked, onChange: () => onChange(!checked) }), label);
}

/**
 * The filter of a list; the key `/` moves to it. The children stand before the text.
 * @param {FieldProps & {children?: Children, onKeyDown?: (event: KeyboardEvent) => void}} props
 */
export function SearchField({ label, value, onInput, placeholder = label, children, onKeyDown }) {
  return h('div', { class: 'filter grow' }, h(Icon, { name: 'search' }), children,
    h('input', {
      ...PLAIN_TEXT, value, placeholder, onKeyDown, 'aria-label': label, 'data-filter': true,
      onInput: (event) => onInput(typed(event)),
    }));
}

/**
 * A filter of label matchers, shown as chips, and plain words. Enter turns `job=api` into a chip; text without an
 * operator is passed on as `search` while it is typed. Matchers are strings such as `job="api"`, as the URL holds them.
 * The name in `up{job="api"}` becomes the search, since alerts and targets have no `__name__`. In a field without
 * `search`, it becomes a matcher.
 * @param {{label: string, matchers: string[], search?: string, placeholder: string,
 *   onChange: (filter: {matchers: string[], search: string}) => void}} props
 */
export function MatcherField({ label, matchers, search, placeholder, onChange }) {
  const [draft, setDraft] = useState('');
  const [error, setError] = useState('');
  const change = (/** @type {string[]} */ next) => onChange({ matchers: next, search: search ?? '' });
  const onInput = (/** @type {string} */ text) => {
    const isMatcher = /[={]|!~/.test(text);
    setDraft(isMatcher ? text : '');
    setError('');
    onChange({ matchers, search: isMatcher ? '' : text });
  };
  const onKeyDown = (/** @type {KeyboardEvent} */ event) => {
    if (event.key === 'Backspace' && !draft && !search && matchers.length > 0) change(matchers.slice(0, -1));
    if (event.key !== 'Enter' || !draft) return;
    const parsed = parseSelector(draft);
    if (!parsed) return setError(`“${draft}” is not a matcher. Write job="api", or use !=, =~ or !~.`);
    setDraft('');
    const byName = search === undefined && parsed.metric ? matchersOf({ __name__: parsed.metric }) : [];
    const added = [...byName, ...parsed.matchers].map(formatMatcher);
    onChange({ matchers: [...new Set([...matchers, ...added])], search: parsed.metric });
  };
  const chips = matchers.map((matcher) => h('span', { class: 'chip', key: matcher }, matcher, h(Button, {
    kind: 'link', icon: 'close', label: `Remove ${matcher}`,
    onClick: () => change(matchers.filter((other) => other !== matcher)),
  })));
  return h('div', { class: 'matchers grow' },
    h(SearchField, { label, placeholder, value: draft || search || '', onInput, onKeyDown }, chips),
    error && h('p', { class: 'critical small', role: 'alert' }, error));
}

/**
 * A modal dialog, open while it is rendered.
 * @param {{title: string, onClose: () => void, children?: Children}} props
 */
export function Dialog({ title, onClose, children }) {
  const id = useId();
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  useLayoutEffect(() => {
    const element = dialog.current;
    element?.showModal();
    /** @type {HTMLElement | null | undefined} */ (element?.querySelector('input, textarea'))?.focus();
    // Closing, unlike removing, gives the focus back.
    return () => element?.close();
  }, []);
  return h('dialog', { ref: dialog, 'aria-labelledby': id, onCancel: onClose },
    h('div', { class: 'bar' },
      h('h2', { id, class: 'grow' }, title),
      h(Button, { kind: 'bare', icon: 'close', label: 'Close', onClick: onClose })),
    h('div', { class: 'stack' }, children));
}

/** Copies text. `navigator.clipboard` does not exist on pages served over plain HTTP. @param {string} text */
export function copyText(text) {
  const fill = (/** @type {ClipboardEvent} */ event) => {
    event.clipboardData?.setData('text/plain', text);
    event.preventDefault();
    event.stopPropagation();
  };
  addEventListener('copy', fill, true);
  const copied = document.execCommand('copy');
  removeEventListener('copy', fill, true);
  if (!copied) prompt('The browser refused to copy. Copy the text from here:', text);
}

/**
 * Copies `text` and confirms it. Without children it is an icon named `label`.
 * @param {{text: string | (() => string)} & Pick<ButtonProps, 'children' | 'label' | 'kind' | 'class'>} props
 */
export function CopyButton({ text, children, ...button }) {
  const [copied, setCopied] = useState(false);
  useEffect(() => {
    const timer = copied ? setTimeout(setCopied, 1500, false) : undefined;
    return () => clearTimeout(timer);
  }, [copied]);
  const onClick = () => {
    copyText(typeof text === 'string' ? text : text());
    setCopied(true);
  };
  const icon = button.kind === 'link' ? undefined : copied ? 'check' : 'copy';
  return h(Button, { ...button, icon, onClick }, children && (copied ? 'Copied' : children));
}

/** Saves text as a file. @param {string} name @param {string} text */
export function download(name, text) {
  const href = URL.createObjectURL(new Blob([text], { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
