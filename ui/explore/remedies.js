/** Guesses at what mends a syntax error. They are pure; run.js has the node check them. */

import { missingClosers, placeAt, tokenize } from '../core/promql.js';

/** @typedef {{message: string, action: string, fixed: string}} Remedy `fixed` is the query after the action */

/** A curly quote where a string begins or ends. Elsewhere it may be part of a value. */
const CURLY_QUOTE = /(?<=[=~({,]\s*)[“”„‘’‚]|[“”‘’](?=\s*[,})])/g;

/** Inserts the missing brackets before `offset`. @param {string} query @param {number} offset @returns {Remedy[]} */
function closeBrackets(query, offset) {
  const tokens = tokenize(query).filter(({ kind, text }) => kind !== 'comment' && text.trim());
  const closers = missingClosers(tokens);
  const last = tokens.findLast(({ from }) => from < offset);
  if (!closers || !last) return [];
  const at = last.from + last.text.length;
  const next = tokens.find(({ from }) => from >= at);
  const message = `${placeAt(query, at)}: ${closers} is missing ${next ? `before ${next.text}` : 'at the end'}`;
  return [{ message, action: 'Insert it', fixed: query.slice(0, at) + closers + query.slice(at) }];
}

/** Undoes the curly quotes of a word processor. @param {string} query @returns {Remedy[]} */
function straightenQuotes(query) {
  const at = query.search(CURLY_QUOTE);
  if (at < 0) return [];
  const fixed = query.replace(CURLY_QUOTE, (mark) => ('“”„'.includes(mark) ? '"' : "'"));
  return [{ message: `${placeAt(query, at)}: ${query[at]} is not a straight quote`, action: 'Replace it', fixed }];
}

/** Undoes the no-break spaces with which web pages indent. @param {string} query @returns {Remedy[]} */
function replaceSpaces(query) {
  const tokens = tokenize(query);
  const first = tokens.find(({ kind, text }) => kind === 'other' && text.includes('\u00a0'));
  if (!first) return [];
  const fixed = tokens.map(({ kind, text }) => (kind === 'other' ? text.replaceAll('\u00a0', ' ') : text)).join('');
  const place = placeAt(query, query.indexOf('\u00a0', first.from));
  return [{ message: `${place}: U+00A0 is not a plain space`, action: 'Replace it', fixed }];
}

/** The guesses for an error at `offset`, the likeliest first. @param {string} query @param {number} offset */
export function guessRemedies(query, offset) {
  return [
    ...straightenQuotes(query), ...replaceSpaces(query),
    ...closeBrackets(query, offset), ...closeBrackets(query, query.length),
  ];
}
