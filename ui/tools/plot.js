/** The contents of vendor/plot.js: the library for the axes of graphs. */

export { default as uPlot } from 'uplot';
