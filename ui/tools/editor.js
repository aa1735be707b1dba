/** The contents of vendor/editor.js: CodeMirror and Prometheus' grammar, loaded after the page is usable. */

export {
  acceptCompletion, autocompletion, closeBrackets, closeBracketsKeymap, closeCompletion, selectedCompletion,
} from '@codemirror/autocomplete';
export { history, historyKeymap, insertNewlineAndIndent, standardKeymap } from '@codemirror/commands';
export { bracketMatching, HighlightStyle, LRLanguage, syntaxHighlighting, syntaxTree } from '@codemirror/language';
export { forEachDiagnostic, linter, setDiagnosticsEffect } from '@codemirror/lint';
export { Prec } from '@codemirror/state';
export { EditorView, hoverTooltip, keymap, placeholder } from '@codemirror/view';
export { tags } from '@lezer/highlight';
// The package's own entry would add its HTTP client and a cache, which editor/assist.js replaces.
export { HybridComplete } from '@prometheus-io/codemirror-promql/dist/esm/complete/hybrid.js';
export {
  aggregateOpTerms, functionIdentifierTerms,
} from '@prometheus-io/codemirror-promql/dist/esm/complete/promql.terms.js';
export { HybridLint } from '@prometheus-io/codemirror-promql/dist/esm/lint/hybrid.js';
export { getFunction } from '@prometheus-io/codemirror-promql/dist/esm/types/function.js';
export { EqlRegex, EqlSingle, Neq, NeqRegex, parser } from '@prometheus-io/lezer-promql';
