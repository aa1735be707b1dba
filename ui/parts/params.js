/**
 * The parameters of a list in the URL: choices, paging and matchers.
 *
 * *Invariants:* an unknown choice means the first; a matcher that cannot be read is an error, never "everything".
 * *Not here:* the URL itself (core/state.js).
 */

import { h } from '../vendor/libs.js';
import { parseMatchers } from '../core/promql.js';
import { href, navigate, param, params, setParams } from '../core/state.js';
import { Pager } from './content.js';
import { Segments } from './controls.js';

/** @typedef {[value: string, text: string][]} Options */

export const PAGE_SIZE = 50;
/** Any series passes it. It makes a selector valid whose other matchers accept an empty value, as `job!="a"` does. */
export const ANY_SERIES = { name: '__name__', op: '!=', value: '' };

/** The value of a parameter that has one of `values`. @param {string} name @param {string[]} values */
export function choice(name, values) {
  return values.find((value) => value === param(name)) ?? values[0];
}

/** The option that a parameter names. @param {string} name @param {Options} options */
export function chosen(name, options) {
  return choice(name, options.map(([value]) => value));
}

/** Sets a parameter, and returns to the first page. @param {{name: string, label: string, options: Options}} props */
export function Choice({ name, label, options }) {
  const onChange = (/** @type {string} */ value) =>
    setParams({ [name]: value !== options[0][0] && value, offset: null }, { push: true });
  return h(Segments, { label, options, value: chosen(name, options), onChange });
}

/** The views of a screen. They share no parameters. @param {{screen: string, options: Options}} props */
export function Views({ screen, options }) {
  const onChange = (/** @type {string} */ view) => navigate(href(screen, { view: view !== options[0][0] && view }));
  return h(Segments, { label: 'View', options, value: chosen('view', options), onChange });
}

/** The first row of the page, from the parameter `name`. */
export function offset(name = 'offset') {
  return /^\d{1,9}$/.test(param(name)) ? Number(param(name)) : 0;
}

/** A pager for `offset(name)`. @param {{total: number, size?: number, name?: string, label?: string}} props */
export function Pages({ total, size = PAGE_SIZE, name = 'offset', label }) {
  const onChange = (/** @type {number} */ next) => setParams({ [name]: next || null });
  return h(Pager, { offset: offset(name), size, total, label, onChange });
}

/** The matchers in `match`. It throws if one cannot be read. */
export function matchers() {
  return params('match').flatMap((text) => {
    const parsed = parseMatchers(text);
    if (!parsed) throw new Error(`“${text}” is not a matcher. Remove it, and write job="api".`);
    return parsed;
  });
}

/** The matchers in `match`, if there are any, as those of a valid selector. */
export function seriesMatchers() {
  const all = matchers();
  return all.length > 0 ? [ANY_SERIES, ...all] : [];
}
