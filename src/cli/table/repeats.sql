WITH rivals AS (SELECT unnest(from_json(@RIVALS@, '[{"winner": "VARCHAR", "loser": "VARCHAR"}]'), max_depth := 2)),
contested AS NOT MATERIALIZED (
  SELECT c.metric, c.block, c.series_id, c.timeline_id, c.min_ts, c.max_ts, s.labels, s.spans
  FROM stored(@RIVAL_ROWS@) c
  JOIN series_with_deletes(@RIVAL_SERIES@) s ON s.metric = c.metric AND s.block = c.block AND s.series_id = c.series_id),
timelines AS (SELECT block, timeline_id, ts FROM stored(@RIVAL_TIMELINES@)),
-- DISTINCT keeps the planner from comparing timestamps before labels.
matched AS (
  SELECT DISTINCT l.metric, l.block, l.series_id, l.timeline_id, winner, w.timeline_id AS winner_timeline, w.spans
  FROM rivals
  JOIN contested l ON l.block = loser
  JOIN contested w ON w.block = winner AND w.metric = l.metric AND w.labels = l.labels AND w.min_ts <= l.max_ts AND l.min_ts <= w.max_ts),
shared AS (
  SELECT m.metric, m.block, m.series_id, m.timeline_id,
         list_filter(list_intersect(l.ts, w.ts), lambda t: NOT is_touched(m.spans, t, t)) AS ts
  FROM matched m
  JOIN timelines l ON l.block = m.block AND l.timeline_id = m.timeline_id
  JOIN timelines w ON w.block = m.winner AND w.timeline_id = m.winner_timeline)
SELECT metric, block, series_id, timeline_id, flatten(list(ts)) AS ts FROM shared WHERE len(ts) > 0 GROUP BY ALL
