/** The table of screens, from which the navigation, the keys and the router are made. */

/**
 * @typedef {object} Screen
 * @property {string} name its segment of the URL
 * @property {string} title
 * @property {string} section
 * @property {import('../parts/controls.js').IconName} icon
 * @property {string[]} files the module that exports `Screen`, then its style sheet and every module that it imports
 *   and index.html does not name: all of them load side by side
 * @property {string} [key] the key that follows `g`
 * @property {boolean} [tab] it is in the bar at the bottom of a phone
 */

const RESERVED = ['frame/reserved.js'];
const FIGURES = ['parts/figures.css', 'parts/figures.js', 'parts/params.js', 'parts/actions.js'];
const ALERTING = [
  'alerting/alerting.css', 'alerting/history.js', 'alerting/model.js', 'alerting/parts.js', 'core/meaning.js',
  'graph/data.js', 'graph/draw.js', 'graph/graph.js', 'graph/matrix.js', ...FIGURES,
];

/** @type {Screen[]} */
export const SCREENS = [
  {
    name: 'explore', title: 'Explore', section: 'Ask', icon: 'explore', key: 'e', tab: true,
    files: [
      'explore/screen.js', 'explore/explore.css', 'core/meaning.js', 'explore/panels.js', 'explore/row.js',
      'explore/run.js', 'explore/views.js', 'editor/field.js', 'parts/range.js',
      'graph/data.js', 'graph/draw.js', 'graph/graph.js', 'graph/matrix.js',
    ],
  },
  {
    name: 'metrics', title: 'Metrics', section: 'Ask', icon: 'metrics', key: 'm',
    files: [
      'metrics/metrics.js', 'metrics/metrics.css', 'metrics/details.js', 'metrics/suggest.js', 'core/relabel.js',
      'core/meaning.js', 'parts/range.js', 'graph/graph.js', 'graph/data.js', 'graph/draw.js', 'graph/matrix.js',
      ...FIGURES,
    ],
  },
  {
    name: 'alerts', title: 'Alerts', section: 'Alerting', icon: 'bell', key: 'a', tab: true,
    files: ['alerting/alerts.js', 'alerting/rows.js', 'alerting/story.js', ...ALERTING],
  },
  {
    name: 'silences', title: 'Silences', section: 'Alerting', icon: 'silenced', key: 's',
    files: RESERVED,
  },
  {
    name: 'rules', title: 'Rules', section: 'Alerting', icon: 'rules', key: 'r', tab: true,
    files: [
      'alerting/rules.js', 'alerting/definition.js', 'alerting/editor.js', 'alerting/trial.js', 'editor/field.js',
      ...ALERTING,
    ],
  },
  {
    name: 'notifications', title: 'Notifications', section: 'Alerting', icon: 'fork', key: 'n',
    files: RESERVED,
  },
  {
    name: 'cluster', title: 'Cluster', section: 'System', icon: 'cluster', key: 'c', tab: true,
    files: [
      'cluster/cluster.js', 'cluster/cluster.css', 'cluster/health.js', 'cluster/nodes.js', 'cluster/shards.js',
      ...FIGURES,
    ],
  },
  {
    name: 'storage', title: 'Storage and cost', section: 'System', icon: 'storage',
    files: [
      'storage/storage.js', 'storage/storage.css', 'storage/usage.js', 'storage/unused.js', 'storage/blocks.js',
      'storage/deletes.js', 'storage/trend.js', 'core/relabel.js', 'parts/range.js', ...FIGURES,
    ],
  },
  {
    name: 'queries', title: 'Queries', section: 'System', icon: 'stopwatch',
    files: ['queries/queries.js', 'queries/queries.css', ...FIGURES],
  },
  {
    name: 'config', title: 'Configuration', section: 'System', icon: 'settings',
    files: ['config/config.js', 'config/config.css', 'config/tenants.js', ...FIGURES],
  },
];
