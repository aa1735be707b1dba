/**
 * CodeMirror with Prometheus' grammar.
 *
 * *Invariants:* it lives in a shadow root, where its styles are constructed sheets, which the content policy allows.
 * *Not here:* completion and hover (assist.js); the component (field.js).
 */

import {
  acceptCompletion, autocompletion, bracketMatching, closeBrackets, closeBracketsKeymap, closeCompletion, EditorView,
  forEachDiagnostic, HighlightStyle, history, historyKeymap, hoverTooltip, HybridLint, insertNewlineAndIndent, keymap,
  linter, LRLanguage, parser, placeholder, Prec, selectedCompletion, setDiagnosticsEffect, standardKeymap,
  syntaxHighlighting, tags,
} from '../vendor/editor.js';
import { complete, hover } from './assist.js';

/** @typedef {{setText: (text: string) => void, destroy: () => void}} Editor */
/** @typedef {() => import('./field.js').QueryFieldProps} Props */

const language = LRLanguage.define({
  parser: parser.configure({ top: 'PromQL' }),
  languageData: { closeBrackets: { brackets: ['(', '[', '{', "'", '"', '`'] } },
});

const highlighting = HighlightStyle.define([
  { tag: tags.function(tags.variableName), color: 'var(--token-function)' },
  { tag: [tags.operatorKeyword, tags.modifier, tags.logicOperator], color: 'var(--token-keyword)' },
  { tag: tags.labelName, color: 'var(--token-label)' },
  { tag: tags.string, color: 'var(--token-string)' },
  { tag: tags.number, color: 'var(--token-number)' },
  { tag: tags.comment, color: 'var(--muted)' },
]);

const theme = EditorView.theme({
  '&.cm-focused': { outline: 'none' },
  '.cm-scroller': { font: 'inherit', overflow: 'visible' },
  '.cm-content': { padding: '8px 0', caretColor: 'var(--text)' },
  '.cm-line': { padding: '0 4px' },
  '.cm-placeholder': { color: 'var(--muted)' },
  '&.cm-focused .cm-matchingBracket': { background: 'var(--accent-soft)' },
  '.cm-lintRange-error': {
    background: 'none', textDecoration: 'underline wavy var(--critical)', textUnderlineOffset: '3px',
  },
  '.cm-tooltip': {
    border: '1px solid var(--line-strong)', borderRadius: '7px', background: 'var(--raised)',
    boxShadow: 'var(--shadow)',
  },
  '.cm-tooltip.cm-tooltip-autocomplete > ul': {
    font: 'inherit', fontSize: '12px', maxHeight: '250px', borderRadius: '6px',
  },
  '.cm-tooltip.cm-tooltip-autocomplete > ul > li': { padding: '2px 8px', lineHeight: '20px' },
  '.cm-tooltip-autocomplete ul li[aria-selected]': { background: 'var(--accent-soft)', color: 'inherit' },
  '.cm-completionMatchedText': { textDecoration: 'none', color: 'var(--accent)', fontWeight: '600' },
  '.cm-completionDetail': { marginLeft: '12px', color: 'var(--muted)', font: '11px var(--sans)' },
  '.cm-tooltip.cm-completionInfo, .hover, .cm-diagnostic': {
    maxWidth: 'min(520px, 90vw)', padding: '6px 9px', font: '12px/18px var(--sans)',
  },
  '.hover > :first-child': { fontFamily: 'var(--mono)', fontWeight: '600' },
  '.hover > :last-child': { color: 'var(--muted)' },
});

/** @param {import('@codemirror/state').EditorState} state */
function firstProblem(state) {
  /** @type {{message: string, offset: number} | undefined} */
  let problem;
  forEachDiagnostic(state, ({ severity, message }, offset) => {
    if (severity === 'error') problem ??= { message, offset };
  });
  return problem;
}

/**
 * Replaces a selection with typed text. Left to itself, Chromium keeps the colour of the old text in a style
 * attribute, which the content policy refuses.
 * @param {InputEvent} event @param {import('@codemirror/view').EditorView} view
 */
function typeOverSelection({ inputType, data: text }, view) {
  const { from, to, empty } = view.state.selection.main;
  if (inputType !== 'insertText' || !text || empty) return false;
  const insert = () => view.state.update(view.state.replaceSelection(text), { userEvent: 'input.type' });
  const isHandled = view.state.facet(EditorView.inputHandler).some((handle) => handle(view, from, to, text, insert));
  if (!isHandled) view.dispatch(insert());
  return true;
}

/** Tells whether the selected completion adds nothing. @param {import('@codemirror/state').EditorState} state */
function isTypedOut(state) {
  const option = selectedCompletion(state);
  const text = option?.apply ?? option?.label;
  return typeof text === 'string' && state.sliceDoc(0, state.selection.main.head).endsWith(text);
}

/** @param {Props} props */
function extensions(props) {
  const run = (/** @type {import('@codemirror/view').EditorView} */ view) => {
    closeCompletion(view);
    props().onEnter();
    return true;
  };
  return [
    theme, syntaxHighlighting(highlighting), EditorView.lineWrapping, history(), bracketMatching(), closeBrackets(),
    language, linter(new HybridLint().promQL()),
    Prec.highest(keymap.of([{ key: 'Enter', run: (view) => isTypedOut(view.state) && run(view) }])),
    autocompletion({ override: [(context) => complete(context, props())], icons: false }),
    hoverTooltip(hover, { hideOnChange: true }),
    keymap.of([
      { key: 'Enter', run, shift: insertNewlineAndIndent }, { key: 'Mod-Enter', run },
      { key: 'Tab', run: acceptCompletion },
      ...closeBracketsKeymap, ...standardKeymap, ...historyKeymap,
    ]),
    EditorView.domEventHandlers({ beforeinput: typeOverSelection }),
    EditorView.contentAttributes.of({ 'aria-label': props().label }),
    EditorView.updateListener.of(({ docChanged, state, transactions }) => {
      const text = state.doc.toString();
      if (docChanged && transactions.some((transaction) => !transaction.isUserEvent('follow'))) props().onInput(text);
      if (docChanged) props().onProblem?.(undefined);
      if (transactions.some(({ effects }) => effects.some((effect) => effect.is(setDiagnosticsEffect)))) {
        props().onProblem?.(text.trim() ? firstProblem(state) : undefined);
      }
    }),
  ];
}

/**
 * Takes over from a text area.
 * @param {HTMLElement} host @param {HTMLTextAreaElement} plain @param {Props} props @returns {Editor}
 */
export function mount(host, plain, props) {
  const root = host.attachShadow({ mode: 'open' });
  const view = new EditorView({
    root,
    parent: root,
    doc: plain.value,
    selection: { anchor: plain.selectionStart, head: plain.selectionEnd },
    extensions: [extensions(props), placeholder(plain.placeholder)],
  });
  if (document.activeElement === plain) view.focus();
  return {
    setText(text) {
      if (text === view.state.doc.toString()) return;
      view.dispatch({ changes: { from: 0, to: view.state.doc.length, insert: text }, userEvent: 'follow' });
    },
    destroy: () => view.destroy(),
  };
}
