//! `metrolith table history`: lists the commits of a table.

use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt};
use serde::Serialize;

use super::{BucketArgs, BucketTables, TableFormat};
use crate::cli::columns::aligned;
use crate::cli::units;
use metrolith_catalog::store::catalog::history::{self, PastCommit, UNDONE_DELETE};
use metrolith_catalog::store::catalog::tables::newest_version;
use metrolith_model::cold::CollectTree;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    #[command(flatten)]
    bucket_args: BucketArgs,
    /// Tenant that owns the table
    #[arg(long, default_value = "anonymous")]
    tenant: String,
    /// Read at most this many commits
    #[arg(long, value_name = "N", default_value = "1000")]
    limit: usize,
}

#[derive(Serialize)]
struct Row {
    version: u64,
    time: Option<i64>,
    cause: &'static str,
    added_bytes: u64,
    removed_bytes: u64,
    selectors: Vec<String>,
    /// The version of the delete that the commit undoes.
    #[serde(skip_serializing_if = "Option::is_none")]
    undoes: Option<u64>,
    /// The version of the commit that has undone this delete.
    #[serde(skip_serializing_if = "Option::is_none")]
    undone_by: Option<u64>,
}

pub(super) async fn run(args: &Args) -> anyhow::Result<String> {
    let tables = BucketTables::new(&args.bucket_args.bucket)?;
    let dir = tables.table_of(&args.tenant).await?;
    let newest = newest_version(&tables.bucket, &dir).await?.unwrap_or(0);
    let (mut commits, mut rows) =
        (history::backwards(&tables.bucket, &dir, newest, |_| None).take(args.limit), Vec::<Row>::new());
    let mut lacking = 0;
    while let Some(commit) = commits.try_next().await? {
        lacking += u64::from(commit.is_none());
        rows.extend(commit.as_ref().map(row_of).transpose()?);
    }
    if lacking > 0 {
        eprintln!(
            "note: the log lacks {lacking} of these commits. Old ones expire, and a backup or its copy has none from \
             before the backup. Deletes among them stay in effect, and cannot be undone: use `metrolith restore \
             --tenant` with --at an earlier backup"
        );
    }
    let undone: BTreeMap<u64, u64> = rows.iter().filter_map(|row| Some((row.undoes?, row.version))).collect_tree();
    for row in &mut rows {
        row.undone_by = undone.get(&row.version).copied();
    }
    if args.bucket_args.format == TableFormat::Json {
        return Ok(serde_json::to_string_pretty(&rows)? + "\n");
    }
    eprintln!("the table of tenant {} (--tenant)", dir.tenant());
    let mut lines = vec![["VERSION", "TIME", "CAUSE", "ADDED", "REMOVED", "SELECTORS"].map(str::to_owned).to_vec()];
    for Row { version, time, cause, added_bytes, removed_bytes, mut selectors, undoes, undone_by } in rows {
        selectors.extend(undone_by.map(|undo| format!("(undone by {undo})")));
        let what = undoes.map_or_else(|| selectors.join(" "), |delete| format!("(undoes {delete})"));
        let (time, [added, removed]) =
            (time.map(units::time).unwrap_or_default(), [added_bytes, removed_bytes].map(units::bytes));
        lines.push(vec![version.to_string(), time, cause.to_owned(), added, removed, what]);
    }
    Ok(aligned(&lines))
}

fn row_of(commit: &PastCommit) -> anyhow::Result<Row> {
    Ok(Row {
        version: commit.version,
        time: commit.time_ms(),
        cause: commit.cause(),
        undoes: commit.transaction(UNDONE_DELETE),
        undone_by: None,
        added_bytes: commit.adds().map(|add| add.size.unsigned_abs()).sum(),
        removed_bytes: commit.removes().filter_map(|remove| remove.size).map(i64::unsigned_abs).sum(),
        selectors: commit.delete().map_err(anyhow::Error::msg)?.map(|delete| delete.selectors).unwrap_or_default(),
    })
}
