/** The contents of vendor/libs.js: the libraries that every screen may use. */

export { Fragment, h, render } from 'preact';
export { useEffect, useErrorBoundary, useId, useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks';
export { computed, effect, signal } from '@preact/signals';
