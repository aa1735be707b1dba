/** Parses the answer of a range query off the main thread: a million samples take a second. */

import { toHeatmap, toSeries } from './matrix.js';

/** @param {MessageEvent<{body: ArrayBuffer, grid: import('./matrix.js').Grid, limit: number}>} event */
self.onmessage = ({ data: { body, grid, limit }, ports: [port] }) => {
  try {
    const { data, warnings = [], infos = [] } = JSON.parse(new TextDecoder().decode(body));
    /** @type {import('./matrix.js').ApiSeries[]} */
    const result = data.result.slice(0, limit);
    const series = toSeries(result, grid);
    const truncated = data.result.length > limit;
    /** @type {import('./data.js').Matrix} */
    const matrix = {
      grid, series, warnings, infos, truncated,
      // A sum of some of the buckets would look like a true distribution.
      heatmap: truncated ? undefined : toHeatmap(result, series, grid),
      seriesCount: result.length,
      points: result.reduce((sum, { values = [], histograms = [] }) => sum + values.length + histograms.length, 0),
      stats: data.stats,
      explain: data.explain,
    };
    port.postMessage({ matrix }, series.length > 0 ? [series[0].values.buffer, series[0].present.buffer] : []);
  } catch (error) {
    port.postMessage({ error: `The answer of the node cannot be read: ${error}` });
  }
};
