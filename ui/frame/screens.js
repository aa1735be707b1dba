/** The table of screens, from which the navigation, the keys and the router are made. */

/**
 * @typedef {object} Screen
 * @property {string} name its segment of the URL
 * @property {string} title
 * @property {string} section
 * @property {import('../parts/controls.js').IconName} icon
 * @property {string[]} files the module that exports `Screen`, then its style sheet and every module that it imports
 *   and index.html does not name: all of them load side by side
 * @property {string[]} [later] the modules that it does not need for its first paint; they load side by side after it
 * @property {string} [key] the key that follows `g`
 * @property {import('../core/api.js').Scope} [scope] it is offered only to callers who may see that much
 * @property {boolean} [federated] it works for several tenants at once
 * @property {boolean} [tab] it is in the bar at the bottom of a phone
 */

const FIGURES = ['parts/figures.css', 'parts/figures.js', 'parts/params.js', 'parts/actions.js'];
const RANGE_QUERIES = ['core/meaning.js', 'graph/data.js', 'graph/matrix.js'];
const GRAPHS = ['graph/graph.js', 'graph/draw.js'];
const ALERTING = [
  'alerting/alerting.css', 'alerting/history.js', 'alerting/model.js', 'alerting/parts.js', ...RANGE_QUERIES,
];
const ALERTMANAGER = [
  'alerting/alerting.css', 'alertmanager/external.js', 'alertmanager/model.js', 'alertmanager/parts.js', ...FIGURES,
];

/** @type {Screen[]} */
export const SCREENS = [
  {
    name: 'jobs', title: 'Jobs', section: 'Ask', icon: 'grid', key: 'j', tab: true, federated: true,
    files: ['jobs/jobs.js', 'jobs/jobs.css', 'parts/params.js'],
    later: [
      'jobs/grid.js', 'jobs/plans.js', 'jobs/tile.js', 'jobs/ranking.js', 'jobs/comparison.js', 'jobs/change.js',
      'jobs/lines.js', 'jobs/outliers.js', 'jobs/targets.js', 'parts/range.js', ...RANGE_QUERIES, ...GRAPHS,
    ],
  },
  {
    name: 'explore', title: 'Explore', section: 'Ask', icon: 'explore', key: 'e', tab: true, federated: true,
    files: ['explore/screen.js', 'explore/explore.css', 'explore/row.js', 'editor/field.js', 'parts/range.js'],
    later: [
      'explore/run.js', 'explore/remedies.js', ...RANGE_QUERIES, 'explore/views.js', 'explore/panels.js', ...GRAPHS,
      'editor/codemirror.js', 'editor/assist.js', 'vendor/editor.js',
    ],
  },
  {
    name: 'metrics', title: 'Metrics', section: 'Ask', icon: 'metrics', key: 'm', federated: true, scope: 'team',
    files: [
      'metrics/metrics.js', 'metrics/metrics.css', 'metrics/details.js', 'metrics/suggest.js', 'parts/advice.js',
      'parts/range.js', ...RANGE_QUERIES, ...GRAPHS, ...FIGURES,
    ],
  },
  {
    name: 'alerts', title: 'Alerts', section: 'Alerting', icon: 'bell', key: 'a', tab: true, scope: 'team',
    files: ['alerting/alerts.js', 'alerting/rows.js', 'parts/params.js', 'parts/actions.js', ...ALERTING],
    later: [
      'alerting/story.js', 'alerting/linked.js', 'alerting/panel.js', 'parts/figures.js', ...GRAPHS,
      'alertmanager/received.js', 'alertmanager/delivery.js', 'alertmanager/model.js', 'alertmanager/parts.js',
    ],
  },
  {
    name: 'silences', title: 'Silences', section: 'Alerting', icon: 'silenced', key: 's', scope: 'team',
    files: ['alertmanager/silences.js', 'alertmanager/form.js', 'parts/draft.js', ...ALERTMANAGER],
  },
  {
    name: 'rules', title: 'Rules', section: 'Alerting', icon: 'rules', key: 'r', scope: 'team',
    files: [
      'alerting/rules.js', 'alerting/definition.js', 'alerting/editor.js', 'alerting/trial.js', 'alerting/panel.js',
      'editor/field.js', 'parts/draft.js', ...ALERTING, ...GRAPHS, ...FIGURES,
    ],
  },
  {
    name: 'notifications', title: 'Notifications', section: 'Alerting', icon: 'fork', key: 'n', scope: 'tenant',
    files: ['alertmanager/notifications.js', ...ALERTMANAGER],
  },
  {
    name: 'cluster', title: 'Cluster', section: 'System', icon: 'cluster', key: 'c', tab: true, federated: true,
    scope: 'cluster',
    files: [
      'cluster/cluster.js', 'cluster/cluster.css', 'cluster/health.js', 'cluster/nodes.js', 'cluster/shards.js',
      ...FIGURES,
    ],
  },
  {
    name: 'targets', title: 'Targets', section: 'System', icon: 'target', key: 't', scope: 'team',
    files: [
      'targets/targets.js', 'targets/targets.css', 'targets/details.js', 'parts/figures.css', 'parts/figures.js',
      'parts/params.js',
    ],
  },
  {
    name: 'servers', title: 'Servers', section: 'System', icon: 'fork', federated: true, scope: 'tenant',
    files: ['servers/servers.js', 'servers/servers.css'],
  },
  {
    name: 'storage', title: 'Storage and cost', section: 'System', icon: 'storage', scope: 'tenant',
    files: [
      'storage/storage.js', 'storage/storage.css', 'storage/usage.js', 'storage/unused.js', 'storage/blocks.js',
      'storage/deletes.js', 'storage/trend.js', 'parts/advice.js', 'parts/range.js', ...FIGURES,
    ],
  },
  {
    name: 'queries', title: 'Queries', section: 'System', icon: 'stopwatch', federated: true, scope: 'tenant',
    files: ['queries/queries.js', 'queries/blocked.js', 'queries/queries.css', ...FIGURES],
  },
  {
    name: 'config', title: 'Configuration', section: 'System', icon: 'settings', scope: 'tenant',
    files: ['config/config.js', 'config/config.css', 'config/tenants.js', ...FIGURES],
  },
];
