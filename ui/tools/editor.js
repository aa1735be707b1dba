/** The contents of vendor/editor.js: CodeMirror and Prometheus' grammar, loaded after the page is usable. */

export {
  acceptCompletion, autocompletion, closeBrackets, closeBracketsKeymap, closeCompletion, selectedCompletion,
} from '@codemirror/autocomplete';
export { history, historyKeymap, insertNewlineAndIndent, standardKeymap } from '@codemirror/commands';
export { bracketMatching, HighlightStyle, syntaxHighlighting, syntaxTree } from '@codemirror/language';
export { forEachDiagnostic, setDiagnosticsEffect } from '@codemirror/lint';
export { Prec } from '@codemirror/state';
export { EditorView, hoverTooltip, keymap, placeholder } from '@codemirror/view';
export { tags } from '@lezer/highlight';
export { newCompleteStrategy, PromQLExtension } from '@prometheus-io/codemirror-promql';
export {
  aggregateOpTerms, functionIdentifierTerms,
} from '@prometheus-io/codemirror-promql/dist/esm/complete/promql.terms.js';
export { getFunction } from '@prometheus-io/codemirror-promql/dist/esm/types/function.js';
export { EqlRegex, EqlSingle, Neq, NeqRegex } from '@prometheus-io/lezer-promql';
