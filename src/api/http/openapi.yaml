openapi: 3.1.0
info:
  title: Metrolith
  version: METROLITH_VERSION
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    The HTTP API of a Metrolith node: Prometheus' API for reading, remote write, and what operators ask of a node.
    Every reading path below `/api/v1` is served below `/prometheus/api/v1` and `/api/prom/api/v1` too.

    Times are unix seconds with fractions, or RFC 3339. Durations are seconds, or Prometheus durations such as `1h30m`.
    A tenant names itself by the header `X-Scope-OrgID`; without it, it is `anonymous`. Where a path takes GET and POST, a
    POST carries the same parameters in a form.
servers:
- {url: /}
tags:
- {name: query, description: PromQL}
- {name: series, description: 'Labels, series, metadata, exemplars'}
- {name: search, description: Search among names and values}
- {name: write, description: Ingestion}
- {name: transfer, description: Remote read and federation}
- {name: rules, description: 'Recording and alerting rules, and their alerts'}
- {name: status, description: What the node is and does}
- {name: prometheus, description: 'Parts of Prometheus a node has none of, answered empty'}
- {name: operators, description: 'Health, metrics; paths that need `enable_admin_api`'}
paths:
  /api/v1/query:
    get:
      tags: [query]
      operationId: query
      summary: Evaluates an expression at one moment
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/query'}
      - {name: time, in: query, description: 'When; now, if not given', schema: {$ref: '#/components/schemas/Time'}}
      - {$ref: '#/components/parameters/timeout'}
      - {$ref: '#/components/parameters/limit'}
      - {$ref: '#/components/parameters/lookback_delta'}
      - {$ref: '#/components/parameters/stats'}
      - {$ref: '#/components/parameters/partial_response'}
      responses: &query_replies
        '200': {$ref: '#/components/responses/Query'}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [query]
      operationId: query_form
      summary: Evaluates an expression at one moment
      parameters: &tenant [{$ref: '#/components/parameters/tenant'}]
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *query_replies
  /api/v1/query_range:
    get:
      tags: [query]
      operationId: query_range
      summary: Evaluates an expression at each step of a range
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/query'}
      - {name: start, in: query, required: true, description: First step, schema: {$ref: '#/components/schemas/Time'}}
      - {name: end, in: query, required: true, description: 'No step is after it', schema: {$ref: '#/components/schemas/Time'}}
      - {name: step, in: query, required: true, description: 'From step to step; at most 11,000 fit into the range', schema: {$ref: '#/components/schemas/Duration'}}
      - {$ref: '#/components/parameters/timeout'}
      - {$ref: '#/components/parameters/limit'}
      - {$ref: '#/components/parameters/lookback_delta'}
      - {$ref: '#/components/parameters/stats'}
      - {$ref: '#/components/parameters/partial_response'}
      responses: *query_replies
    post:
      tags: [query]
      operationId: query_range_form
      summary: Evaluates an expression at each step of a range
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *query_replies
  /api/v1/format_query:
    get:
      tags: [query]
      operationId: format_query
      summary: Formats an expression
      parameters: [{$ref: '#/components/parameters/query'}]
      responses: &text_replies
        '200':
          description: The text
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: string}}}]}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [query]
      operationId: format_query_form
      summary: Formats an expression
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *text_replies
  /api/v1/parse_query:
    get:
      tags: [query]
      operationId: parse_query
      summary: The syntax tree of an expression
      parameters: [{$ref: '#/components/parameters/query'}]
      responses: &object_replies
        '200':
          description: An object
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: object}}}]}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [query]
      operationId: parse_query_form
      summary: The syntax tree of an expression
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *object_replies
  /api/v1/query_exemplars:
    get:
      tags: [series]
      operationId: query_exemplars
      summary: Exemplars of the series an expression selects
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/query'}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      responses: &exemplar_replies
        '200':
          description: Exemplars by series
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {$ref: '#/components/schemas/Exemplars'}}}}]}}}
        '204': {description: The expression selects no series}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [series]
      operationId: query_exemplars_form
      summary: Exemplars of the series an expression selects
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *exemplar_replies
  /api/v1/series:
    get:
      tags: [series]
      operationId: series
      summary: Series that fulfil any of the selectors
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {name: 'match[]', in: query, required: true, description: A selector, schema: {type: array, items: {type: string}}}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {$ref: '#/components/parameters/limit'}
      responses: &series_replies
        '200':
          description: Their labels
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {$ref: '#/components/schemas/Labels'}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [series]
      operationId: series_form
      summary: Series that fulfil any of the selectors
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SelectorsForm'}
      responses: *series_replies
  /api/v1/labels:
    get:
      tags: [series]
      operationId: labels
      summary: Names of labels
      parameters: &look_up
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/match'}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {$ref: '#/components/parameters/limit'}
      responses: &texts_replies
        '200':
          description: Texts, sorted
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {type: string}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [series]
      operationId: labels_form
      summary: Names of labels
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SelectorsForm'}
      responses: *texts_replies
  /api/v1/label/{name}/values:
    get:
      tags: [series]
      operationId: label_values
      summary: Values of a label
      parameters:
      - {name: name, in: path, required: true, description: 'The label; any name may be written in the `U__` form', schema: {type: string}}
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/match'}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {$ref: '#/components/parameters/limit'}
      responses: *texts_replies
  /api/v1/metadata:
    get:
      tags: [series]
      operationId: metadata
      summary: Type, help and unit of metrics
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {name: metric, in: query, description: Of this metric only, schema: {type: string}}
      - {name: limit, in: query, description: 'Most metrics; negative: any number', schema: {type: integer}}
      - {name: limit_per_metric, in: query, description: 'Most entries of a metric; 0 or less: any number', schema: {type: integer}}
      responses:
        '200':
          description: Entries by metric
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: object, additionalProperties: {type: array, items: {$ref: '#/components/schemas/Metadata'}}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/search/metric_names:
    get:
      tags: [search]
      operationId: search_metric_names
      summary: Searches among names of metrics
      parameters:
      - {name: include_metadata, in: query, description: 'Whether type, help and unit come along', schema: {type: boolean, default: false}}
      - &p_tenant {$ref: '#/components/parameters/tenant'}
      - &p_match {$ref: '#/components/parameters/match'}
      - &p_search {$ref: '#/components/parameters/search'}
      - &p_threshold {$ref: '#/components/parameters/fuzz_threshold'}
      - &p_algorithm {$ref: '#/components/parameters/fuzz_alg'}
      - &p_case {$ref: '#/components/parameters/case_sensitive'}
      - &p_sort {$ref: '#/components/parameters/sort_by'}
      - &p_direction {$ref: '#/components/parameters/sort_dir'}
      - &p_score {$ref: '#/components/parameters/include_score'}
      - &p_start {$ref: '#/components/parameters/search_start'}
      - &p_end {$ref: '#/components/parameters/search_end'}
      - &p_limit {$ref: '#/components/parameters/search_limit'}
      - &p_batch {$ref: '#/components/parameters/batch_size'}
      responses: &search_replies
        '200': {$ref: '#/components/responses/Search'}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [search]
      operationId: search_metric_names_form
      summary: Searches among names of metrics
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SearchForm'}
      responses: *search_replies
  /api/v1/search/label_names:
    get:
      tags: [search]
      operationId: search_label_names
      summary: Searches among names of labels
      parameters: [*p_tenant, *p_match, *p_search, *p_threshold, *p_algorithm, *p_case, *p_sort, *p_direction, *p_score, *p_start, *p_end, *p_limit, *p_batch]
      responses: *search_replies
    post:
      tags: [search]
      operationId: search_label_names_form
      summary: Searches among names of labels
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SearchForm'}
      responses: *search_replies
  /api/v1/search/label_values:
    get:
      tags: [search]
      operationId: search_label_values
      summary: Searches among the values of a label
      parameters:
      - {name: label, in: query, required: true, description: The label, schema: {type: string}}
      - *p_tenant
      - *p_match
      - *p_search
      - *p_threshold
      - *p_algorithm
      - *p_case
      - *p_sort
      - *p_direction
      - *p_score
      - *p_start
      - *p_end
      - *p_limit
      - *p_batch
      responses: *search_replies
    post:
      tags: [search]
      operationId: search_label_values_form
      summary: Searches among the values of a label
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SearchForm'}
      responses: *search_replies
  /api/v1/cardinality/label_names:
    get:
      tags: [search]
      operationId: cardinality_label_names
      summary: Names of labels with the number of their values
      parameters: [*p_tenant, &p_selector {$ref: '#/components/parameters/selector'}, &p_count {$ref: '#/components/parameters/count_method'}, &p_top {$ref: '#/components/parameters/cardinality_limit'}]
      responses: &bare_replies
        '200':
          description: An object, without an envelope
          content: {application/json: {schema: {type: object}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [search]
      operationId: cardinality_label_names_form
      summary: Names of labels with the number of their values
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/CardinalityForm'}
      responses: *bare_replies
  /api/v1/cardinality/label_values:
    get:
      tags: [search]
      operationId: cardinality_label_values
      summary: Values of labels with the number of their series
      parameters:
      - {name: 'label_names[]', in: query, required: true, description: A label, schema: {type: array, items: {type: string}}}
      - *p_tenant
      - *p_selector
      - *p_count
      - *p_top
      responses: *bare_replies
    post:
      tags: [search]
      operationId: cardinality_label_values_form
      summary: Values of labels with the number of their series
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/CardinalityForm'}
      responses: *bare_replies
  /api/v1/user_limits:
    get: {tags: [status], operationId: user_limits, summary: Limits of the tenant under the names Mimir gives them, parameters: *tenant, responses: *bare_replies}
  /api/v1/read:
    post:
      tags: [transfer]
      operationId: remote_read
      summary: Remote read
      parameters: *tenant
      requestBody: {required: true, description: 'A `prometheus.ReadRequest`, snappy', content: {application/x-protobuf: {schema: &bytes {type: string, format: binary}}}}
      responses:
        '200':
          description: The first of the accepted types that is known; without one, samples
          content:
            application/x-protobuf: {schema: *bytes}
            application/x-streamed-protobuf: {schema: *bytes}
        default: &plain_error {$ref: '#/components/responses/PlainError'}
  /federate:
    get:
      tags: [transfer]
      operationId: federate
      summary: Newest samples of the series that fulfil any of the selectors
      description: |
        Text, or delimited messages `io.prometheus.client.MetricFamily` where `Accept` prefers them: only these carry
        native histograms with exponential buckets.
      parameters: [*p_tenant, *p_match]
      responses: &exposition
        '200':
          description: Metrics
          content:
            text/plain: {schema: {type: string}}
            application/vnd.google.protobuf: {schema: *bytes}
        default: *plain_error
  /prometheus/federate:
    get: {tags: [transfer], operationId: prometheus_federate, summary: As `/federate`, parameters: [*p_tenant, *p_match], responses: *exposition}
  /api/v1/write:
    post:
      tags: [write]
      operationId: write
      summary: Remote write 1.0 and 2.0
      parameters: *tenant
      requestBody: &written {$ref: '#/components/requestBodies/Write'}
      responses: &write_replies
        '204':
          description: All of it is stored, durably
          headers: &counts
            X-Prometheus-Remote-Write-Samples-Written: {schema: {type: integer}}
            X-Prometheus-Remote-Write-Histograms-Written: {schema: {type: integer}}
            X-Prometheus-Remote-Write-Exemplars-Written: {schema: {type: integer}}
        '400': {description: 'What the text names was refused, for good; the rest is stored', headers: *counts, content: &said {text/plain: {schema: {type: string}}}}
        '429': {description: A limit was reached; try again later, content: *said}
        '503': {description: Not now; try again later, content: *said}
        default: *plain_error
  /api/v1/push:
    post: {tags: [write], operationId: push, summary: As `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/v1/receive:
    post: {tags: [write], operationId: receive, summary: As `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/prom/push:
    post: {tags: [write], operationId: prom_push, summary: As `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /prometheus/api/v1/write:
    post: {tags: [write], operationId: prometheus_write, summary: As `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/v1/openapi.yaml:
    get:
      tags: [status]
      operationId: openapi
      summary: This document
      parameters:
      - {name: openapi_version, in: query, description: Version of OpenAPI it is written in, schema: {enum: ['3.1', '3.2'], default: '3.1'}}
      responses:
        '200': {description: The document, content: {application/yaml: {schema: {type: string}}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/features:
    get: {tags: [status], operationId: features, summary: 'What is built in and switched on, by category', responses: *object_replies}
  /api/v1/cluster:
    get: {tags: [status], operationId: cluster, summary: 'Nodes, shards, where their replicas should be and who leads them', parameters: [{name: members, in: query, description: 'With `all`, `members` is known of every group whose leader answers, not only of those with a replica on this node', schema: {type: string, enum: [all]}}], responses: *object_replies}
  /api/v1/status/buildinfo:
    get: {tags: [status], operationId: status_buildinfo, summary: The build, responses: *object_replies}
  /api/v1/status/config:
    get: {tags: [status], operationId: status_config, summary: 'The configuration in effect, without secrets, as YAML', responses: *object_replies}
  /api/v1/status/flags:
    get: {tags: [status], operationId: status_flags, summary: The configuration in effect as flags, responses: *object_replies}
  /api/v1/status/runtimeinfo:
    get: {tags: [status], operationId: status_runtimeinfo, summary: The process, responses: *object_replies}
  /api/v1/status/ha_tracker:
    get: {tags: [status], operationId: status_ha_tracker, summary: 'Which of several senders of the same series count, by cluster', responses: *object_replies}
  /api/v1/status/walreplay:
    get: {tags: [status], operationId: status_walreplay, summary: How far the log is replayed, responses: *object_replies}
  /api/v1/status/tsdb:
    get:
      tags: [status]
      operationId: status_tsdb
      summary: Numbers of series, and where most of them are
      parameters:
      - *p_tenant
      - {name: limit, in: query, description: Entries of each list, schema: {type: integer, minimum: 1, maximum: 10000, default: 10}}
      responses: *object_replies
  /api/v1/status/tsdb/blocks:
    get: {tags: [status], operationId: status_tsdb_blocks, summary: Blocks of the tenant, parameters: *tenant, responses: *object_replies}
  /api/v1/status/self_metrics:
    get:
      tags: [status]
      operationId: status_self_metrics
      summary: 'The node''s own metrics, as `io.prometheus.client.MetricFamily` is written in JSON; what they say about other tenants only for that of `self_monitoring.tenant`'
      parameters: [*p_tenant, {name: metric_name_pattern, in: query, description: A regular expression the whole name matches, schema: {type: string}}]
      responses:
        '200':
          description: Families
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {$ref: '#/components/schemas/MetricFamily'}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/active_queries:
    get:
      tags: [status]
      operationId: active_queries
      summary: Queries of the tenant that are not over
      parameters: *tenant
      responses: &list_replies
        '200':
          description: A list
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array}}}]}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/active_queries/{id}:
    delete:
      tags: [status]
      operationId: cancel_query
      summary: Ends a query of the tenant
      parameters: [{$ref: '#/components/parameters/id'}, *p_tenant]
      responses: &done
        '204': {description: Done}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/rules:
    get:
      tags: [rules]
      operationId: rules
      summary: Groups of rules with their state
      parameters:
      - {name: type, in: query, description: Sort of rule, schema: {enum: [alert, record]}}
      - {name: 'rule_name[]', in: query, description: Only rules of these names, schema: {type: array, items: {type: string}}}
      - {name: 'rule_group[]', in: query, description: Only these groups, schema: {type: array, items: {type: string}}}
      - {name: 'file[]', in: query, description: Only of these files or namespaces, schema: {type: array, items: {type: string}}}
      - {name: exclude_alerts, in: query, description: Without the alerts of each rule, schema: {type: boolean}}
      - {name: group_limit, in: query, description: Most groups, schema: {type: integer, minimum: 1}}
      - {name: group_next_token, in: query, description: '`groupNextToken` of the answer before', schema: {type: string}}
      responses: *object_replies
  /api/v1/alerts:
    get: {tags: [rules], operationId: alerts, summary: Alerts that are pending or firing, responses: *object_replies}
  /api/v1/alertmanagers:
    get: {tags: [rules], operationId: alertmanagers, summary: Whom alerts are sent to, responses: *object_replies}
  /api/v1/alerting/log:
    get:
      tags: [rules]
      operationId: alert_log
      summary: 'How alerts changed and which Alertmanager was told, newest first; a group of rules keeps 256 such events'
      parameters:
        - {name: alert, in: query, description: Only of the rules of this name, schema: {type: string}}
        - {name: limit, in: query, description: At most so many events, schema: {type: integer, default: 100}}
      responses: *object_replies
  /api/v1/backfills:
    get: {tags: [rules], operationId: list_backfills, summary: Jobs of this node that record the past of rules, responses: *object_replies}
    post:
      tags: [rules]
      operationId: begin_backfill
      summary: Evaluates recording rules that are in force for the time before they were; the answer is the job
      parameters:
        - {name: start, in: query, required: true, description: When to begin, schema: {type: string}}
        - {name: end, in: query, description: When to end; without it now, schema: {type: string}}
        - {name: namespace, in: query, description: 'Only rules of this file, or namespace', schema: {type: string}}
        - {name: group, in: query, description: Only rules of groups of this name, schema: {type: string}}
      responses: *object_replies
  /api/v1/backfills/{id}:
    delete: {tags: [rules], operationId: stop_backfill, summary: Stops a job, parameters: [{name: id, in: path, required: true, description: Its number, schema: {type: string}}], responses: {'204': {description: It is stopped}, '404': {description: There is none that is not over}}}
  /config:
    get: {tags: [status], operationId: config_file, summary: 'The configuration in effect, without secrets, as a file, with where each value was set', responses: {'200': {description: YAML, content: {text/plain: {schema: {type: string}}}}}}
  /-/reload:
    post: {tags: [rules], operationId: reload, summary: 'Reads the configuration of this node again, and its rule files, which then hold for the whole cluster', responses: &accepted {'200': {description: It did}, '202': {description: It is in force}, '400': {description: What is wrong with it}, '404': {description: There is none}, '503': {description: 'Not now, ask again'}}}
    put: {tags: [rules], operationId: reload_by_put, summary: As `POST`, responses: *accepted}
  /prometheus/config/v1/rules:
    get: {tags: [rules], operationId: list_rule_groups, summary: All groups of the tenant as YAML, responses: *accepted}
  /prometheus/config/v1/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace, summary: The groups of a namespace as YAML, parameters: [&p_namespace {name: namespace, in: path, required: true, description: Its namespace, schema: {type: string}}], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group, summary: 'Sets the group that the body has, as YAML', parameters: [*p_namespace], responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace, summary: Removes the groups of a namespace, parameters: [*p_namespace], responses: *accepted}
  /prometheus/config/v1/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group, summary: A group as YAML, parameters: [*p_namespace, &p_group {name: group, in: path, required: true, description: Its name, schema: {type: string}}], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group, summary: Removes a group, parameters: [*p_namespace, *p_group], responses: *accepted}
  /api/v1/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace_cortex, summary: The groups of a namespace as YAML, parameters: [*p_namespace], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group_cortex, summary: 'Sets the group that the body has, as YAML', parameters: [*p_namespace], responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace_cortex, summary: Removes the groups of a namespace, parameters: [*p_namespace], responses: *accepted}
  /api/v1/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group_cortex, summary: A group as YAML, parameters: [*p_namespace, *p_group], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group_cortex, summary: Removes a group, parameters: [*p_namespace, *p_group], responses: *accepted}
  /config/v1/rules:
    get: {tags: [rules], operationId: list_rule_groups_here, summary: All groups of the tenant as YAML, responses: *accepted}
  /config/v1/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace_here, summary: The groups of a namespace as YAML, parameters: [*p_namespace], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group_here, summary: 'Sets the group that the body has, as YAML', parameters: [*p_namespace], responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace_here, summary: Removes the groups of a namespace, parameters: [*p_namespace], responses: *accepted}
  /config/v1/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group_here, summary: A group as YAML, parameters: [*p_namespace, *p_group], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group_here, summary: Removes a group, parameters: [*p_namespace, *p_group], responses: *accepted}
  /api/prom/rules:
    get: {tags: [rules], operationId: list_rule_groups_old_cortex, summary: All groups of the tenant as YAML, responses: *accepted}
  /api/prom/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace_old_cortex, summary: The groups of a namespace as YAML, parameters: [*p_namespace], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group_old_cortex, summary: 'Sets the group that the body has, as YAML', parameters: [*p_namespace], responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace_old_cortex, summary: Removes the groups of a namespace, parameters: [*p_namespace], responses: *accepted}
  /api/prom/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group_old_cortex, summary: A group as YAML, parameters: [*p_namespace, *p_group], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group_old_cortex, summary: Removes a group, parameters: [*p_namespace, *p_group], responses: *accepted}
  /api/v1/targets:
    get: {tags: [prometheus], operationId: targets, summary: No targets, responses: *object_replies}
  /api/v1/targets/metadata:
    get: {tags: [prometheus], operationId: targets_metadata, summary: No targets, responses: *list_replies}
  /api/v1/scrape_pools:
    get: {tags: [prometheus], operationId: scrape_pools, summary: No targets, responses: *object_replies}
  /api/v1/notifications:
    get: {tags: [prometheus], operationId: notifications, summary: No notifications, responses: *list_replies}
  /api/v1/admin/flush:
    post: {tags: [operators], operationId: flush, summary: Writes the samples of the shards that this node leads to the bucket, and waits, responses: *done}
  /api/v1/admin/compact:
    post: {tags: [operators], operationId: compact, summary: 'Merges the blocks of every day now, ended or not, and waits; says how many', responses: *object_replies}
  /api/v1/admin/cluster/drain:
    post: {tags: [operators], operationId: cluster_drain, summary: Moves all replicas away from a node, parameters: [{name: node, in: query, required: true, description: A name or an id, schema: {type: string}}, {name: fewer_copies, in: query, description: 'Even if shards have fewer copies afterwards than now and than `replication`; refused without it', schema: {type: boolean}}], responses: *done}
  /api/v1/admin/cluster/activate:
    post: {tags: [operators], operationId: cluster_activate, summary: Lets a node take replicas again, parameters: [{name: node, in: query, required: true, description: A name or an id, schema: {type: string}}], responses: *done}
  /api/v1/admin/cluster/remove:
    post: {tags: [operators], operationId: cluster_remove, summary: Takes nodes out that hold no replicas any more, parameters: [{name: node, in: query, required: true, description: 'Names or ids, one each', schema: {type: array, items: {type: string}}}, {name: force, in: query, description: Even if they should still hold replicas, schema: {type: boolean}}, {name: lose_data, in: query, description: 'With `force`: even if groups that do not answer may have their last copy there', schema: {type: boolean}}, {name: fewer_copies, in: query, description: 'Even if shards have fewer copies afterwards than now and than `replication`; refused without it', schema: {type: boolean}}], responses: *done}
  /api/v1/admin/cluster/reshard:
    post: {tags: [operators], operationId: cluster_reshard, summary: Begins an epoch with another number of shards, parameters: [{name: shards, in: query, required: true, description: How many, schema: {type: integer, minimum: 1, maximum: 4096}}], responses: *done}
  /api/v1/admin/cluster/flush:
    post: {tags: [operators], operationId: cluster_flush, summary: Writes the samples of all nodes to the bucket and waits until they are there, responses: *done}
  /api/v1/admin/active_queries:
    get: {tags: [operators], operationId: all_active_queries, summary: Queries of all tenants that are not over, responses: *list_replies}
  /api/v1/admin/active_queries/{id}:
    delete: {tags: [operators], operationId: cancel_any_query, summary: Ends any query, parameters: [{$ref: '#/components/parameters/id'}], responses: *done}
  /-/ready:
    get:
      tags: [operators]
      operationId: ready
      summary: Whether a write and a query would be served now
      responses: &readiness
        '200': {description: They would, content: *said}
        '503': {description: 'They would not, yet or any more (`X-Prometheus-Stopping`)', headers: {X-Prometheus-Stopping: {schema: {type: boolean}}}, content: *said}
  /ready:
    get: {tags: [operators], operationId: mimir_ready, summary: As `/-/ready`, responses: *readiness}
  /graph:
    get: {tags: [query], operationId: graph, summary: 'The result of a query now as a page, to which alerts link', parameters: [{name: g0.expr, in: query, description: PromQL, schema: {type: string}}], responses: &page {'200': {description: A page, content: {text/html: {schema: {type: string}}}}}}
  /prometheus/graph:
    get: {tags: [query], operationId: prometheus_graph, summary: As `/graph`, responses: *page}
  /-/healthy:
    get: {tags: [operators], operationId: healthy, summary: Whether the process answers, responses: {'200': {description: It does, content: *said}}}
  /metrics:
    get:
      tags: [operators]
      operationId: metrics
      summary: The node's own metrics
      responses:
        '200':
          description: Metrics in the form `Accept` prefers
          content:
            text/plain: {schema: {type: string}}
            application/openmetrics-text: {schema: {type: string}}
        default: {$ref: '#/components/responses/Error'}
  /:
    get: {tags: [operators], operationId: index, summary: 'A page that says where things are', responses: {'200': {description: The page, content: {text/html: {schema: {type: string}}}}}}
components:
  parameters:
    tenant: {name: X-Scope-OrgID, in: header, description: The tenant, schema: {type: string, default: anonymous}}
    query: {name: query, in: query, required: true, description: An expression of PromQL, schema: {type: string}}
    match: {name: 'match[]', in: query, description: 'A selector, with at least one matcher that does not match the empty text', schema: {type: array, items: {type: string}}}
    start: {name: start, in: query, description: First moment, schema: {$ref: '#/components/schemas/Time'}}
    end: {name: end, in: query, description: Last moment, schema: {$ref: '#/components/schemas/Time'}}
    limit: {name: limit, in: query, description: 'Most results; a warning says that there are more. 0: any number', schema: {type: integer, minimum: 0, default: 0}}
    timeout: {name: timeout, in: query, description: How long the query may take; the configured time at most, schema: {$ref: '#/components/schemas/Duration'}}
    lookback_delta: {name: lookback_delta, in: query, description: How long a sample counts as current, schema: {$ref: '#/components/schemas/Duration'}}
    stats: {name: stats, in: query, description: 'Whether the answer says what it cost; `all`: for each step too', schema: {type: string, examples: ['true', all]}}
    partial_response: {name: partial_response, in: query, description: 'Whether what cannot be read now is left out, with a warning, in place of an error', schema: {type: boolean, default: false}}
    id: {name: id, in: path, required: true, description: Id of a query, schema: {type: string}}
    search: {name: 'search[]', in: query, description: A term, schema: {type: array, maxItems: 32, items: {type: string}}}
    fuzz_threshold: {name: fuzz_threshold, in: query, description: How alike a result must be, schema: {type: integer, minimum: 0, maximum: 100}}
    fuzz_alg: {name: fuzz_alg, in: query, description: How alikeness is measured, schema: {enum: [subsequence, jarowinkler], default: subsequence}}
    case_sensitive: {name: case_sensitive, in: query, description: Whether capitals matter, schema: {type: boolean, default: true}}
    sort_by: {name: sort_by, in: query, description: 'Order; `score` needs a term', schema: {enum: [alpha, score]}}
    sort_dir: {name: sort_dir, in: query, description: 'Direction of `alpha`', schema: {enum: [asc, dsc]}}
    include_score: {name: include_score, in: query, description: Whether results say how alike they are, schema: {type: boolean, default: false}}
    search_start: {name: start, in: query, description: 'First moment; an hour ago, if not given', schema: {$ref: '#/components/schemas/Time'}}
    search_end: {name: end, in: query, description: 'Last moment; now, if not given', schema: {$ref: '#/components/schemas/Time'}}
    search_limit: {name: limit, in: query, description: 'Most results; 0: the default', schema: {type: integer, minimum: 0, maximum: 10000, default: 100}}
    batch_size: {name: batch_size, in: query, description: 'Results of a line; 0: the default', schema: {type: integer, minimum: 0, default: 100}}
    selector: {name: selector, in: query, description: Of the series that fulfil this selector, schema: {type: string}}
    count_method: {name: count_method, in: query, description: 'Both count alike here', schema: {enum: [inmemory, active], default: inmemory}}
    cardinality_limit: {name: limit, in: query, description: Entries of a list, schema: {type: integer, minimum: 0, maximum: 500, default: 20}}
  requestBodies:
    QueryForm: {required: true, description: The parameters of the GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {query: {type: string}}, required: [query], additionalProperties: {type: string}}}}}
    SelectorsForm: {required: true, description: The parameters of the GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {'match[]': {type: array, items: {type: string}}}, additionalProperties: {type: string}}}}}
    SearchForm: {required: true, description: The parameters of the GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {'search[]': {type: array, items: {type: string}}, 'match[]': {type: array, items: {type: string}}}, additionalProperties: {type: string}}}}}
    CardinalityForm: {required: true, description: The parameters of the GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {'label_names[]': {type: array, items: {type: string}}}, additionalProperties: {type: string}}}}}
    Write:
      required: true
      description: '`prometheus.WriteRequest`, or `io.prometheus.write.v2.Request` where `proto=` of the content type says so; snappy'
      content: {application/x-protobuf: {schema: {type: string, format: binary}}}
  responses:
    Query:
      description: The result
      content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {$ref: '#/components/schemas/QueryData'}}}]}}}
    Search:
      description: Lines of JSON, each with some results; the last one is a trailer, or an error
      content: {application/x-ndjson: {schema: {type: string}}}
    Error:
      description: |
        Refused (`bad_data` 400, `not_found` 404), not to be evaluated (`execution` 422), ended (`canceled` 499), our
        fault (`internal` 500), switched off (`unavailable` 500), not now (`timeout` and `unavailable` 503)
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
    PlainError: {description: What went wrong, content: {text/plain: {schema: {type: string}}}}
  schemas:
    Time: {description: Unix seconds or RFC 3339, type: string, examples: ['1709251110.5', '2024-02-29T23:58:30Z']}
    Duration: {description: Seconds or a Prometheus duration, type: string, examples: ['15', 1h30m]}
    Labels: {type: object, additionalProperties: {type: string}}
    Success:
      type: object
      required: [status, data]
      properties:
        status: {const: success}
        data: {}
        warnings: {type: array, items: {type: string}}
        infos: {type: array, items: {type: string}}
    Error:
      type: object
      required: [status, errorType, error]
      properties:
        status: {const: error}
        errorType: {enum: [bad_data, execution, canceled, timeout, internal, unavailable, not_found]}
        error: {type: string}
    QueryData:
      type: object
      required: [resultType, result]
      properties:
        resultType: {enum: [vector, matrix, scalar, string]}
        result:
          description: A point where the type is scalar or string, else series
          type: array
        stats: {type: object}
      oneOf:
      - {properties: {resultType: {const: vector}, result: {items: {$ref: '#/components/schemas/VectorSeries'}}}}
      - {properties: {resultType: {const: matrix}, result: {items: {$ref: '#/components/schemas/MatrixSeries'}}}}
      - {properties: {resultType: {enum: [scalar, string]}, result: {$ref: '#/components/schemas/Point'}}}
    Point:
      description: Unix seconds, and the value as a text
      type: array
      prefixItems: [{type: number}, {type: string}]
      minItems: 2
      maxItems: 2
    HistogramPoint:
      description: Unix seconds, and the histogram
      type: array
      prefixItems: [{type: number}, {$ref: '#/components/schemas/Histogram'}]
      minItems: 2
      maxItems: 2
    Histogram:
      type: object
      required: [count, sum]
      properties:
        count: {type: string}
        sum: {type: string}
        buckets:
          type: array
          items:
            description: 'Which bounds belong to it (0: the upper, 1: the lower, 2: none, 3: both), lower bound, upper bound, count'
            type: array
            prefixItems: [{enum: [0, 1, 2, 3]}, {type: string}, {type: string}, {type: string}]
    VectorSeries:
      type: object
      required: [metric]
      properties: {metric: {$ref: '#/components/schemas/Labels'}, value: {$ref: '#/components/schemas/Point'}, histogram: {$ref: '#/components/schemas/HistogramPoint'}}
    MatrixSeries:
      type: object
      required: [metric]
      properties:
        metric: {$ref: '#/components/schemas/Labels'}
        values: {type: array, items: {$ref: '#/components/schemas/Point'}}
        histograms: {type: array, items: {$ref: '#/components/schemas/HistogramPoint'}}
    Exemplars:
      type: object
      required: [seriesLabels, exemplars]
      properties:
        seriesLabels: {$ref: '#/components/schemas/Labels'}
        exemplars:
          type: array
          items:
            type: object
            required: [labels, value, timestamp]
            properties: {labels: {$ref: '#/components/schemas/Labels'}, value: {type: string}, timestamp: {type: number}}
    MetricFamily:
      type: object
      required: [name, help, type, metric]
      properties:
        name: {type: string}
        help: {type: string}
        type: {enum: [COUNTER, GAUGE, SUMMARY, UNTYPED, HISTOGRAM, GAUGE_HISTOGRAM]}
        unit: {type: string}
        metric: {type: array, items: {type: object}}
    Metadata:
      type: object
      required: [type, help, unit]
      properties: {type: {type: string}, help: {type: string}, unit: {type: string}}
