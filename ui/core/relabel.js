/** Rules that save series. */

import { escapeRegex, labelName, selector } from './promql.js';

/** The rule that stops sending metrics. A JSON string is also a YAML string. @param {string[]} metrics */
export function dropRule(metrics) {
  return `write_relabel_configs:
  - source_labels: [__name__]
    regex: ${JSON.stringify(metrics.map(escapeRegex).join('|'))}
    action: drop`;
}

/** The rules that keep a metric without some labels. @param {string} metric @param {string[]} labels */
export function sumRule(metric, labels) {
  const value = /_(total|count|sum|bucket)$/.test(metric) ? `rate(${selector(metric)}[5m])` : selector(metric);
  return `rules:
  - record: ${JSON.stringify(`${metric}:sum`)}
    expr: ${JSON.stringify(`sum without (${labels.map(labelName).join(', ')}) (${value})`)}
# in the tenant's limits; deletes older samples
retention_rules: [{match: ${JSON.stringify(selector(metric))}, keep: 7d}]`;
}
