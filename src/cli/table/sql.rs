//! `metrolith table sql`: prints the DuckDB statements that create views of a table.
//!
//! *Invariants:* the views have the samples of one version of the table, without those that lose against a block of a
//! lower rank. They hide what the deletes of that version hide, and what later ones cover.
//!
//! *Not here:* the ranks (`store::catalog::Block::rank`), removing such samples from the files (`compact`).

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::ensure;
use object_store::path::Path;
use serde_json::{Value, json};

use super::{BucketTables, DEFAULT_BUCKET};
use metrolith_catalog::store::catalog::{Block, Delete, TableSnapshot};
use metrolith_catalog::store::layout;
use metrolith_ingest::compact::repeats::{Pair, rivals};
use metrolith_storage::block::StoredName;

/// `@NAME@` stands for a value.
const VIEWS: &str = include_str!("views.sql");
const REPEATS: &str = include_str!("repeats.sql");
/// DuckDB opens the files of a view even where it can tell that the view is empty.
const NO_REPEATS: &str =
    "SELECT '' AS metric, '' AS block, 0 AS series_id, 0 AS timeline_id, []::TIMESTAMPTZ[] AS ts WHERE false";

pub(super) const EXAMPLES: &str = "\
Examples:
  metrolith table sql --bucket history --tenant team-1 >views.sql
  duckdb -init views.sql -c \"SELECT ts, value FROM points WHERE metric = 'up' LIMIT 10\"

The views `points` and `histograms` have a row per sample, `series` per series and block, and `hours` per series and hour
of the rollups. They read the files that the table has now, so print them again to see newer samples. Later deletes
apply at once. For an object store, DuckDB needs its own extension and credentials.";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Bucket: a directory, s3://BUCKET/PREFIX, gs://… or az://…; credentials from the usual environment variables
    #[arg(long, value_name = "URL", default_value = DEFAULT_BUCKET)]
    bucket: String,
    /// Tenant that owns the table
    #[arg(long, default_value = "anonymous")]
    tenant: String,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<String> {
    let (tables, tenant) = (BucketTables::new(&args.bucket)?, &args.tenant);
    let dir = tables.table_of(tenant).await?;
    let table = tables.latest(&dir).await?;
    ensure!(
        !table.blocks().is_empty(),
        "the table of tenant {tenant:?} has no samples: `metrolith cluster flush` writes the recent ones to it"
    );
    let views = views(tables.bucket.url(), &table);
    Ok(format!(
        "-- DuckDB views of tenant {tenant:?}, at version {} of its table.\n{views}",
        table.version().unwrap_or(0)
    ))
}

fn views(bucket_url: &str, table: &TableSnapshot) -> String {
    let (blocks, pairs) = (table.blocks(), rivals(table, &|_| true, &|_| true));
    let contested = BTreeSet::from_iter(pairs.iter().flatten().map(|block| &block.name));
    let of_blocks = blocks.iter().flat_map(|block| block.files.iter().map(move |file| (block, file)));
    let files = |kinds: &[&str], only_contested: bool| {
        let wanted = of_blocks.clone().filter(|(block, file)| {
            kinds.contains(&file.kind.as_str()) && (!only_contested || contested.contains(&block.name))
        });
        let keys = Vec::from_iter(wanted.map(|(_, file)| file.key.clone()));
        // DuckDB refuses an empty list. The views pass over a file of another kind.
        list(bucket_url, if keys.is_empty() { vec![blocks[0].files[0].key.clone()] } else { keys })
    };
    let of_deletes = table.deletes().iter().map(|delete| delete.file.key(table.dir()));
    let all = of_blocks.clone().map(|(_, file)| file.key.clone()).chain(of_deletes);
    let delete = |delete: &Arc<Delete>| {
        let pending = blocks.iter().filter(|block| delete.hides_in(&block.tags));
        json!({"tags": json!(delete.action())["tags"], "blocks": Vec::from_iter(pending.map(|block| column_of(block)))})
    };
    let pair = |[winner, loser]: &Pair| json!({"winner": column_of(winner), "loser": column_of(loser)});
    let version = table.version().unwrap_or(0);
    let value = |name: &str| match name {
        "ALL" => list(bucket_url, all.clone()),
        "SERIES" => files(&["series", "rollup_series"], false),
        "TIMELINES" => files(&["timelines"], false),
        "SAMPLES" => files(&["samples"], false),
        "HISTOGRAMS" => files(&["histograms"], false),
        "HOURS" => files(&["hours"], false),
        "HOUR_TIMELINES" => files(&["hour_timelines"], false),
        "RIVAL_SERIES" => files(&["series"], true),
        "RIVAL_TIMELINES" => files(&["timelines"], true),
        "RIVAL_ROWS" => files(&["samples", "histograms"], true),
        "RIVALS" => string(&Value::from_iter(pairs.iter().map(pair)).to_string()),
        "DELETES" => string(&Value::from_iter(table.deletes().iter().map(delete)).to_string()),
        "LOG" => later_entries(&pattern(bucket_url, layout::log(table.dir()).as_ref()), version),
        "VERSION" => version.to_string(),
        _ => unreachable!("BUG: the views have no value {name}"),
    };
    let template = VIEWS.replace("@REPEATS@", if pairs.is_empty() { NO_REPEATS } else { REPEATS });
    // One pass, because a selector or a path may look like a placeholder.
    template
        .split('@')
        .zip([false, true].into_iter().cycle())
        .map(|(part, is_name)| if is_name { value(part) } else { part.to_owned() })
        .collect()
}

/// Globs for the entries of a log after `version`, for far longer than views last. DuckDB would read the earlier ones
/// before it applied a filter.
fn later_entries(log: &str, version: u64) -> String {
    let (digits, places) = (format!("{version:020}"), version.to_string().len().max(5) + 1);
    let from_place = |at: usize| {
        let next = digits.as_bytes()[at] - b'0' + 1;
        (next <= 9)
            .then(|| string(&format!("{log}/{}[{next}-9]{}.json", &digits[..at], "?".repeat(digits.len() - at - 1))))
    };
    format!(
        "[{}]",
        Vec::from_iter((digits.len().saturating_sub(places)..digits.len()).filter_map(from_place)).join(", ")
    )
}

/// The value of the column `block` in the files of a block.
fn column_of(block: &Block) -> &str {
    StoredName::parse(&block.name).map_or(&block.name.0, |stored| stored.name)
}

fn list(bucket_url: &str, keys: impl IntoIterator<Item = Path>) -> String {
    let files = Vec::from_iter(keys.into_iter().map(|key| string(&pattern(bucket_url, key.as_ref()))));
    format!("[\n  {}\n]", files.join(",\n  "))
}

/// The glob that matches exactly this key.
fn pattern(bucket_url: &str, key: &str) -> String {
    let root = bucket_url.strip_prefix("file://").unwrap_or(bucket_url).trim_end_matches('/');
    format!("{root}/{key}").replace('[', "[[]").replace('*', "[*]").replace('?', "[?]")
}

fn string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_neither_sql_nor_a_pattern() {
        assert_eq!(string(&pattern("file:///it's [a]*?", "k")), "'/it''s [[]a][*][?]/k'");
        assert_eq!(string(&pattern("s3://b/p/", "k")), "'s3://b/p/k'");
    }
}
