//! `metrolith table sql`: prints the DuckDB statements that create views of a table.

use anyhow::ensure;

use super::{BucketTables, DEFAULT_BUCKET};

/// `$FILES` stands for the list of files.
const VIEWS: &str = include_str!("views.sql");

pub(super) const EXAMPLES: &str = "\
Examples:
  metrolith table sql --bucket history --tenant team-1 >views.sql
  duckdb -init views.sql -c \"SELECT ts, value FROM points WHERE metric = 'up' LIMIT 10\"

The view `points` has a row per sample, `series` per series and block, and `hours` per series and hour of the rollups.
They read the files that the table has now, so print them again to see newer samples. For an object store, DuckDB needs
its own extension and credentials.";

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
    if table.blocks().iter().any(|block| block.has_pending_deletes()) {
        eprintln!("warning: the views show deleted samples, because their blocks have not been rewritten yet");
    }
    let of_blocks = table.blocks().iter().flat_map(|block| &block.files).map(|file| file.key.clone());
    let keys = of_blocks.chain(table.deletes().iter().map(|delete| delete.file.key(&dir)));
    let files: Vec<String> = keys.map(|key| literal(tables.bucket.url(), key.as_ref())).collect();
    let (version, views) = (table.version().unwrap_or(0), VIEWS.replace("$FILES", &files.join(",\n  ")));
    Ok(format!("-- DuckDB views of tenant {tenant:?}, at version {version} of its table.\n{views}"))
}

/// The SQL string for exactly this file. DuckDB reads a path as a glob.
fn literal(bucket_url: &str, key: &str) -> String {
    let root = bucket_url.strip_prefix("file://").unwrap_or(bucket_url).trim_end_matches('/');
    let pattern = format!("{root}/{key}").replace('[', "[[]").replace('*', "[*]").replace('?', "[?]");
    format!("'{}'", pattern.replace('\'', "''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_neither_sql_nor_a_pattern() {
        assert_eq!(literal("file:///it's [a]*?", "k"), "'/it''s [[]a][*][?]/k'");
        assert_eq!(literal("s3://b/p/", "k"), "'s3://b/p/k'");
    }
}
