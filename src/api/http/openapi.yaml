openapi: 3.1.0
info:
  title: Metrolith
  version: METROLITH_VERSION
  license: {name: Apache-2.0, identifier: Apache-2.0}
  description: |
    The HTTP API of a Metrolith node: Prometheus' read API, remote write and the admin API.
    Every read path under `/api/v1` is served under `/prometheus/api/v1` and `/api/prom/api/v1` too.
    Every path under `/alertmanager` is served under `/mimir/alertmanager` and `/prometheus/alertmanager` too.
    Every path is served under the path of `external_url` too.

    Times are unix seconds with fractions, or RFC 3339. Durations are seconds, or Prometheus durations such as `1h30m`.
    The `X-Scope-OrgID` header selects the tenant, `anonymous` by default. If a path accepts GET and POST, a
    POST carries the same parameters in a form.
servers:
- {url: /}
# Credentials are needed only if the web configuration file lists some.
security: [{}, {basic: []}, {bearer: []}]
tags:
- {name: query, description: PromQL}
- {name: series, description: 'Labels, series, metadata, exemplars'}
- {name: search, description: Search of names and values}
- {name: write, description: Ingestion}
- {name: transfer, description: Remote read and federation}
- {name: rules, description: 'Recording and alerting rules, and their alerts'}
- {name: alertmanager, description: 'The built-in Alertmanager. While it is off, its paths answer 404'}
- {name: targets, description: Scrape targets of the whole cluster}
- {name: status, description: Node and cluster status}
- {name: prometheus, description: Prometheus endpoints that do not apply and return empty results}
- {name: operators, description: 'Health, metrics and the admin API (`enable_admin_api`)'}
paths:
  /api/v1/query:
    get:
      tags: [query]
      operationId: query
      summary: Evaluates an instant query
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/query'}
      - {name: time, in: query, description: Evaluation time; defaults to now, schema: {$ref: '#/components/schemas/Time'}}
      - {$ref: '#/components/parameters/timeout'}
      - {$ref: '#/components/parameters/limit'}
      - {$ref: '#/components/parameters/lookback_delta'}
      - {$ref: '#/components/parameters/stats'}
      - {$ref: '#/components/parameters/explain'}
      - {$ref: '#/components/parameters/track'}
      - {$ref: '#/components/parameters/partial_response'}
      - {$ref: '#/components/parameters/resolution'}
      responses: &query_replies
        '200': {$ref: '#/components/responses/Query'}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [query]
      operationId: query_form
      summary: Evaluates an instant query
      parameters: &tenant [{$ref: '#/components/parameters/tenant'}]
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *query_replies
  /api/v1/query_range:
    get:
      tags: [query]
      operationId: query_range
      summary: Evaluates a range query
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/query'}
      - {name: start, in: query, required: true, description: Time of the first step, schema: {$ref: '#/components/schemas/Time'}}
      - {name: end, in: query, required: true, description: End of the range (inclusive), schema: {$ref: '#/components/schemas/Time'}}
      - {name: step, in: query, required: true, description: 'Step width; the range may span at most 11,000 steps', schema: {$ref: '#/components/schemas/Duration'}}
      - {$ref: '#/components/parameters/timeout'}
      - {$ref: '#/components/parameters/limit'}
      - {$ref: '#/components/parameters/lookback_delta'}
      - {$ref: '#/components/parameters/stats'}
      - {$ref: '#/components/parameters/explain'}
      - {$ref: '#/components/parameters/track'}
      - {$ref: '#/components/parameters/resolution'}
      - {$ref: '#/components/parameters/partial_response'}
      responses: *query_replies
    post:
      tags: [query]
      operationId: query_range_form
      summary: Evaluates a range query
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
          description: The formatted expression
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
        '204': {description: The expression has no selector}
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
      summary: Series that match any of the selectors
      parameters:
      - {$ref: '#/components/parameters/tenant'}
      - {name: 'match[]', in: query, required: true, description: A selector, schema: {type: array, items: {type: string}}}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {$ref: '#/components/parameters/limit'}
      responses: &series_replies
        '200':
          description: Label sets
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {$ref: '#/components/schemas/Labels'}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [series]
      operationId: series_form
      summary: Series that match any of the selectors
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SelectorsForm'}
      responses: *series_replies
  /api/v1/labels:
    get:
      tags: [series]
      operationId: labels
      summary: Label names
      parameters: &look_up
      - {$ref: '#/components/parameters/tenant'}
      - {$ref: '#/components/parameters/match'}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {$ref: '#/components/parameters/limit'}
      responses: &texts_replies
        '200':
          description: Sorted strings
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {type: string}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [series]
      operationId: labels_form
      summary: Label names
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
      - {name: metric, in: query, description: Filter by metric name, schema: {type: string}}
      - {name: limit, in: query, description: Maximum number of metrics; negative means unlimited, schema: {type: integer}}
      - {name: limit_per_metric, in: query, description: Maximum entries per metric; 0 or less means unlimited, schema: {type: integer}}
      responses:
        '200':
          description: Entries by metric
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: object, additionalProperties: {type: array, items: {$ref: '#/components/schemas/Metadata'}}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/search/metric_names:
    get:
      tags: [search]
      operationId: search_metric_names
      summary: Searches metric names
      parameters:
      - {name: include_metadata, in: query, description: 'Include type, help and unit, and `types_differ` if senders declare different types', schema: {type: boolean, default: false}}
      - {name: include_stats, in: query, description: 'Include `series` and `newest_sample` within the range, `last_queried` and the last `readers` in the cluster, and the `rules` that read the metric; the trailer gains `total`, `node` and `queried_since`', schema: {type: boolean, default: false}}
      - {name: include_labels, in: query, description: 'With `include_stats`, add `unread_labels` where no reader needs all labels', schema: {type: boolean, default: false}}
      - {name: offset, in: query, description: 'With `include_stats`, the number of results to skip', schema: {type: integer, minimum: 0, maximum: 4294967295, default: 0}}
      - {name: type, in: query, description: 'Filter by metric type. With this, `search_help` or `include_stats`, a name such as `x_bucket` has the metadata of `x`', schema: {type: array, items: {enum: [counter, gauge, histogram, gaugehistogram, summary, info, stateset, unknown]}}}
      - {name: search_help, in: query, description: 'A metric also matches, with score 0, if its help contains a search term in any case', schema: {type: boolean, default: false}}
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
      summary: Searches metric names
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SearchForm'}
      responses: *search_replies
  /api/v1/search/label_names:
    get:
      tags: [search]
      operationId: search_label_names
      summary: Searches label names
      parameters: [*p_tenant, *p_match, *p_search, *p_threshold, *p_algorithm, *p_case, *p_sort, *p_direction, *p_score, *p_start, *p_end, *p_limit, *p_batch]
      responses: *search_replies
    post:
      tags: [search]
      operationId: search_label_names_form
      summary: Searches label names
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SearchForm'}
      responses: *search_replies
  /api/v1/search/label_values:
    get:
      tags: [search]
      operationId: search_label_values
      summary: Searches the values of a label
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
      summary: Searches the values of a label
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/SearchForm'}
      responses: *search_replies
  /api/v1/cardinality/label_names:
    get:
      tags: [search]
      operationId: cardinality_label_names
      summary: Label names with their value counts
      parameters: [*p_tenant, &p_selector {$ref: '#/components/parameters/selector'}, &p_count {$ref: '#/components/parameters/count_method'}, &p_top {$ref: '#/components/parameters/cardinality_limit'}]
      responses: &bare_replies
        '200':
          description: An object, without an envelope
          content: {application/json: {schema: {type: object}}}
        default: {$ref: '#/components/responses/Error'}
    post:
      tags: [search]
      operationId: cardinality_label_names_form
      summary: Label names with their value counts
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/CardinalityForm'}
      responses: *bare_replies
  /api/v1/cardinality/label_values:
    get:
      tags: [search]
      operationId: cardinality_label_values
      summary: Label values with their series counts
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
      summary: Label values with their series counts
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
      parameters:
        - *p_tenant
        - &p_external_labels {name: external_labels, in: query, description: Add the external labels that a series lacks, schema: {type: boolean, default: true}}
        - {name: resolution, in: query, description: 'Where only rollups are left, `raw` returns the samples that remain, and the others answer 422. The default is `raw` if `external_labels` is false', schema: {type: string, enum: [auto, exact, raw]}}
      requestBody: {required: true, description: A snappy-compressed `prometheus.ReadRequest`, content: {application/x-protobuf: {schema: &bytes {type: string, format: binary}}}}
      responses:
        '200':
          description: The first supported type in `accepted_response_types`; samples if the list is empty
          content:
            application/x-protobuf: {schema: *bytes}
            application/x-streamed-protobuf: {schema: *bytes}
        default: &plain_error {$ref: '#/components/responses/PlainError'}
  /federate:
    get:
      tags: [transfer]
      operationId: federate
      summary: Newest samples of the series that match any of the selectors
      description: |
        Text, or delimited `io.prometheus.client.MetricFamily` messages if `Accept` prefers them. Only protobuf carries
        native histograms with exponential buckets.
      parameters: [*p_tenant, *p_match, *p_external_labels]
      responses: &exposition
        '200':
          description: Metrics
          content:
            text/plain: {schema: {type: string}}
            application/vnd.google.protobuf: {schema: *bytes}
        default: *plain_error
  /prometheus/federate:
    get: {tags: [transfer], operationId: prometheus_federate, summary: Same as `/federate`, parameters: [*p_tenant, *p_match, *p_external_labels], responses: *exposition}
  /api/v2/write:
    post:
      tags: [write]
      operationId: influx_write_v2
      summary: Influx line protocol, as InfluxDB 2 receives it
      parameters: &influx_parameters
      - *p_tenant
      - {name: precision, in: query, description: Unit of the timestamps; by default their size tells it, schema: {enum: [ns, 'n', us, u, ms, s, m, h]}}
      - {name: db, in: query, description: The label `db`, schema: {type: string}}
      - {name: rp, in: query, description: The label `rp`, schema: {type: string}}
      - {name: org, in: query, description: The label `org`, schema: {type: string}}
      - {name: bucket, in: query, description: The label `bucket` or the one that `write.influx_bucket_label` names, schema: {type: string}}
      - {name: extra_label, in: query, description: '`name=value` for every series', schema: {type: array, items: {type: string}}}
      requestBody: &influx_lines {content: {text/plain: {schema: {type: string}}}}
      responses: &influx_replies
        '204': {description: All numeric fields are stored durably}
        '400': {description: 'After `partial write`, all but the named lines and samples are stored', content: &influx_json {application/json: {schema: {type: object}}}}
        '413': {description: Nothing is stored; send fewer lines at once, content: *influx_json}
        '429': {description: A limit was reached; try again later, content: *influx_json}
        '503': {description: Temporarily unavailable; try again later, content: *influx_json}
        default: *plain_error
  /api/v1/push/influx/write:
    post: {tags: [write], operationId: influx_push, summary: Same as `/api/v2/write`, parameters: *influx_parameters, requestBody: *influx_lines, responses: *influx_replies}
  /write:
    post: {tags: [write], operationId: influx_write_v1, summary: 'Influx line protocol, as InfluxDB 1 receives it; answers 503 instead of 429', parameters: *influx_parameters, requestBody: *influx_lines, responses: *influx_replies}
  /ping:
    get: {tags: [write], operationId: influx_ping, summary: Connection check of Influx clients, responses: {'204': {description: The node answers}}}
  /query:
    get:
      tags: [write]
      operationId: influx_query
      summary: Answers `CREATE DATABASE` and `SHOW DATABASES` for Influx clients, without effect
      parameters: &influx_statement [{name: q, in: query, description: The statement, schema: {type: string}}]
      responses: &influx_results {'200': {description: The result, content: *influx_json}, '400': {description: Any other statement, content: *influx_json}, default: {$ref: '#/components/responses/PlainError'}}
    post: {tags: [write], operationId: influx_query_post, summary: Same as GET, parameters: *influx_statement, responses: *influx_results}
  /influx/write:
    post: {tags: [write], operationId: vm_influx_write_v1, summary: Same as `/write`, parameters: *influx_parameters, requestBody: *influx_lines, responses: *influx_replies}
  /influx/api/v2/write:
    post: {tags: [write], operationId: vm_influx_write_v2, summary: Same as `/api/v2/write`, parameters: *influx_parameters, requestBody: *influx_lines, responses: *influx_replies}
  /influx/ping:
    get: {tags: [write], operationId: vm_influx_ping, summary: Same as `/ping`, responses: {'204': {description: The node answers}}}
  /influx/query:
    get: {tags: [write], operationId: vm_influx_query, summary: Same as `/query`, parameters: *influx_statement, responses: *influx_results}
    post: {tags: [write], operationId: vm_influx_query_post, summary: Same as GET, parameters: *influx_statement, responses: *influx_results}
  /api/v1/write:
    post:
      tags: [write]
      operationId: write
      summary: Remote write 1.0 and 2.0
      parameters: *tenant
      requestBody: &written {$ref: '#/components/requestBodies/Write'}
      responses: &write_replies
        '200': {description: 'The answer `1` to the handshake of older vmagents: an empty body with `?get_vm_proto_version=1`', content: {text/plain: {schema: {type: string}}}}
        '204':
          description: All samples are stored durably
          headers: &counts
            X-Prometheus-Remote-Write-Samples-Written: {schema: {type: integer}}
            X-Prometheus-Remote-Write-Histograms-Written: {schema: {type: integer}}
            X-Prometheus-Remote-Write-Exemplars-Written: {schema: {type: integer}}
        '400': {description: The samples named in the body were rejected permanently; the rest are stored, headers: *counts, content: {text/plain: {schema: {type: string}}, application/json: {schema: {$ref: '#/components/schemas/Error'}}}}
        '409': {description: 'In place of 400 for a request with `X-VictoriaMetrics-Remote-Write-Version`, so that vmagent keeps sending zstd', headers: *counts, content: {text/plain: {schema: {type: string}}}}
        '412': {description: 'In a tenant that has a mirror too, a mirror lacks the role `mirror` or would change labels', content: {text/plain: {schema: {type: string}}}}
        '429': {description: A limit was reached; try again later, content: &said {text/plain: {schema: {type: string}}}}
        '503': {description: Temporarily unavailable; try again later, content: *said}
        default: *plain_error
  /api/v1/push:
    post: {tags: [write], operationId: push, summary: Same as `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/v1/receive:
    post: {tags: [write], operationId: receive, summary: Same as `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/prom/push:
    post: {tags: [write], operationId: prom_push, summary: Same as `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/v1/otlp/v1/metrics:
    post:
      tags: [write]
      operationId: otlp
      summary: OTLP metrics
      parameters: *tenant
      requestBody: &otlp_request {description: An `ExportMetricsServiceRequest`, content: &otlp {application/x-protobuf: {schema: *bytes}, application/json: {schema: {type: object}}}}
      responses: &otlp_replies
        '200': {description: 'All data points are stored durably, except those that `partialSuccess` counts', content: *otlp}
        '415': {$ref: '#/components/responses/PlainError'}
        default: {description: A `google.rpc.Status`; try again only after 429 or 503, content: *otlp}
  /otlp/v1/metrics:
    post: {tags: [write], operationId: mimir_otlp, summary: Same as `/api/v1/otlp/v1/metrics`, parameters: *tenant, requestBody: *otlp_request, responses: *otlp_replies}
  /opentelemetry/v1/metrics:
    post: {tags: [write], operationId: vm_otlp, summary: Same as `/api/v1/otlp/v1/metrics`, parameters: *tenant, requestBody: *otlp_request, responses: *otlp_replies}
  /v1/metrics:
    post: {tags: [write], operationId: collector_otlp, summary: Same as `/api/v1/otlp/v1/metrics`, parameters: *tenant, requestBody: *otlp_request, responses: *otlp_replies}
  /opentelemetry.proto.collector.metrics.v1.MetricsService/Export:
    post:
      tags: [write]
      operationId: grpc_otlp
      summary: OTLP metrics over gRPC
      parameters: *tenant
      requestBody: {content: &grpc {application/grpc: {schema: *bytes}}}
      responses:
        '200': {description: The result is in `grpc-status`, content: *grpc}
        default: *plain_error
  /prometheus/api/v1/write:
    post: {tags: [write], operationId: prometheus_write, summary: Same as `/api/v1/write`, parameters: *tenant, requestBody: *written, responses: *write_replies}
  /api/v1/openapi.yaml:
    get:
      tags: [status]
      operationId: openapi
      summary: This document
      parameters:
      - {name: openapi_version, in: query, description: OpenAPI version of the returned document, schema: {enum: ['3.1', '3.2'], default: '3.1'}}
      responses:
        '200': {description: The document, content: {application/yaml: {schema: {type: object}}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/features:
    get: {tags: [status], operationId: features, summary: Supported and enabled features by category, responses: *object_replies}
  /api/v1/cluster:
    get: {tags: [status], operationId: cluster, summary: 'Nodes with their resources, shards, replica placement, leaders and moves', description: '`findings` lists what is wrong, critical ones first. Each has `kind`, `severity`, `node` (null for the whole cluster), `summary`, `action` and the name of its `alert`. Findings begin and end up to 20 s late. `verdict.problems` is the same list with silent nodes and lost quorums as this request sees them, and `verdict.tolerance` says how many nodes may fail, or is null if too many have. The `resources` of a node include `fsyncSeconds`, and `roundTripSeconds` by the id of each node that it has probed.', parameters: [{name: members, in: query, description: 'With `all`, reports `members` for every group with a reachable leader, not only groups with a local replica', schema: {type: string, enum: [all]}}], responses: *object_replies}
  /api/v1/status/buildinfo:
    get: {tags: [status], operationId: status_buildinfo, summary: Build information, responses: *object_replies}
  /api/v1/status/senders:
    get:
      tags: [status]
      operationId: status_senders
      summary: How far the tenant's senders have come, for the rules of a Metrolith that reads this one
      parameters: *tenant
      responses:
        '200': {description: The message `SenderStatus` of `alerting.proto`, content: {application/x-protobuf: {schema: {type: string, format: binary}}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/servers:
    get: {tags: [status], operationId: status_servers, summary: 'The servers of a remote tenant, with their health, their newest scrape, and what they lack', description: '`health` is `up`, `down`, or `behind` while a replica has scrapes that this server lacks. `lacks` lists such times of the last hour, with their jobs. Replicas have the same `tenant` and `replicaSet`.', parameters: *tenant, responses: *object_replies}
  /api/v1/status/config:
    get: {tags: [status], operationId: status_config, summary: 'The configuration in effect, without secrets, as YAML with `global` and `scrape_configs`', responses: *object_replies}
  /api/v1/status/flags:
    get: {tags: [status], operationId: status_flags, summary: 'The configuration in effect as flags, some also under the names of Prometheus', parameters: *tenant, responses: *object_replies}
  /api/v1/status/settings:
    get: {tags: [status], operationId: status_settings, summary: 'Each setting in effect with its default, origin and explanation', responses: *object_replies}
  /api/v1/status/settings/differences:
    get:
      tags: [status]
      operationId: status_settings_differences
      summary: The settings in effect that differ between nodes
      description: |
        Compares the settings of `status/settings`, and `overrides` by a checksum. A node is `compared` or `silent`.
        `values` lists the compared nodes; `value` is null if a node
        lacks the setting. `expected` marks settings that name a node, such as its addresses, and those that only the
        founding node needs.
      responses:
        '200':
          description: The nodes and their differences
          content:
            application/json:
              schema: {$ref: '#/components/schemas/Success'}
              example:
                status: success
                data:
                  nodes: [{id: 1, name: a, state: compared}, {id: 2, name: b, state: compared}, {id: 3, name: c, state: silent}]
                  differences:
                  - {key: node_name, expected: true, values: [{node: 1, value: a, origin: flag}, {node: 2, value: b, origin: flag}]}
                  - {key: query.timeout, expected: false, values: [{node: 1, value: 2m, origin: null}, {node: 2, value: 30s, origin: 'metrolith.yaml:4'}]}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/runtimeinfo:
    get: {tags: [status], operationId: status_runtimeinfo, summary: Runtime information, parameters: *tenant, responses: *object_replies}
  /api/v1/metrics:
    get: {tags: [status], operationId: pushed_groups, summary: The groups that batch jobs have pushed, parameters: [*p_tenant], responses: {'200': {description: 'Labels, times, size and metric names of each group'}, '503': {description: No majority}, default: {$ref: '#/components/responses/PlainError'}}}
  /api/v1/status/ha_tracker:
    get:
      tags: [status]
      operationId: status_ha_tracker
      summary: The elected replica of each HA cluster
      parameters: *tenant
      responses: &list_replies
        '200':
          description: A list
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array}}}]}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/walreplay:
    get: {tags: [status], operationId: status_walreplay, summary: Log replay progress, responses: *object_replies}
  /api/v1/status/tsdb:
    get:
      tags: [status]
      operationId: status_tsdb
      summary: Cardinality statistics
      parameters:
      - *p_tenant
      - {name: limit, in: query, description: Maximum entries per list, schema: {type: integer, minimum: 1, maximum: 10000, default: 10}}
      responses: *object_replies
  /api/v1/status/tsdb/blocks:
    get: {tags: [status], operationId: status_tsdb_blocks, summary: 'Blocks of the tenant, with their files; only the node that compacts a block knows that it is `quarantined`', parameters: [*p_tenant, {name: include_rollups, in: query, description: List rollups too, schema: {type: boolean, default: false}}], responses: *object_replies}
  /api/v1/export/next:
    get:
      tags: [status]
      operationId: export_next
      summary: 'Where an export goes on: no selected raw sample of the range is before `from_ms`, which is null if there is none. `exceeds_lookback` is set if `max_query_lookback` shortens the range'
      parameters:
      - *p_tenant
      - {name: 'match[]', in: query, required: true, description: One selector, schema: {type: string}}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      responses: *object_replies
  /api/v1/export/places:
    get:
      tags: [status]
      operationId: export_places
      summary: 'The blocks and unflushed days with raw samples of a selector. A new sample adds or changes an entry whose `start` and `end` include it'
      parameters:
      - *p_tenant
      - {name: 'match[]', in: query, required: true, description: One selector, schema: {type: string}}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      responses: *list_replies
  /api/v1/export/series:
    post:
      tags: [status]
      operationId: export_series
      summary: 'A page of whole series, for `metrolith export`. The parameters may also come as a form'
      parameters:
      - *p_tenant
      - {name: 'match[]', in: query, required: true, description: One selector, schema: {type: string}}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {name: after, in: query, description: The `next` of the previous page as JSON, schema: {type: string}}
      responses:
        '200': {description: 'A line of JSON, whose `next` is null on the last page, and then the encoded series', content: {application/vnd.metrolith.series-page: {schema: *bytes}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/export/rollups:
    get:
      tags: [status]
      operationId: export_rollups
      summary: 'A page of the hours of which only rollups are left, in `series`. The last page has no `next`. `is_restart` voids the earlier pages that were requested with the same `from_ms`'
      parameters:
      - *p_tenant
      - {name: 'match[]', in: query, required: true, description: One selector, schema: {type: string}}
      - {$ref: '#/components/parameters/start'}
      - {$ref: '#/components/parameters/end'}
      - {name: from, in: query, description: The `next` of the previous page as JSON, schema: {type: string}}
      responses: *object_replies
  /api/v1/status/usage:
    get:
      tags: [status]
      operationId: usage
      summary: 'Series, samples and bytes of the tenant in heads and bucket, and what its queries have cost, by row and by day; `estimated` and `notes` say which figures are not exact'
      parameters:
      - *p_tenant
      - {name: by, in: query, description: 'One row for the tenant, per metric, or per value of `label`', schema: {enum: [tenant, metric, label], default: tenant}}
      - {name: label, in: query, description: The label for `by=label`, schema: {type: string}}
      - {$ref: '#/components/parameters/selector'}
      - &p_usage_start {name: start, in: query, description: Start time; defaults to midnight (UTC) six days ago, schema: {$ref: '#/components/schemas/Time'}}
      - &p_usage_end {name: end, in: query, description: End time; defaults to the end of today, schema: {$ref: '#/components/schemas/Time'}}
      - &p_usage_sort {name: sort, in: query, description: Rows are sorted by this figure in descending order, schema: {enum: [bytes, samples, series, query_cpu], default: bytes}}
      - &p_usage_heads {name: include_heads, in: query, description: Count the samples that are not flushed yet, schema: {type: boolean, default: true}}
      - &p_offset {name: offset, in: query, description: Number of entries to skip, schema: {type: integer, minimum: 0, default: 0}}
      - &p_page {name: limit, in: query, description: Maximum number of entries; `total` counts all, schema: {type: integer, minimum: 0, maximum: 500, default: 50}}
      responses: *object_replies
  /api/v1/relabel_dry_run:
    get:
      tags: [status]
      operationId: relabel_dry_run
      summary: How many active series some rules would leave unchanged, change, drop or merge, with examples
      parameters: &p_dry_run
      - *p_tenant
      - {name: metric_relabel_configs, in: query, description: A list of rules in YAML or JSON, schema: {type: string}}
      - {name: drop_labels, in: query, description: A list of label names in YAML or JSON, schema: {type: string}}
      - {$ref: '#/components/parameters/selector'}
      responses: *object_replies
    post:
      tags: [status]
      operationId: relabel_dry_run_post
      summary: The same, with the parameters also in a form
      parameters: *p_dry_run
      responses: *object_replies
  /api/v1/advice/labels:
    get:
      tags: [status]
      operationId: advice_labels
      summary: Recording rules with fewer series that gave each reader of a metric the same answer, or in `withheld` why there are none
      parameters: [*p_tenant, {name: metric, in: query, required: true, description: A metric's name, schema: {type: string}}]
      responses: *object_replies
  /api/v1/advice/sources:
    get:
      tags: [status]
      operationId: advice_sources
      summary: The scrape jobs that some metrics come from, and whether they are pushed
      parameters: [*p_tenant, {name: metric, in: query, required: true, description: Up to 1000 names of metrics, schema: {type: array, items: {type: string}}}]
      responses: *object_replies
  /api/v1/status/self_metrics:
    get:
      tags: [status]
      operationId: status_self_metrics
      summary: The node's own metrics as `io.prometheus.client.MetricFamily` in JSON; only `self_monitoring.tenant` sees metrics about other tenants
      parameters: [*p_tenant, {name: metric_name_pattern, in: query, description: A regular expression that must match the whole name, schema: {type: string}}]
      responses:
        '200':
          description: Metric families
          content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {type: array, items: {$ref: '#/components/schemas/MetricFamily'}}}}]}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/active_queries:
    get:
      tags: [status]
      operationId: active_queries
      summary: Active queries of the tenant
      parameters:
      - *p_tenant
      - &p_all_nodes {name: all_nodes, in: query, description: 'Cover the whole cluster; a warning names each node that does not answer', schema: {type: boolean, default: false}}
      responses: *list_replies
  /api/v1/status/active_queries/{id}:
    delete:
      tags: [status]
      operationId: cancel_query
      summary: Cancels a query of the tenant
      parameters:
      - {$ref: '#/components/parameters/id'}
      - *p_tenant
      - &p_query_node {name: node, in: query, description: 'The `node` of the query; by default the one that is asked', schema: {type: string}}
      responses: &done
        '204': {description: Done}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/status/top_queries:
    get:
      tags: [status]
      operationId: top_queries
      summary: The most expensive finished queries of the tenant on this node, grouped by text, each with its `callers`. The list begins at `start`, and has the queries of every node from `allNodesSince`
      parameters:
      - *p_tenant
      - *p_all_nodes
      - &p_top_sort {name: sort, in: query, description: 'The figure to sort by, highest first', schema: {enum: [total_time, cpu_time, max_time, peak_bytes, samples, count, failures], default: total_time}}
      - &p_top_since {name: since, in: query, description: 'How far to look back, at most 24h; extended to the start of a clock hour', schema: {$ref: '#/components/schemas/Duration'}}
      - &p_top_limit {name: limit, in: query, description: Maximum number of queries, schema: {type: integer, minimum: 1, maximum: 1000, default: 20}}
      responses: *object_replies
  /api/v1/status/session:
    get:
      tags: [status]
      operationId: session
      summary: 'The user, its roles and tenants, and the settings of the web UI'
      description: |
        A request that names a tenant sees no other tenants, unless that tenant is `self_monitoring.tenant`.
        `roles` are those that the caller can use in the tenant. These fields appear only if they apply: `selectors` and
        `writeSelectors`, which restrict the roles `read` and `write`; `fixedAuthor`, if `user` replaces
        the author of a silence; `gatewayRestricted`, if a parameter or a header restricts the request to some series;
        `fixedRules`, if `enable_rule_api` is off; `signInUrl` and `signOutUrl`.
      parameters:
      - *p_tenant
      - &p_tenant_search {name: search, in: query, description: 'List only tenants whose name contains this text, ignoring case', schema: {type: string}}
      responses: *object_replies
  /api/v1/status/tenant:
    get: {tags: [status], operationId: tenant, summary: The limits of the tenant and its use of them, description: '`retention` has a row for each retention rule, and a last one whose `match` is null. `samples` and `rollups` are durations, where `0s` is for ever; `rollups` is null if none are written.', parameters: *tenant, responses: *object_replies}
  /api/v1/events:
    get:
      tags: [status]
      operationId: events
      summary: Server-sent events that name what has changed
      description: |
        An event has a topic as its name and `{"version": "…"}` as its data. The stream starts with one event per topic,
        and then sends at most one per topic and second. It ends after ten minutes or when the node stops.
      parameters:
      - *p_tenant
      - {name: topic, in: query, description: A topic to follow; defaults to all that the caller may see, schema: {type: array, items: {enum: [alerts, rules, cluster, queries]}}}
      responses:
        '200': {description: The stream, content: {text/event-stream: {schema: {type: string}}}}
        default: {$ref: '#/components/responses/Error'}
  /api/v1/rules:
    get:
      tags: [rules]
      operationId: rules
      summary: Rule groups with their state
      parameters:
      - *p_tenant
      - {name: type, in: query, description: Filter by rule type, schema: {enum: [alert, record]}}
      - {name: 'rule_name[]', in: query, description: Filter by rule name, schema: {type: array, items: {type: string}}}
      - {name: 'rule_group[]', in: query, description: Filter by group name, schema: {type: array, items: {type: string}}}
      - {name: 'file[]', in: query, description: Filter by file or namespace, schema: {type: array, items: {type: string}}}
      - {name: exclude_alerts, in: query, description: Omit the alerts of each rule, schema: {type: boolean}}
      - {name: group_limit, in: query, description: Maximum groups per page, schema: {type: integer, minimum: 1}}
      - {name: group_next_token, in: query, description: The `groupNextToken` of the previous response, schema: {type: string}}
      responses: *object_replies
  /api/v1/alerts:
    get: {tags: [rules], operationId: alerts, summary: Alerts that are pending or firing, parameters: *tenant, responses: *object_replies}
    post:
      tags: [alertmanager]
      operationId: set_alertmanager_config
      summary: Replaces the tenant's Alertmanager configuration; 405 while the Alertmanager is off
      parameters: *tenant
      requestBody: &am_config {required: true, content: {application/yaml: {schema: {type: object, required: [alertmanager_config], properties: {alertmanager_config: {type: string}, template_files: {type: object, additionalProperties: {type: string}}}}}}}
      responses: &am_config_set
        '201': {description: Stored on a majority}
        '400': {$ref: '#/components/responses/PlainError'}
        '413': {$ref: '#/components/responses/PlainError'}
        '429': {$ref: '#/components/responses/PlainError'}
        '503': {$ref: '#/components/responses/PlainError'}
        default: {$ref: '#/components/responses/PlainError'}
    delete:
      tags: [alertmanager]
      operationId: delete_alertmanager_config
      summary: Removes the tenant's Alertmanager configuration; 405 while the Alertmanager is off
      parameters: *tenant
      responses: &am_config_deleted
        '200': {description: 'Removed, or there was none'}
        '503': {$ref: '#/components/responses/PlainError'}
        default: {$ref: '#/components/responses/PlainError'}
  /api/v1/alertmanagers:
    get: {tags: [rules], operationId: alertmanagers, summary: Active and dropped Alertmanagers, parameters: *tenant, responses: *object_replies}
  /api/v1/alerting/log:
    get:
      tags: [rules]
      operationId: alert_log
      summary: 'Alert state changes and notifications, newest first; each rule group keeps 256 events'
      parameters:
        - *p_tenant
        - {name: alert, in: query, description: Filter by alert name, schema: {type: string}}
        - &p_rule {name: rule, in: query, description: Filter by the `id` of a rule, schema: {type: string}}
        - {name: fingerprint, in: query, description: 'Filter by alert. Notifications that an earlier release recorded are `inferred` from their times', schema: {type: string}}
        - {name: 'match[]', in: query, description: Filter state changes by a selector, schema: {type: array, items: {type: string}}}
        - {name: severity, in: query, description: Filter state changes by the class of their severity, schema: {type: array, items: {enum: [critical, warning, info]}}}
        - {name: search, in: query, description: Filter state changes by text in a label value, schema: {type: string}}
        - &p_grouped_as {name: grouped_as, in: query, description: '`name=value`: only the alerts that a list with `by=name` has under this value', schema: {type: string}}
        - {name: limit, in: query, description: Maximum number of events, schema: {type: integer, default: 100}}
      responses: *object_replies
  /api/v1/alerting/alerts:
    get:
      tags: [rules]
      operationId: alerts_by_rule
      summary: 'One page of the rules that have matching alerts, most urgent first; `counts` ignores `state` and `severity`; `seriesMatchers` has each `match[]` as it applies to the series `ALERTS`, which lack the external labels'
      parameters:
      - *p_tenant
      - &p_alert_match {name: 'match[]', in: query, description: 'A selector for the labels of alerts, including the `external_labels` that they lack; an alert must match any one', schema: {type: array, items: {type: string}}}
      - *p_grouped_as
      - &p_alert_state {name: state, in: query, description: '`inactive` alerts were resolved in the last 15 minutes', schema: {type: array, items: {enum: [firing, pending, inactive]}, default: [firing, pending]}}
      - &p_alert_severity {name: severity, in: query, description: 'The class of the `severity` label: `critical` (also page, error, emergency, fatal, p0, p1), `warning` (also warn, p2, p3) or `info` (all others)', schema: {type: array, items: {enum: [critical, warning, info]}}}
      - &p_alert_search {name: search, in: query, description: 'Text in a label value, in any case', schema: {type: string}}
      - &p_alertmanager {name: alertmanager, in: query, description: 'Ask the built-in Alertmanager. Each row gains the number of its `muted` alerts, their `outcomes` by receiver and, if any is acknowledged, up to three names in `acknowledgedBy`, and the list by rule gains the firing alerts that no rule has', schema: {type: boolean, default: false}}
      - &p_alert_fingerprint {name: fingerprint, in: query, description: Filter by the `fingerprint` of an alert, schema: {type: string}}
      - *p_rule
      - *p_offset
      - *p_page
      - {name: by, in: query, description: 'A label. Each group then holds the alerts of one rule with one `value` of it, and groups of one value are consecutive', schema: {type: string}}
      responses: *object_replies
  /api/v1/alerting/instances:
    get: {tags: [rules], operationId: alert_instances, summary: 'One page of the matching alerts, most urgent first, and the labels that all of them share', parameters: [*p_tenant, *p_alert_match, *p_grouped_as, *p_alert_state, *p_alert_severity, *p_alert_search, *p_alertmanager, *p_alert_fingerprint, *p_rule, *p_offset, *p_page], responses: *object_replies}
  /api/v1/alerting/past_alert:
    get:
      tags: [rules]
      operationId: past_alert
      summary: 'The `labels` of the alert that a `generatorURL` names, from the series `ALERTS`; null if they have none'
      parameters:
      - *p_tenant
      - {name: fingerprint, in: query, required: true, description: The `alert` of the link, schema: {type: string}}
      - {name: fired, in: query, required: true, description: When the alert began to fire, schema: {$ref: '#/components/schemas/Time'}}
      responses: *object_replies
  /api/v1/alerting/rules:
    get:
      tags: [rules]
      operationId: rule_list
      summary: 'One page of the matching rules; `counts` ignores `type`, `health` and `state`'
      parameters: &rule_filters
      - *p_tenant
      - {name: search, in: query, description: 'Text in the name, query, group or file, in any case', schema: {type: string}}
      - {name: type, in: query, description: Filter by rule type, schema: {enum: [alert, record]}}
      - {name: health, in: query, description: Filter by the outcome of the last evaluation, schema: {type: array, items: {enum: [ok, err, unknown]}}}
      - {name: state, in: query, description: Filter by the state of alerting rules, schema: {type: array, items: {enum: [firing, pending, inactive, unknown]}}}
      - {name: file, in: query, description: Filter by file or namespace, schema: {type: string}}
      - {name: group, in: query, description: Filter by group name, schema: {type: string}}
      - {name: origin, in: query, description: Filter by the source of the group, schema: {enum: [file, api]}}
      - *p_rule
      - *p_offset
      - *p_page
      responses: *object_replies
  /api/v1/alerting/groups:
    get: {tags: [rules], operationId: rule_group_list, summary: 'One page of the groups that have matching rules, with their schedule and node', parameters: *rule_filters, responses: *object_replies}
  /api/v1/alerting/parse_fields:
    post:
      tags: [rules]
      operationId: parse_rule_fields
      summary: 'Reads fields of a rule as a rule file has them. Returns `labels` and `annotations` as objects, and in `errors` the reason for each invalid field'
      requestBody:
        content:
          application/x-www-form-urlencoded:
            schema:
              type: object
              properties:
                labels: {type: string, description: A YAML mapping}
                annotations: {type: string, description: A YAML mapping}
                for: {type: string, description: A duration}
                keep_firing_for: {type: string, description: A duration}
                interval: {type: string, description: A duration}
      responses: *object_replies
  /api/v1/alerting/try:
    get:
      tags: [rules]
      operationId: try_rule
      summary: 'Evaluates an alerting rule over past data, and returns when each alert would have been pending and firing'
      parameters:
      - *p_tenant
      - {$ref: '#/components/parameters/query'}
      - {name: start, in: query, required: true, description: The rule starts without alerts at this time, schema: {$ref: '#/components/schemas/Time'}}
      - {$ref: '#/components/parameters/search_end'}
      - {name: for, in: query, description: As in a rule file, schema: {$ref: '#/components/schemas/Duration'}}
      - {name: keep_firing_for, in: query, description: As in a rule file, schema: {$ref: '#/components/schemas/Duration'}}
      - {name: interval, in: query, description: 'Time between evaluations, of which there may be 50,000; defaults to that of rule groups', schema: {$ref: '#/components/schemas/Duration'}}
      - {name: query_offset, in: query, description: Defaults to that of rule groups, schema: {$ref: '#/components/schemas/Duration'}}
      - {name: alert, in: query, description: The name of the alert, schema: {type: string, default: Trial}}
      - {name: label, in: query, description: '`name=template`, a label of the rule', schema: {type: array, items: {type: string}}}
      - *p_offset
      - *p_page
      responses: *object_replies
    post:
      tags: [rules]
      operationId: try_rule_form
      summary: Evaluates an alerting rule over past data
      parameters: *tenant
      requestBody: {$ref: '#/components/requestBodies/QueryForm'}
      responses: *object_replies
  /api/v1/backfills:
    get: {tags: [rules], operationId: list_backfills, summary: Rule backfill jobs on this node, parameters: *tenant, responses: *list_replies}
    post:
      tags: [rules]
      operationId: begin_backfill
      summary: 'Starts a job that evaluates current recording rules over the time before they existed, and returns it'
      parameters: &backfill
        - *p_tenant
        - {name: start, in: query, required: true, description: Start time, schema: {type: string}}
        - {name: end, in: query, description: End time; defaults to now, schema: {type: string}}
        - {name: namespace, in: query, description: Filter by file or namespace, schema: {type: string}}
        - {name: group, in: query, description: Filter by group name, schema: {type: string}}
      responses: *object_replies
  /api/v1/backfills/{id}:
    delete: {tags: [rules], operationId: stop_backfill, summary: Stops a job, parameters: [*p_tenant, {name: id, in: path, required: true, description: Job id, schema: {type: string}}], responses: {'204': {description: The job was stopped}, '404': {description: No unfinished job has this id}, default: {$ref: '#/components/responses/PlainError'}}}
  /config:
    get: {tags: [status], operationId: config_file, summary: 'The configuration in effect as a file, with the source of each value and without secrets', responses: {'200': {description: YAML, content: {text/plain: {schema: {type: string}}}}, default: {$ref: '#/components/responses/PlainError'}}}
  /-/reload:
    post: {tags: [rules], operationId: reload, summary: Reloads the configuration and rule files of this node; the rules then apply to the whole cluster, responses: &accepted {'200': {description: Success}, '202': {description: The change is in effect}, '400': {description: Invalid request}, '404': {description: No such namespace or group}, '503': {description: Temporarily unavailable; try again later}, default: {$ref: '#/components/responses/PlainError'}}}
    put: {tags: [rules], operationId: reload_by_put, summary: Same as `POST`, responses: *accepted}
  /prometheus/config/v1/rules:
    get: {tags: [rules], operationId: list_rule_groups, summary: All groups of the tenant as YAML, parameters: [*p_tenant, &p_subtype {name: subtype, in: query, description: 'Grafana sends this. With any value, the read-only groups of rule files and PrometheusRules are listed too', schema: {type: string}}], responses: *accepted}
  /prometheus/config/v1/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace, summary: The groups of a namespace as YAML, parameters: [*p_tenant, &p_namespace {name: namespace, in: path, required: true, description: Rule namespace, schema: {type: string}}, *p_subtype], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group, summary: Creates or replaces a rule group from the YAML body, parameters: [*p_tenant, *p_namespace, &p_version {name: if_version, in: query, description: 'The `version` that the client has read, or 0 if there was nothing. If another one is stored, and not what this request asks for, the answer is 409', schema: {type: string, pattern: '^[0-9]+$'}}], requestBody: {$ref: '#/components/requestBodies/RuleGroup'}, responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace, summary: Removes the groups of a namespace, parameters: [*p_tenant, *p_namespace], responses: *accepted}
  /prometheus/config/v1/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group, summary: A group as YAML, parameters: [*p_tenant, *p_namespace, &p_group {name: group, in: path, required: true, description: Group name, schema: {type: string}}, {name: format, in: query, description: '`json` returns the group as the `data` of a success response', schema: {enum: [yaml, json], default: yaml}}], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group, summary: Removes a group, parameters: [*p_tenant, *p_namespace, *p_group, *p_version], responses: *accepted}
  /api/v1/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace_cortex, summary: The groups of a namespace as YAML, parameters: [*p_tenant, *p_namespace], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group_cortex, summary: Creates or replaces a rule group from the YAML body, parameters: [*p_tenant, *p_namespace], requestBody: {$ref: '#/components/requestBodies/RuleGroup'}, responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace_cortex, summary: Removes the groups of a namespace, parameters: [*p_tenant, *p_namespace], responses: *accepted}
  /api/v1/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group_cortex, summary: A group as YAML, parameters: [*p_tenant, *p_namespace, *p_group], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group_cortex, summary: Removes a group, parameters: [*p_tenant, *p_namespace, *p_group], responses: *accepted}
  /config/v1/rules:
    get: {tags: [rules], operationId: list_rule_groups_here, summary: All groups of the tenant as YAML, parameters: *tenant, responses: *accepted}
  /config/v1/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace_here, summary: The groups of a namespace as YAML, parameters: [*p_tenant, *p_namespace], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group_here, summary: Creates or replaces a rule group from the YAML body, parameters: [*p_tenant, *p_namespace], requestBody: {$ref: '#/components/requestBodies/RuleGroup'}, responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace_here, summary: Removes the groups of a namespace, parameters: [*p_tenant, *p_namespace], responses: *accepted}
  /config/v1/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group_here, summary: A group as YAML, parameters: [*p_tenant, *p_namespace, *p_group], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group_here, summary: Removes a group, parameters: [*p_tenant, *p_namespace, *p_group], responses: *accepted}
  /api/prom/rules:
    get: {tags: [rules], operationId: list_rule_groups_old_cortex, summary: All groups of the tenant as YAML, parameters: *tenant, responses: *accepted}
  /api/prom/rules/{namespace}:
    get: {tags: [rules], operationId: list_namespace_old_cortex, summary: The groups of a namespace as YAML, parameters: [*p_tenant, *p_namespace], responses: *accepted}
    post: {tags: [rules], operationId: set_rule_group_old_cortex, summary: Creates or replaces a rule group from the YAML body, parameters: [*p_tenant, *p_namespace], requestBody: {$ref: '#/components/requestBodies/RuleGroup'}, responses: *accepted}
    delete: {tags: [rules], operationId: delete_namespace_old_cortex, summary: Removes the groups of a namespace, parameters: [*p_tenant, *p_namespace], responses: *accepted}
  /api/prom/rules/{namespace}/{group}:
    get: {tags: [rules], operationId: get_rule_group_old_cortex, summary: A group as YAML, parameters: [*p_tenant, *p_namespace, *p_group], responses: *accepted}
    delete: {tags: [rules], operationId: delete_rule_group_old_cortex, summary: Removes a group, parameters: [*p_tenant, *p_namespace, *p_group], responses: *accepted}
  /api/v1/targets:
    get:
      tags: [targets]
      operationId: targets
      summary: 'Active and dropped targets; an active one also has `node`, `lastSamples` and `lastWriteError`'
      parameters:
      - *p_tenant
      - {name: state, in: query, description: The targets to list, schema: {enum: [any, active, dropped]}}
      - {name: scrapePool, in: query, description: Filter by job, schema: {type: string}}
      responses: *object_replies
  /api/v1/targets/metadata:
    get:
      tags: [targets]
      operationId: targets_metadata
      summary: 'Type, help and unit of the metrics of each target'
      parameters:
      - *p_tenant
      - {name: match_target, in: query, description: A selector for the labels of targets, schema: {type: string}}
      - {name: metric, in: query, description: Filter by metric family, schema: {type: string}}
      - {name: limit, in: query, description: No further target is added after this many entries, schema: {type: integer}}
      responses: *list_replies
  /api/v1/targets/relabel_steps:
    get:
      tags: [targets]
      operationId: relabel_steps
      summary: The labels of a target after each relabelling rule of a job
      parameters: &relabel_input
      - *p_tenant
      - {name: scrapePool, in: query, required: true, description: The job, schema: {type: string}}
      - {name: labels, in: query, required: true, description: The discovered labels as a JSON object, schema: {type: string}}
      responses: *object_replies
    post: {tags: [targets], operationId: relabel_steps_post, summary: The same; the parameters may be a form, parameters: *relabel_input, responses: *object_replies}
  /api/v1/status/targets:
    get:
      tags: [targets]
      operationId: target_list
      summary: 'One page of the matching targets; the counts in `pools` ignore the filters'
      parameters:
      - *p_tenant
      - {name: pool, in: query, description: Filter by job, schema: {type: string}}
      - {name: state, in: query, description: Filter by state; by default all but the dropped, schema: {enum: [down, unknown, up, dropped]}}
      - {name: search, in: query, description: 'Text in a label value, the job, URL, node or error, in any case', schema: {type: string}}
      - {name: 'match[]', in: query, description: 'Selectors for the labels, or the discovered ones of dropped targets', schema: {type: array, items: {type: string}}}
      - {name: sort, in: query, description: The worst or largest comes first, schema: {enum: [health, samples, duration]}}
      - {name: opened, in: query, description: The id of a target to return as `opened` whatever the page is, schema: {type: string}}
      - *p_offset
      - *p_page
      responses: *object_replies
  /api/v1/scrape_pools:
    get: {tags: [targets], operationId: scrape_pools, summary: The names of the scrape jobs, parameters: [*p_tenant], responses: *object_replies}
  /api/v1/notifications:
    get: {tags: [prometheus], operationId: notifications, summary: Always empty, responses: *list_replies}
  /api/v1/admin/flush:
    post: {tags: [operators], operationId: flush, summary: Flushes the shards led by this node to the bucket and waits for completion, responses: *done}
  /api/v1/admin/usage:
    get:
      tags: [operators]
      operationId: usage_of_tenants
      summary: 'Like `status/usage`, with one row per tenant; `failed` lists the tenants that could not be read'
      parameters: [{name: tenant, in: query, description: Count only these tenants, schema: {type: array, items: {type: string}}}, *p_usage_start, *p_usage_end, *p_usage_sort, *p_usage_heads, *p_offset, *p_page]
      responses: *object_replies
  /api/v1/admin/compact:
    post: {tags: [operators], operationId: compact, summary: 'Compacts the blocks of every day now, finished or not; waits and returns the counts', responses: *object_replies}
  /api/v1/admin/tsdb/delete_series:
    post:
      tags: [operators]
      operationId: delete_series
      summary: Deletes samples by selector and time range
      parameters: &delete [{$ref: '#/components/parameters/tenant'}, {$ref: '#/components/parameters/match'}, {$ref: '#/components/parameters/start'}, {$ref: '#/components/parameters/end'}, {name: dry_run, in: query, description: Only count what would be deleted, schema: {type: boolean}}]
      responses: &deleted
        '200': {description: 'The result of a dry run; wholeHours warns that the range cuts an hour of which only the rollup is left', content: {application/json: {schema: {$ref: '#/components/schemas/Success'}}}}
        '204': {description: No later query returns the samples}
        default: {$ref: '#/components/responses/Error'}
    put: {tags: [operators], operationId: delete_series_put, summary: Same as POST, parameters: *delete, responses: *deleted}
  /api/v1/admin/tsdb/clean_tombstones:
    put: {tags: [operators], operationId: clean_tombstones_put, summary: Same as POST, parameters: *tenant, responses: *done}
    post: {tags: [operators], operationId: clean_tombstones, summary: Rewrites the blocks that hold deleted samples, parameters: *tenant, responses: *done}
  /api/v1/admin/tsdb/deletes:
    get: {tags: [operators], operationId: deletes, summary: The progress of deletes, parameters: *tenant, responses: *list_replies}
  /api/v1/admin/deletes:
    get: {tags: [operators], operationId: list_deletes, summary: 'Same as `/api/v1/admin/tsdb/deletes`', parameters: *tenant, responses: *list_replies}
    post: {tags: [operators], operationId: create_delete, summary: 'Same as `/api/v1/admin/tsdb/delete_series`', parameters: *delete, responses: *deleted}
  /compactor/delete_tenant:
    post: {tags: [operators], operationId: delete_tenant, summary: Deletes all samples of a tenant, parameters: *tenant, responses: &mimir_deletion {'200': {description: Done}, default: {$ref: '#/components/responses/Error'}}}
  /compactor/delete_tenant_status:
    get: {tags: [operators], operationId: delete_tenant_status, summary: Whether the table of a tenant has no blocks left, parameters: *tenant, responses: *mimir_deletion}
  /api/v1/admin/backfills:
    post: {tags: [operators], operationId: begin_replacing_backfill, summary: 'Starts a backfill that also replaces the stored results that differ, and returns it', parameters: *backfill, responses: *object_replies}
  /api/v1/admin/imports/{id}:
    get: {tags: [operators], operationId: import_status, summary: The state of an import, parameters: &import [{$ref: '#/components/parameters/tenant'}, {$ref: '#/components/parameters/import_id'}], responses: *object_replies}
    post: {tags: [operators], operationId: import_register, summary: Registers an import of `metrolith import`, parameters: [{$ref: '#/components/parameters/tenant'}, {$ref: '#/components/parameters/import_id'}, {name: again, in: query, description: Register anew even if it is open or done, schema: {type: boolean}}], responses: *object_replies}
  /api/v1/admin/imports/{id}/files/{block}/{kind}/{min_ts}:
    put: {tags: [operators], operationId: import_upload, summary: Uploads one Parquet file of an import, parameters: [{$ref: '#/components/parameters/tenant'}, {$ref: '#/components/parameters/import_id'}, {name: block, in: path, required: true, description: Name of the block, schema: {type: string}}, {name: kind, in: path, required: true, description: Kind of the file, schema: {type: string}}, {name: min_ts, in: path, required: true, description: First timestamp of the block in milliseconds, schema: {type: integer}}], responses: &imported {'204': {description: Stored}, default: {$ref: '#/components/responses/PlainError'}}}
  /api/v1/admin/imports/{id}/stored:
    post: {tags: [operators], operationId: import_stored, summary: The hours that the table has of the day `dayMs` and the `seriesHashes` in the body, parameters: *import, responses: *object_replies}
  /api/v1/admin/imports/{id}/metadata:
    post: {tags: [operators], operationId: import_metadata, summary: 'Stores the metadata in the body, which is the `data` of `/api/v1/metadata`', parameters: *import, responses: *imported}
  /api/v1/admin/imports/{id}/uncounted:
    post: {tags: [operators], operationId: import_uncounted, summary: Counts the samples of the uploaded block in the body that the summaries of expired hours ignore, parameters: *import, responses: *object_replies}
  /api/v1/admin/imports/{id}/commit:
    post: {tags: [operators], operationId: import_commit, summary: 'Adds the uploaded blocks that the body lists to the table. With `compare=true` it may add only what is missing, and answer 200 with its progress', parameters: *import, responses: *done}
  /api/v1/import:
    post: {tags: [write], operationId: import_json, summary: Imports the JSON lines of VictoriaMetrics, parameters: &json_dump [{$ref: '#/components/parameters/tenant'}, {$ref: '#/components/parameters/extra_label'}], responses: *imported}
    put: {tags: [write], operationId: import_json_put, summary: Same as POST, parameters: *json_dump, responses: *imported}
  /api/v1/import/{format}:
    post: {tags: [write], operationId: import, summary: Imports CSV or Prometheus text or the native format of VictoriaMetrics, parameters: &dump [{$ref: '#/components/parameters/tenant'}, {$ref: '#/components/parameters/extra_label'}, {name: format, in: path, required: true, description: The format of the body, schema: {enum: [csv, native, prometheus]}}, {name: format, in: query, description: 'The columns of CSV, such as `1:time:unix_s,2:label:room,3:metric:temperature`', schema: {type: string}}, {name: timestamp, in: query, description: Milliseconds for samples without a time; defaults to now, schema: {type: integer}}], responses: *imported}
    put: {tags: [write], operationId: import_put, summary: Same as POST, parameters: *dump, responses: *imported}
  /prometheus/api/v1/import:
    post: {tags: [write], operationId: prometheus_import_json, summary: 'Same as `/api/v1/import`', parameters: *json_dump, responses: *imported}
    put: {tags: [write], operationId: prometheus_import_json_put, summary: Same as POST, parameters: *json_dump, responses: *imported}
  /prometheus/api/v1/import/{format}:
    post: {tags: [write], operationId: prometheus_import, summary: 'Same as `/api/v1/import/{format}`', parameters: *dump, responses: *imported}
    put: {tags: [write], operationId: prometheus_import_put, summary: Same as POST, parameters: *dump, responses: *imported}
  /metrics/job/{key}:
    put: {tags: [write], operationId: replace_pushed_group, summary: Replaces a group of metrics as the Pushgateway does, parameters: &group_key [{$ref: '#/components/parameters/tenant'}, {name: key, in: path, required: true, description: 'The job, then `/NAME/VALUE` or `/NAME@base64/VALUE` for each further label', schema: {type: string}}, {$ref: '#/components/parameters/extra_label'}], responses: &group_pushed {'200': {description: Committed}, '400': {description: Invalid or over a size limit}, '503': {description: Retry later}, default: {$ref: '#/components/responses/PlainError'}}}
    post: {tags: [write], operationId: add_to_pushed_group, summary: Replaces the metrics of the same names in a group, parameters: *group_key, responses: *group_pushed}
    delete: {tags: [write], operationId: delete_pushed_group, summary: Removes a group, parameters: *group_key, responses: &group_deleted {'202': {description: The group is gone}, '400': {description: The grouping key is invalid}, '503': {description: Retry later}, default: {$ref: '#/components/responses/PlainError'}}}
  /metrics/job@base64/{key}:
    put: {tags: [write], operationId: replace_pushed_group_base64, summary: The same for a job in base64url, parameters: *group_key, responses: *group_pushed}
    post: {tags: [write], operationId: add_to_pushed_group_base64, summary: The same for a job in base64url, parameters: *group_key, responses: *group_pushed}
    delete: {tags: [write], operationId: delete_pushed_group_base64, summary: The same for a job in base64url, parameters: *group_key, responses: *group_deleted}
  /api/v1/admin/cluster/drain:
    post: {tags: [operators], operationId: cluster_drain, summary: Moves all replicas away from a node, parameters: [{name: node, in: query, required: true, description: Node name or id, schema: {type: string}}, {name: fewer_copies, in: query, description: Allow the change even if it lowers the number of copies of a shard below `replication`, schema: {type: boolean}}], responses: *done}
  /api/v1/admin/cluster/activate:
    post: {tags: [operators], operationId: cluster_activate, summary: Lets a draining node accept replicas again, parameters: [{name: node, in: query, required: true, description: Node name or id, schema: {type: string}}], responses: *done}
  /api/v1/admin/cluster/remove:
    post: {tags: [operators], operationId: cluster_remove, summary: Removes nodes that no longer hold replicas, parameters: [{name: node, in: query, required: true, description: Node name or id; repeat for several nodes, schema: {type: array, items: {type: string}}}, {name: force, in: query, description: Remove dead nodes although replicas are still placed on them. Refused if one answers, schema: {type: boolean}}, {name: lose_data, in: query, description: 'With `force`, remove the nodes even if they may hold the last copy of unreachable groups', schema: {type: boolean}}, {name: fewer_copies, in: query, description: Allow the change even if it lowers the number of copies of a shard below `replication`, schema: {type: boolean}}], responses: *done}
  /api/v1/admin/cluster/reshard:
    post: {tags: [operators], operationId: cluster_reshard, summary: Starts an epoch with a new number of shards, parameters: [{name: shards, in: query, required: true, description: Number of shards, schema: {type: integer, minimum: 1, maximum: 4096}}], responses: *done}
  /api/v1/admin/cluster/flush:
    post: {tags: [operators], operationId: cluster_flush, summary: Flushes all nodes to the bucket and waits for completion, responses: *done}
  /api/v1/admin/cluster/replication:
    post: {tags: [operators], operationId: cluster_replication, summary: Changes the number of copies of each shard, parameters: [{name: copies, in: query, required: true, description: An odd number up to 7, schema: {type: integer}}, {name: fewer_copies, in: query, description: Confirms a lower number, schema: {type: boolean}}], responses: *done}
  /api/v1/admin/cluster/promote:
    post: {tags: [operators], operationId: cluster_promote, summary: Ends the silence of a drill, parameters: [{name: tenant, in: query, description: Promotes this restored tenant instead of the cluster, schema: {type: string}}, {name: 'yes', in: query, description: Applies the change instead of only describing it, schema: {type: boolean}}], responses: *object_replies}
  /api/v1/admin/backups:
    post: {tags: [operators], operationId: record_backup, summary: Records that a complete backup has just ended, responses: *done}
    delete: {tags: [operators], operationId: forget_backups, summary: Forgets the times of the backups and so expects no further one, responses: *done}
  /api/v1/admin/tables:
    get: {tags: [operators], operationId: tables, summary: The id of the cluster and the version of each table, responses: *object_replies}
  /api/v1/admin/tables/{tenant}/restore:
    post: {tags: [operators], operationId: table_restore, summary: Undoes a delete or all retentions but the current one, parameters: [&p_table {name: tenant, in: path, required: true, description: Owner of the table, schema: {type: string}}, {name: delete, in: query, description: Version of the delete, schema: {type: integer}}, {name: overwrite, in: query, description: Deletes what was written over the deleted samples first, schema: {type: boolean}}, {name: progress, in: query, description: Answers after 10 s with `progress` if the work goes on; the same request then joins it, schema: {type: boolean}}, &p_yes {name: 'yes', in: query, description: Applies the change instead of only describing it, schema: {type: boolean}}], responses: *object_replies}
  /api/v1/admin/tables/{tenant}/accept_loss:
    post: {tags: [operators], operationId: table_accept_loss, summary: Gives up the blocks and commits that the bucket has lost, parameters: [*p_table, {name: block, in: query, description: A damaged block to give up too, schema: {type: string}}, *p_yes], responses: *object_replies}
  /api/v1/admin/tables/{tenant}/removals:
    get: {tags: [operators], operationId: table_removals, summary: A text that changes with each delete or loss or new retention, parameters: [*p_table], responses: &for_commands {'200': {description: For the command line}, default: {$ref: '#/components/responses/Error'}}}
  /api/v1/admin/tables/{tenant}/missing:
    post: {tags: [operators], operationId: table_plan_refill, summary: Tells what restoring the blocks in the body would mean, parameters: [*p_table], responses: *for_commands}
  /api/v1/admin/tables/{tenant}/missing/{id}:
    post: {tags: [operators], operationId: table_refill, summary: Ends an import by adding only what the table lacks of its blocks, parameters: [*p_table, {$ref: '#/components/parameters/import_id'}], responses: *for_commands}
  /api/v1/admin/tables/{tenant}/checkpoint:
    get: {tags: [operators], operationId: table_checkpoint, summary: A version of the table as a Delta checkpoint, parameters: [*p_table, {name: version, in: query, required: true, description: Version of the table, schema: {type: integer}}], responses: *for_commands}
  /api/v1/admin/tables/{tenant}/file:
    get: {tags: [operators], operationId: table_file, summary: A part of a file of the table, parameters: [*p_table, {name: path, in: query, required: true, description: Relative to the table, schema: {type: string}}, {name: offset, in: query, required: true, description: First byte, schema: {type: integer}}, {name: length, in: query, required: true, description: At most 64 MiB are returned, schema: {type: integer}}], responses: *for_commands}
  /api/v1/admin/archive/settings:
    get: {tags: [operators], operationId: archived_settings, summary: The settings of all tenants as the archive holds them, responses: *for_commands}
    post: {tags: [operators], operationId: restore_settings, summary: Adds those settings in the body that the cluster lacks, responses: *for_commands}
  /api/v1/admin/archive/settings/{tenant}:
    post: {tags: [operators], operationId: restore_tenant_settings, summary: Gives this tenant those settings in the body that it lacks, parameters: [*p_table], responses: *for_commands}
  /api/v1/admin/archive/settings/{tenant}/missing:
    post: {tags: [operators], operationId: missing_tenant_settings, summary: Lists those settings in the body that this tenant lacks, parameters: [*p_table], responses: *for_commands}
  /api/v1/admin/archive/imports/{id}:
    post: {tags: [operators], operationId: replay_shards, summary: Imports the uploaded shards of a data directory, parameters: [{$ref: '#/components/parameters/import_id'}, {name: with_deleted, in: query, description: Goes on if a log no longer tells what was deleted, schema: {type: boolean}}, {name: cluster, in: query, description: Id of the cluster that the directory belongs to, schema: {type: string}}, {name: generation, in: query, description: JSON that describes the restored copy on which that cluster ran, schema: {type: string}}], responses: *for_commands}
  /api/v1/admin/archive/imports/{id}/files/{group}/{name}:
    put: {tags: [operators], operationId: upload_shard, summary: Uploads a part of a shard, parameters: [{$ref: '#/components/parameters/import_id'}, {name: group, in: path, required: true, description: Raft group of the shard, schema: {type: integer}}, {name: name, in: path, required: true, description: Name of the object, schema: {type: string}}], responses: *done}
  /api/v1/admin/active_queries:
    get: {tags: [operators], operationId: all_active_queries, summary: Active queries of all tenants, parameters: [*p_all_nodes], responses: *list_replies}
  /api/v1/admin/active_queries/{id}:
    delete: {tags: [operators], operationId: cancel_any_query, summary: Cancels a query of any tenant, parameters: [{$ref: '#/components/parameters/id'}, *p_query_node], responses: *done}
  /api/v1/admin/top_queries:
    get: {tags: [operators], operationId: all_top_queries, summary: The most expensive finished queries of all tenants on this node, parameters: [*p_all_nodes, *p_top_sort, *p_top_since, *p_top_limit], responses: *object_replies}
  /api/v1/admin/tenants:
    get:
      tags: [operators]
      operationId: tenants
      summary: Tenants with their limits and their use of them
      parameters:
      - *p_tenant_search
      - {name: api_limit, in: query, description: Only tenants for which the API has set this limit, schema: {type: string}}
      - {name: sort, in: query, description: '`utilisation` and `series` put the highest first', schema: {enum: [utilisation, series, name], default: utilisation}}
      - {name: limit, in: query, description: Maximum number of tenants, schema: {type: integer, minimum: 0, maximum: 500, default: 50}}
      - {name: offset, in: query, description: Number of tenants to skip, schema: {type: integer, minimum: 0, default: 0}}
      responses: *object_replies
  /api/v1/admin/tenants/{tenant}/limits:
    get:
      tags: [operators]
      operationId: tenant_limits
      summary: The limits of a tenant and their origins
      description: |
        `limits` are in effect. `apiLimits` were set by PUT, and `configuredLimits` has the values that they replace.
        `origins` is `api` or `overrides` for each limit that does not come from the section `limits`. PUT rejects the
        limits in `fileOnlyLimits`. Each tenant of `admin/tenants` and `status/tenant` has these fields too.
      parameters: [&limited_tenant {name: tenant, in: path, required: true, description: The tenant; it need not have data yet, schema: {type: string}}]
      responses: &tenant_limits
        '200':
          description: The limits now in effect
          content:
            application/json:
              schema: {$ref: '#/components/schemas/Success'}
              example:
                status: success
                data:
                  tenant: team-a
                  limits: {ingestion_rate: '5000', max_global_series_per_user: '500000', request_rate: '0', retention: 30d}
                  overridden: [ingestion_rate, max_global_series_per_user, retention]
                  origins: {ingestion_rate: api, max_global_series_per_user: api, retention: overrides}
                  apiLimits: {ingestion_rate: '5000', max_global_series_per_user: '500000'}
                  version: '8017262349315487220'
                  configuredLimits: {ingestion_rate: '0', max_global_series_per_user: '2000000'}
                  fileOnlyLimits: [out_of_order_time_window, retention, retention_1h, retention_rules, rollups]
        default: {$ref: '#/components/responses/Error'}
    put:
      tags: [operators]
      operationId: set_tenant_limits
      summary: Sets limits of a tenant on all nodes, above those of the configuration file
      description: |
        Replaces all `apiLimits` of the tenant: a limit that the body omits returns to its configured value. An unknown,
        invalid or file-only limit gets 400 with its name in `details.limit`, and nothing changes.
      parameters: [*limited_tenant, *p_version]
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, additionalProperties: {type: [string, number, boolean]}}
            example: {max_global_series_per_user: 500000, ingestion_rate: '5000'}
      responses: *tenant_limits
    delete: {tags: [operators], operationId: clear_tenant_limits, summary: Removes the limits that PUT has set, parameters: [*limited_tenant, *p_version], responses: *tenant_limits}
  /-/ready:
    get:
      tags: [operators]
      operationId: ready
      summary: Whether the node can serve writes and queries
      responses: &readiness
        '200': {description: Ready, content: *said}
        '503': {description: Not ready; `X-Prometheus-Stopping` is true during shutdown, headers: {X-Prometheus-Stopping: {schema: {type: boolean}}}, content: *said}
  /ready:
    get: {tags: [operators], operationId: mimir_ready, summary: Same as `/-/ready`, responses: *readiness}
  /graph:
    get: {tags: [query], operationId: graph, summary: The current result of a query as an HTML page; alerts link to it and browsers are redirected to the web UI, parameters: [{name: g0.expr, in: query, description: PromQL, schema: {type: string}}], responses: &page {'200': {description: A page, content: {text/html: {schema: {type: string}}}}, default: {$ref: '#/components/responses/PlainError'}}}
  /prometheus/graph:
    get: {tags: [query], operationId: prometheus_graph, summary: Same as `/graph`, responses: *page}
  /runbook:
    get: {tags: [operators], operationId: runbook, summary: What to do about each of Metrolith's own alerts, responses: *page}
  /ui:
    get: {tags: [operators], operationId: ui_root, summary: 'Redirects to `/ui/`', responses: {'302': {description: The redirect}}}
  /ui/:
    get: {tags: [operators], operationId: ui, summary: 'The web UI, also served below `/prometheus`. Requests that accept `text/html` are redirected to it from `/` and from the pages of Prometheus', responses: *page}
  /ui/{screen}:
    get: {tags: [operators], operationId: ui_screen, summary: A screen of the web UI, parameters: [{name: screen, in: path, required: true, description: Name of the screen, schema: {type: string}}], responses: *page}
  /ui/{screen}/:
    get: {tags: [operators], operationId: ui_screen_slash, summary: Redirects to the screen, parameters: [{name: screen, in: path, required: true, description: The name of a screen, schema: {type: string}}], responses: {'302': {description: The path without the trailing slash}}}
  /ui/a/{hash}/{path}:
    get: {tags: [operators], operationId: ui_asset, summary: 'A script, style sheet or image of the web UI', parameters: [{name: hash, in: path, required: true, description: Hash of all assets, schema: {type: string}}, {name: path, in: path, required: true, description: Path of the file, schema: {type: string}}], responses: {'200': {description: The file}, '404': {description: This node has no such file with this hash}}}
  /-/healthy:
    get: {tags: [operators], operationId: healthy, summary: Liveness check, responses: {'200': {description: The process is alive, content: *said}}}
  /health:
    get: {tags: [operators], operationId: health, summary: 'Same as `/-/healthy`, for vmctl', responses: {'200': {description: The process is alive, content: *said}}}
  /metrics:
    get:
      tags: [operators]
      operationId: metrics
      summary: The node's own metrics
      responses:
        '200':
          description: Metrics in the format selected by `Accept`
          content:
            text/plain: {schema: {type: string}}
            application/openmetrics-text: {schema: {type: string}}
        default: {$ref: '#/components/responses/Error'}
  /:
    get: {tags: [operators], operationId: index, summary: Index page with links to the main endpoints, responses: {'200': {description: The page, content: {text/html: {schema: {type: string}}}}}}
  /mimir/api/v1/alerts:
    get:
      tags: [alertmanager]
      operationId: mimir_alertmanager_config
      summary: 'The tenant''s own Alertmanager configuration, with its secrets'
      parameters: *tenant
      responses:
        '200': {description: As it was posted, content: {application/yaml: {schema: {type: object}}}}
        '404': {$ref: '#/components/responses/PlainError'}
        '503': {$ref: '#/components/responses/PlainError'}
        default: {$ref: '#/components/responses/PlainError'}
    post: {tags: [alertmanager], operationId: mimir_set_alertmanager_config, summary: Replaces the tenant's Alertmanager configuration, parameters: *tenant, requestBody: *am_config, responses: *am_config_set}
    delete: {tags: [alertmanager], operationId: mimir_delete_alertmanager_config, summary: Removes the tenant's Alertmanager configuration, parameters: *tenant, responses: *am_config_deleted}
  /multitenant_alertmanager/delete_tenant_config:
    post: {tags: [alertmanager], operationId: delete_alertmanager_tenant, summary: 'Removes the tenant''s configuration, alerts, silences and notification log', parameters: *tenant, responses: *am_config_deleted}
  /mimir/api/v1/status/buildinfo:
    get: {tags: [status], operationId: mimir_buildinfo, summary: 'Like `/api/v1/status/buildinfo`. While the Alertmanager is on, `application` is `Grafana Mimir`', responses: *object_replies}
  /alertmanager/api/v2/alerts:
    get:
      tags: [alertmanager]
      operationId: v2_alerts
      summary: 'The firing alerts, by fingerprint'
      parameters:
      - *p_tenant
      - &am_filter {name: filter, in: query, description: 'A matcher, or several in braces. Alerts must match them, and silences must have them', schema: {type: array, items: {type: string}}}
      - &am_receiver {name: receiver, in: query, description: A regular expression for the whole name of a receiver, schema: {type: string}}
      - &am_receivers {name: receiver_matchers, in: query, description: Matchers for the labels of a receiver, schema: {type: array, items: {type: string}}}
      - &am_active {name: active, in: query, description: Include active ones, schema: &am_flag {type: boolean, default: true}}
      - &am_silenced {name: silenced, in: query, description: Include silenced alerts, schema: *am_flag}
      - &am_inhibited {name: inhibited, in: query, description: Include inhibited alerts, schema: *am_flag}
      responses: &am_read
        '200': &am_ok {description: As in Alertmanager's API v2, content: {application/json: {}}}
        '400': &am_error {description: 'A string, or an object with `code` and `message`', content: {application/json: {}}}
        '503': *am_error
        default: {$ref: '#/components/responses/PlainError'}
    post:
      tags: [alertmanager]
      operationId: v2_post_alerts
      summary: 'Creates, extends or resolves alerts; valid ones are kept even if others are refused'
      parameters: *tenant
      requestBody: {required: true, content: {application/json: {schema: {type: array, items: {type: object, required: [labels]}}}}}
      responses: {'200': {description: 'On a majority, or held by a node that has none'}, '400': *am_error, '404': *am_error, '412': *am_error, '413': *am_error, '415': *am_error, '422': *am_error, '429': *am_error, '503': *am_error, default: {$ref: '#/components/responses/PlainError'}}
  /alertmanager/api/v2/alerts/groups:
    get: {tags: [alertmanager], operationId: v2_groups, summary: The firing alerts in their groups, parameters: [*p_tenant, *am_filter, *am_receiver, *am_receivers, *am_active, *am_silenced, *am_inhibited, {name: muted, in: query, description: Include groups that a time interval mutes, schema: *am_flag}], responses: *am_read}
  /alertmanager/api/v2/silences:
    get: {tags: [alertmanager], operationId: v2_silences, summary: 'The active, pending and expired silences', parameters: [*p_tenant, *am_filter, *am_active, {name: pending, in: query, description: Include pending silences, schema: *am_flag}, {name: expired, in: query, description: Include expired silences, schema: *am_flag}], responses: *am_read}
    post:
      tags: [alertmanager]
      operationId: v2_set_silence
      summary: 'Creates a silence, or updates the one with `id`'
      parameters:
      - *p_tenant
      - &am_version {name: if_version, in: query, description: 'The `updatedAt` of the silence as the client has seen it. If the silence has changed since, the answer is 409', schema: {$ref: '#/components/schemas/Time'}}
      - {name: idempotency_key, in: query, description: 'A random text. Requests with the same key create at most one silence; one with other values gets 409', schema: {type: string}}
      requestBody: {required: true, content: {application/json: {schema: {type: object, required: [matchers, startsAt, endsAt, createdBy, comment]}}}}
      responses: {'200': *am_ok, '400': *am_error, '404': *am_error, '409': *am_error, '413': *am_error, '415': *am_error, '422': *am_error, '429': *am_error, '503': *am_error, default: {$ref: '#/components/responses/PlainError'}}
  /alertmanager/api/v2/silence/{id}:
    get:
      tags: [alertmanager]
      operationId: v2_silence
      summary: One silence
      parameters: [*p_tenant, &am_silence {name: id, in: path, required: true, description: Id of a silence, schema: {type: string, format: uuid}}]
      responses: {'200': *am_ok, '404': {description: No such silence}, '422': *am_error, '503': *am_error, default: {$ref: '#/components/responses/PlainError'}}
    delete: {tags: [alertmanager], operationId: v2_expire_silence, summary: Expires a silence, parameters: [*p_tenant, *am_silence, *am_version], responses: {'200': {description: Expired on a majority}, '400': *am_error, '404': {description: No such silence}, '409': *am_error, '422': *am_error, '429': *am_error, '503': *am_error, default: {$ref: '#/components/responses/PlainError'}}}
  /alertmanager/api/v2/receivers:
    get: {tags: [alertmanager], operationId: v2_receivers, summary: The names and labels of the receivers, parameters: [*p_tenant, *am_receivers], responses: *am_read}
  /alertmanager/api/v2/receivers/test:
    post:
      tags: [alertmanager]
      operationId: test_receiver
      summary: Sends a test notification to each integration of a receiver
      parameters: *tenant
      requestBody: {required: true, content: {application/json: {schema: {type: object, required: [receiver], properties: {receiver: {type: string}, labels: {$ref: '#/components/schemas/Labels'}, annotations: {$ref: '#/components/schemas/Labels'}}}}}}
      responses: {'200': {description: '`integrations`, each with `ok` and its `answer`', content: {application/json: {}}}, '400': *am_error, '403': *am_error, '404': *am_error, '413': *am_error, '415': *am_error, '429': *am_error, '503': *am_error, default: {$ref: '#/components/responses/PlainError'}}
  /alertmanager/api/v2/status:
    get: {tags: [alertmanager], operationId: v2_status, summary: 'The version, the cluster, and the configuration without secrets', parameters: *tenant, responses: *am_read}
  /alertmanager/metrics:
    get: {tags: [alertmanager], operationId: alertmanager_version, summary: 'Only `alertmanager_build_info`, for Karma', responses: {'200': {description: Prometheus text}, default: {$ref: '#/components/responses/PlainError'}}}
  /alertmanager/-/healthy:
    get: {tags: [alertmanager], operationId: alertmanager_healthy, summary: Whether the process runs, responses: {'200': {description: OK}}}
  /alertmanager/-/ready:
    get: {tags: [alertmanager], operationId: alertmanager_ready, summary: 'Whether the node takes alerts, which needs no majority', responses: {'200': {description: OK}, '503': {$ref: '#/components/responses/PlainError'}}}
  /alertmanager/-/reload:
    post: {tags: [alertmanager], operationId: alertmanager_reload, summary: The same as `/-/reload`, responses: {'200': {description: Reloaded}, '500': {$ref: '#/components/responses/PlainError'}, '503': {$ref: '#/components/responses/PlainError'}, default: {$ref: '#/components/responses/PlainError'}}}
  /api/v1/alertmanager/alerts:
    get:
      tags: [alertmanager]
      operationId: alertmanager_alerts
      summary: 'One page of the matching alerts, newest first; `counts` ignores `state`'
      parameters:
      - *p_tenant
      - *am_filter
      - {name: receiver, in: query, description: The name of a receiver, schema: {type: string}}
      - {name: grouped, in: query, description: 'List the `groups` of these alerts instead', schema: {type: boolean, default: false}}
      - {name: state, in: query, description: By default all but `resolved`, schema: {type: array, items: {enum: [active, suppressed, resolved]}}}
      - *p_alert_search
      - *p_offset
      - *p_page
      responses: *object_replies
  /api/v1/alertmanager/silences:
    get:
      tags: [alertmanager]
      operationId: alertmanager_silences
      summary: 'One page of the matching silences, each with the number of firing alerts that it matches'
      parameters:
      - *p_tenant
      - *am_filter
      - {name: id, in: query, description: 'Only this silence, in any state', schema: {type: string}}
      - {name: state, in: query, description: By default all but `expired`, schema: {type: array, items: {enum: [active, pending, expired]}}}
      - {name: search, in: query, description: 'Text in a matcher, the comment, the author or the id, in any case', schema: {type: string}}
      - *p_offset
      - *p_page
      responses: *object_replies
  /api/v1/alertmanager/routes:
    get: {tags: [alertmanager], operationId: alertmanager_routes, summary: 'The routing tree, and the receivers with their last attempts', parameters: *tenant, responses: *object_replies}
  /api/v1/alertmanager/try:
    get: {tags: [alertmanager], operationId: alertmanager_try, summary: 'The routes and groups of a label set, and what would mute it', parameters: [*p_tenant, {name: labels, in: query, required: true, description: A JSON object, schema: {type: string}}], responses: *object_replies}
  /api/v1/alertmanager/story:
    get:
      tags: [alertmanager]
      operationId: alertmanager_story
      summary: 'An alert''s routes and groups, what mutes it, and the answers of its receivers'
      parameters:
      - *p_tenant
      - {name: fingerprint, in: query, description: The alert's fingerprint in API v2, schema: {type: string}}
      - {name: labels, in: query, description: 'Or the labels of a rule''s alert as a JSON object, before external labels and relabelling', schema: {type: string}}
      responses: *object_replies
components:
  securitySchemes:
    basic: {type: http, scheme: basic}
    bearer: {type: http, scheme: bearer}
  parameters:
    tenant: {name: X-Scope-OrgID, in: header, description: 'The tenant. With `tenant_federation.enabled`, routes that read series take several, as in `a|b`', schema: {type: string, default: anonymous}}
    query: {name: query, in: query, required: true, description: A PromQL expression, schema: {type: string, examples: ['sum by (job) (up)']}}
    match: {name: 'match[]', in: query, description: A selector with at least one matcher that does not match the empty string, schema: {type: array, items: {type: string}, examples: [[up]]}}
    start: {name: start, in: query, description: Start time (inclusive), schema: {$ref: '#/components/schemas/Time'}}
    end: {name: end, in: query, description: End time (inclusive), schema: {$ref: '#/components/schemas/Time'}}
    limit: {name: limit, in: query, description: Maximum number of results; truncation adds a warning. 0 means unlimited, schema: {type: integer, minimum: 0, default: 0}}
    timeout: {name: timeout, in: query, description: Query timeout; capped by the configured timeout, schema: {$ref: '#/components/schemas/Duration'}}
    lookback_delta: {name: lookback_delta, in: query, description: How far back instant selectors look for a sample, schema: {$ref: '#/components/schemas/Duration'}}
    stats: {name: stats, in: query, description: 'Include query statistics; `all` adds per-step statistics, and `storage` omits the sample counts that bypass the results cache', schema: {type: string, examples: ['true', all, storage]}}
    explain: {name: explain, in: query, description: 'Add `explain` to the result: the meaning and cost of each expression, and the heads and blocks that were read', schema: {type: boolean, default: false}}
    track: {name: track, in: query, description: Count the query for `last_queried` of the metrics that it names, schema: {type: boolean, default: true}}
    partial_response: {name: partial_response, in: query, description: Skip unavailable data with a warning instead of failing, schema: {type: boolean, default: false}}
    resolution: {name: resolution, in: query, description: '`exact` reads rollups where they give the same result. `auto` also answers with hourly resolution and a warning where raw samples have expired. `raw` never reads rollups, and `1h` moves the query onto whole hours', schema: {enum: [auto, exact, raw, 1h], default: auto}}
    import_id: {name: id, in: path, required: true, description: Hash of the imported source as 32 hexadecimal digits, schema: {type: string}}
    extra_label: {name: extra_label, in: query, description: '`name=value` to set on every series', schema: {type: array, items: {type: string}}}
    id: {name: id, in: path, required: true, description: Id of a query, schema: {type: string}}
    search: {name: 'search[]', in: query, description: A search term, schema: {type: array, maxItems: 32, items: {type: string}}}
    fuzz_threshold: {name: fuzz_threshold, in: query, description: Minimum similarity of a fuzzy match, schema: {type: integer, minimum: 0, maximum: 100}}
    fuzz_alg: {name: fuzz_alg, in: query, description: Fuzzy matching algorithm, schema: {enum: [subsequence, jarowinkler], default: subsequence}}
    case_sensitive: {name: case_sensitive, in: query, description: Whether matching is case-sensitive, schema: {type: boolean, default: true}}
    sort_by: {name: sort_by, in: query, description: 'Sort order; `score` requires a search term, and the statistics require `include_stats`', schema: {enum: [alpha, score, series, newest_sample, last_queried, rules]}}
    sort_dir: {name: sort_dir, in: query, description: Sort direction; not for `score`, schema: {enum: [asc, dsc]}}
    include_score: {name: include_score, in: query, description: Include the score of each result, schema: {type: boolean, default: false}}
    search_start: {name: start, in: query, description: Start time; defaults to one hour ago, schema: {$ref: '#/components/schemas/Time'}}
    search_end: {name: end, in: query, description: End time; defaults to now, schema: {$ref: '#/components/schemas/Time'}}
    search_limit: {name: limit, in: query, description: Maximum number of results; 0 selects the default, schema: {type: integer, minimum: 0, maximum: 10000, default: 100}}
    batch_size: {name: batch_size, in: query, description: Results per line; 0 selects the default, schema: {type: integer, minimum: 0, default: 100}}
    selector: {name: selector, in: query, description: Count only series that match this selector, schema: {type: string}}
    count_method: {name: count_method, in: query, description: Accepted for compatibility; both methods give the same counts, schema: {enum: [inmemory, active], default: inmemory}}
    cardinality_limit: {name: limit, in: query, description: Maximum entries per list, schema: {type: integer, minimum: 0, maximum: 500, default: 20}}
  requestBodies:
    RuleGroup:
      required: true
      description: One entry of a rule file's `groups`
      content:
        application/yaml:
          schema: {type: object, required: [name, rules], properties: {name: {type: string}, rules: {type: array, items: {type: object}}}}
          example: {name: jobs, rules: [{record: 'job:up:sum', expr: 'sum by (job) (up)'}]}
    QueryForm: {required: true, description: The same parameters as for GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {query: {type: string}}, required: [query], additionalProperties: {type: string}}}}}
    SelectorsForm: {required: true, description: The same parameters as for GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {'match[]': {type: array, items: {type: string}}}, additionalProperties: {type: string}}}}}
    SearchForm: {required: true, description: The same parameters as for GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {'search[]': {type: array, items: {type: string}}, 'match[]': {type: array, items: {type: string}}}, additionalProperties: {type: string}}}}}
    CardinalityForm: {required: true, description: The same parameters as for GET, content: {application/x-www-form-urlencoded: {schema: {type: object, properties: {'label_names[]': {type: array, items: {type: string}}}, additionalProperties: {type: string}}}}}
    Write:
      required: true
      description: 'A `prometheus.WriteRequest`, or `io.prometheus.write.v2.Request` if selected by `proto=` in the content type. `Content-Encoding` is snappy (the default), zstd, gzip or deflate'
      content: {application/x-protobuf: {schema: {type: string, format: binary}}}
  responses:
    Query:
      description: The result
      content: {application/json: {schema: {allOf: [{$ref: '#/components/schemas/Success'}, {properties: {data: {$ref: '#/components/schemas/QueryData'}}}]}}}
    Search:
      description: NDJSON with one batch of results per line; the last line is a trailer or an error
      content: {application/x-ndjson: {schema: {type: string}}}
    Error:
      description: |
        Rejected (`bad_data` 400, `not_found` 404), evaluation failed (`execution` 422), cancelled (`canceled` 499), server
        error (`internal` 500), disabled (`unavailable` 500), temporary failure (`timeout` and `unavailable` 503)
      content: {application/json: {schema: {$ref: '#/components/schemas/Error'}}}
    PlainError:
      description: An error message. The refusal of a tenant or a role is JSON on every route
      content: {text/plain: {schema: {type: string}}, application/json: {schema: {$ref: '#/components/schemas/Error'}}}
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
        errorType: {enum: [bad_data, execution, canceled, timeout, internal, unavailable, not_found, forbidden, conflict]}
        error: {type: string}
        details:
          description: Present in errors that a client can react to
          type: object
          required: [reason]
          properties:
            reason: {enum: [raw_samples_expired, too_many_evaluations, invalid_limit, single_tenant_route]}
            interval: {description: 'For `too_many_evaluations`, the interval of the trial in seconds', type: number}
            maxEvaluations: {description: 'For `too_many_evaluations`', type: integer}
            limit: {description: 'For `invalid_limit`, its name', type: string}
          examples: [{reason: raw_samples_expired}, {reason: too_many_evaluations, interval: 15, maxEvaluations: 50000}, {reason: invalid_limit, limit: ingestion_rate}]
    QueryData:
      type: object
      required: [resultType, result]
      properties:
        resultType: {enum: [vector, matrix, scalar, string]}
        result:
          description: 'A point for scalar and string results, otherwise a list of series'
          type: array
        stats: {type: object}
        explain:
          type: object
          properties:
            query: {type: string, description: The text that was evaluated}
            nodes: {type: array, items: {type: object}, description: 'The expressions, each before its operands. `start` and `end` are byte offsets; a figure that was not measured is null'}
            reads: {type: array, items: {type: object}, description: 'Per distinct selector, the heads, blocks and rollups that were read, with cache hits and bucket requests'}
            attempts: {type: array, items: {type: object}, description: 'Each way in which the query was tried, with its error and what that asked for'}
            notes: {type: array, items: {type: string}, description: The limits of these figures}
      oneOf:
      - {properties: {resultType: {const: vector}, result: {items: {$ref: '#/components/schemas/VectorSeries'}}}}
      - {properties: {resultType: {const: matrix}, result: {items: {$ref: '#/components/schemas/MatrixSeries'}}}}
      - {properties: {resultType: {enum: [scalar, string]}, result: {$ref: '#/components/schemas/Point'}}}
    Point:
      description: Unix seconds and the value as a string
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
            description: 'Inclusive bounds (0: upper, 1: lower, 2: neither, 3: both), lower bound, upper bound, count'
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
