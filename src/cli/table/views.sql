CREATE OR REPLACE VIEW history AS
FROM read_parquet([
  $FILES
], hive_partitioning = true, union_by_name = true)
-- The views below need these columns even if no file has them.
UNION ALL BY NAME
SELECT NULL::VARCHAR AS l_job, NULL::VARCHAR AS l_instance, NULL::INTEGER AS timeline_id, NULL::TIMESTAMPTZ[] AS ts,
       NULL::TINYINT AS scale, NULL::BIGINT AS mul, NULL::TIMESTAMPTZ[] AS last_ts, NULL::BIGINT[] AS count,
       NULL::BIGINT[] AS value_i, NULL::DOUBLE[] AS value_f, NULL::BIGINT[] AS sum_i, NULL::DOUBLE[] AS sum_f,
       NULL::BIGINT[] AS first_i, NULL::DOUBLE[] AS first_f, NULL::BIGINT[] AS last_i, NULL::DOUBLE[] AS last_f,
       NULL::BIGINT[] AS min_i, NULL::DOUBLE[] AS min_f, NULL::BIGINT[] AS max_i, NULL::DOUBLE[] AS max_f
WHERE false;

-- A column l_<label> exists only once a series has that label, so this gathers all labels in one map.
CREATE OR REPLACE VIEW any_series AS
WITH stored AS (SELECT *, struct_pack(*COLUMNS('^l_')) AS common FROM history WHERE kind IN ('series', 'rollup_series'))
SELECT kind, block, series_id, metric, min_ts, max_ts, l_job AS job, l_instance AS instance,
       map_from_entries(list_sort(map_entries(labels) || [
         {key: e.key[3:], value: e.value}
         FOR e IN map_entries(to_json(common)::MAP(VARCHAR, VARCHAR)) IF e.value IS NOT NULL])) AS labels
FROM stored;

-- A row per series and block.
CREATE OR REPLACE VIEW series AS SELECT * EXCLUDE kind FROM any_series WHERE kind = 'series';

-- A row per float sample. A null value is a stale marker.
CREATE OR REPLACE VIEW points AS
SELECT c.metric, s.job, s.instance, s.labels, unnest(t.ts) AS ts,
       unnest(coalesce(list_transform(c.value_i, lambda x: x * c.mul / power(10, c.scale)), c.value_f)) AS value
FROM history c
JOIN history t ON t.kind = 'timelines' AND t.block = c.block AND t.timeline_id = c.timeline_id
JOIN series s ON s.block = c.block AND s.series_id = c.series_id
WHERE c.kind = 'samples';

CREATE OR REPLACE MACRO decoded(i, f, mul, scale) AS coalesce(list_transform(i, lambda x: x * mul / power(10, scale)), f);

-- A row per series and hour of the rollups. An hour includes its end and not its start.
CREATE OR REPLACE VIEW hours AS
WITH stored AS (
  SELECT h.metric, s.job, s.instance, s.labels, unnest(t.last_ts) AS last_ts, unnest(t.count) AS count,
         unnest(decoded(h.first_i, h.first_f, h.mul, h.scale)) AS first, unnest(decoded(h.last_i, h.last_f, h.mul, h.scale)) AS last,
         unnest(decoded(h.min_i, h.min_f, h.mul, h.scale)) AS min, unnest(decoded(h.max_i, h.max_f, h.mul, h.scale)) AS max,
         unnest(decoded(h.sum_i, h.sum_f, h.mul, h.scale)) AS sum
  FROM history h
  JOIN history t ON t.kind = 'hour_timelines' AND t.block = h.block AND t.timeline_id = h.timeline_id
  JOIN any_series s ON s.kind = 'rollup_series' AND s.block = h.block AND s.series_id = h.series_id
  WHERE h.kind = 'hours'),
-- A list is null where its values follow from the others.
filled AS (SELECT * REPLACE (coalesce(first, 0) AS first, coalesce(last, first, 0) AS last) FROM stored WHERE count > 0)
SELECT metric, job, instance, labels, to_timestamp(ceil(epoch(last_ts) / 3600) * 3600) AS hour_end,
       sum(count) AS count, arg_min(first, last_ts) AS first, arg_max(last, last_ts) AS last,
       min(coalesce(min, least(first, last))) AS min, max(coalesce(max, greatest(first, last))) AS max,
       sum(coalesce(sum, first * count)) AS sum
FROM filled GROUP BY ALL;
