CREATE OR REPLACE MACRO stored(files) AS TABLE
FROM read_parquet(files, hive_partitioning = true, union_by_name = true)
-- The views below need these columns even if no file has them.
UNION ALL BY NAME
SELECT NULL::VARCHAR AS l_job, NULL::VARCHAR AS l_instance, NULL::INTEGER AS timeline_id, NULL::TIMESTAMPTZ[] AS ts,
       NULL::TINYINT AS scale, NULL::BIGINT AS mul, NULL::TIMESTAMPTZ[] AS last_ts, NULL::BIGINT[] AS count,
       NULL::BIGINT[] AS value_i, NULL::DOUBLE[] AS value_f, NULL::BIGINT[] AS sum_i, NULL::DOUBLE[] AS sum_f,
       NULL::BIGINT[] AS first_i, NULL::DOUBLE[] AS first_f, NULL::BIGINT[] AS last_i, NULL::DOUBLE[] AS last_f,
       NULL::BIGINT[] AS min_i, NULL::DOUBLE[] AS min_f, NULL::BIGINT[] AS max_i, NULL::DOUBLE[] AS max_f,
       NULL::VARCHAR AS metric, NULL::INTEGER AS series_id, NULL::TIMESTAMPTZ AS min_ts, NULL::TIMESTAMPTZ AS max_ts,
       NULL::MAP(VARCHAR, VARCHAR) AS labels, NULL::TIMESTAMPTZ[] AS first_ts, NULL::"NULL"[] AS histogram
WHERE false;

CREATE OR REPLACE VIEW history AS FROM stored(@ALL@);

-- A row per selector of a delete. Those that came after these views were printed are in the log, and cover all blocks.
CREATE OR REPLACE VIEW delete_selectors AS
WITH later AS (
  SELECT unnest(list_filter(string_split(content, chr(10)), lambda line: contains(line, '"metrolith.delete"')))::JSON AS action
  FROM read_text(@LOG@)),
requests AS (
  SELECT unnest(from_json(@DELETES@, '[{"tags": "JSON", "blocks": ["VARCHAR"]}]'), max_depth := 2)
  UNION ALL
  SELECT action->'add'->'tags', NULL FROM later WHERE (action->'add'->'tags'->>'metrolith.delete')::BIGINT > @VERSION@)
SELECT blocks, [(tags->>'metrolith.deleteStart')::BIGINT, (tags->>'metrolith.deleteEnd')::BIGINT] AS span,
       unnest(from_json(
         coalesce(tags->>'metrolith.matchers', error('an earlier release has deleted samples: run metrolith table sql again')),
         '[[{"name": "VARCHAR", "op": "VARCHAR", "value": "VARCHAR"}]]')) AS matchers
FROM requests;

CREATE OR REPLACE MACRO satisfies(label, m) AS
  (CASE WHEN m.op IN ('=', '!=') THEN label = m.value ELSE regexp_full_match(label, '(?s:' || m.value || ')') END) = (m.op IN ('=', '=~'));

-- The spans, in milliseconds, that deletes cover of a series in a block.
CREATE OR REPLACE MACRO deleted_spans(selectors, block, metric, labels) AS
  nullif([d.span FOR d IN list_filter(selectors, lambda d: coalesce(list_contains(d.blocks, block), true) AND NOT list_contains(
    [satisfies(if(m.name = '__name__', metric, coalesce(labels[m.name], '')), m) FOR m IN d.matchers], false))], []);

-- A column l_<label> exists only once a series has that label, so this gathers all labels in one map.
CREATE OR REPLACE MACRO all_labels(labels, common) AS
  map_from_entries(list_sort(map_entries(labels) || [
    {key: e.key[3:], value: e.value} FOR e IN map_entries(to_json(common)::MAP(VARCHAR, VARCHAR)) IF e.value IS NOT NULL]));

CREATE OR REPLACE MACRO is_touched(spans, since, until) AS
  CASE WHEN spans IS NULL THEN false ELSE list_bool_or([span[1] <= epoch_ms(until) AND epoch_ms(since) <= span[2] FOR span IN spans]) END;

CREATE OR REPLACE MACRO series_with_deletes(files) AS TABLE
WITH found AS (SELECT *, struct_pack(*COLUMNS('^l_')) AS common FROM stored(files) WHERE kind IN ('series', 'rollup_series')),
-- As one row, so that a join cannot change the plan. Without deletes, no labels are gathered for them.
deletes AS (SELECT list(d) AS selectors FROM delete_selectors d),
marked AS (
  SELECT kind, block, series_id, metric, min_ts, max_ts, l_job AS job, l_instance AS instance, all_labels(found.labels, common) AS labels,
         CASE WHEN selectors IS NOT NULL
              THEN [deleted_spans(selectors, block, metric, gathered) FOR gathered IN [all_labels(found.labels, common)]][1] END AS spans
  FROM found, deletes)
FROM marked WHERE CASE WHEN spans IS NULL THEN true
                       ELSE NOT list_bool_or([span[1] <= epoch_ms(min_ts) AND epoch_ms(max_ts) <= span[2] FOR span IN spans]) END;

CREATE OR REPLACE VIEW live_series AS FROM series_with_deletes(@SERIES@);
CREATE OR REPLACE VIEW any_series AS SELECT * EXCLUDE spans FROM live_series;

-- A row per series and block.
CREATE OR REPLACE VIEW series AS SELECT * EXCLUDE kind FROM any_series WHERE kind = 'series';

-- For each stored row, the timestamps that another block has too, and had first.
CREATE OR REPLACE VIEW repeats AS
@REPEATS@;

-- Rows of samples or histograms, each with its labels, its timestamps, and what hides some of them.
CREATE OR REPLACE MACRO sample_rows(files, wanted) AS TABLE
SELECT c.* EXCLUDE (labels, ts), s.job, s.instance, s.labels, t.ts AS times, s.spans, r.ts AS repeated
FROM stored(files) c
JOIN stored(@TIMELINES@) t ON t.kind = 'timelines' AND t.block = c.block AND t.timeline_id = c.timeline_id
JOIN live_series s ON s.kind = 'series' AND s.metric = c.metric AND s.block = c.block AND s.series_id = c.series_id
LEFT JOIN repeats r ON r.metric = c.metric AND r.block = c.block AND r.series_id = c.series_id AND r.timeline_id = c.timeline_id
WHERE c.kind = wanted;

-- The elements of a row's list that are neither deleted nor repeated.
CREATE OR REPLACE MACRO visible(elements, times, spans, repeated) AS
  CASE WHEN spans IS NULL AND repeated IS NULL THEN elements
       ELSE list_where(elements, [NOT (is_touched(spans, t, t) OR coalesce(list_contains(repeated, t), false)) FOR t IN times]) END;

CREATE OR REPLACE MACRO decoded(i, f, mul, scale) AS coalesce(list_transform(i, lambda x: x * mul / power(10, scale)), f);

-- A row per float sample. A null value is a stale marker.
CREATE OR REPLACE VIEW points AS
SELECT metric, job, instance, labels, unnest(visible(times, times, spans, repeated)) AS ts,
       unnest(visible(decoded(value_i, value_f, mul, scale), times, spans, repeated)) AS value
FROM sample_rows(@SAMPLES@, 'samples');

-- A row per sample of a native histogram.
CREATE OR REPLACE VIEW histograms AS
SELECT metric, job, instance, labels, unnest(visible(times, times, spans, repeated)) AS ts,
       unnest(visible(histogram, times, spans, repeated)) AS histogram
FROM sample_rows(@HISTOGRAMS@, 'histograms');

-- A row per series and hour of the rollups. An hour includes its end and not its start.
CREATE OR REPLACE VIEW hours AS
WITH found AS (
  SELECT h.metric, s.job, s.instance, s.labels, s.spans, unnest(t.first_ts) AS first_ts,
         unnest(t.last_ts) AS last_ts, unnest(t.count) AS count,
         unnest(decoded(h.first_i, h.first_f, h.mul, h.scale)) AS first, unnest(decoded(h.last_i, h.last_f, h.mul, h.scale)) AS last,
         unnest(decoded(h.min_i, h.min_f, h.mul, h.scale)) AS min, unnest(decoded(h.max_i, h.max_f, h.mul, h.scale)) AS max,
         unnest(decoded(h.sum_i, h.sum_f, h.mul, h.scale)) AS sum
  FROM stored(@HOURS@) h
  JOIN stored(@HOUR_TIMELINES@) t ON t.kind = 'hour_timelines' AND t.block = h.block AND t.timeline_id = h.timeline_id
  JOIN live_series s ON s.kind = 'rollup_series' AND s.metric = h.metric AND s.block = h.block AND s.series_id = h.series_id
  WHERE h.kind = 'hours'),
-- A list is null where its values follow from the others.
filled AS (SELECT * REPLACE (coalesce(first, 0) AS first, coalesce(last, first, 0) AS last)
           FROM found WHERE count > 0 AND NOT is_touched(spans, first_ts, last_ts))
SELECT metric, job, instance, labels, to_timestamp(ceil(epoch(last_ts) / 3600) * 3600) AS hour_end,
       sum(count) AS count, arg_min(first, last_ts) AS first, arg_max(last, last_ts) AS last,
       min(coalesce(min, least(first, last))) AS min, max(coalesce(max, greatest(first, last))) AS max,
       sum(coalesce(sum, first * count)) AS sum
FROM filled GROUP BY ALL;
