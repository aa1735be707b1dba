/** Relabelling rules for a Prometheus server's `remote_write`. */

import { escapeRegex } from './promql.js';

/** The rule that stops sending metrics. A JSON string is also a YAML string. @param {string[]} metrics */
export function dropRule(metrics) {
  return `write_relabel_configs:
  - source_labels: [__name__]
    regex: ${JSON.stringify(metrics.map(escapeRegex).join('|'))}
    action: drop`;
}
