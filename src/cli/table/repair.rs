//! `metrolith table repair`: finds and reverts commits that other tools made to tables.
//!
//! *Invariants:* nothing changes without `--yes`. A table is never reverted if files that the other tool replaced are
//! gone from the bucket, because that tool's files are then the only copy of their samples.

use anyhow::bail;
use serde::Serialize;

use super::{BucketTables, RepairArgs, TableFormat};
use crate::cli::columns::printable;
use metrolith_catalog::store::catalog::foreign::{self, ForeignChanges};
use metrolith_catalog::store::layout::TableDir;

/// A table that another tool has written to.
#[derive(Debug, Serialize)]
struct RepairReport {
    tenant: String,
    commits: Vec<CommitReport>,
    /// Files that `commits` added: the other tool's copies of the samples, unused once the commits are reverted.
    added_files: Vec<String>,
    /// Metrolith files that these commits removed and that are no longer in the bucket.
    lost_files: Vec<String>,
    /// Whether the commits were reverted.
    taken_back: bool,
}

#[derive(Debug, Serialize)]
struct CommitReport {
    version: u64,
    writer: String,
    /// One of the files that the commit added or removed; `None` if it changed no files.
    file: Option<String>,
}

pub(super) async fn run(args: &RepairArgs) -> anyhow::Result<String> {
    if args.yes {
        crate::cli::ownership::write_to_bucket(&args.bucket_args.bucket)?;
    }
    let bucket_tables = BucketTables::new(&args.bucket_args.bucket)?;
    let tables = match &args.tenant {
        Some(name) => vec![bucket_tables.table_of(name).await?],
        None => bucket_tables.all().await?,
    };
    let mut found = Vec::new();
    for dir in tables {
        let foreign = foreign::find(&bucket_tables.bucket, &dir).await?;
        if !foreign.commits.is_empty() {
            found.push(repair(&bucket_tables, &dir, foreign, args.yes).await?);
            continue;
        }
        // Load the table, so that other damage to its catalog is reported as an error.
        bucket_tables.tables.latest(&dir).await?;
    }
    if args.bucket_args.format == TableFormat::Json {
        return Ok(serde_json::to_string_pretty(&found)? + "\n");
    }
    if found.is_empty() {
        return Ok("no other tool has written into these tables\n".to_owned());
    }
    Ok(found.iter().map(RepairReport::text).collect())
}

async fn repair(
    bucket_tables: &BucketTables,
    dir: &TableDir,
    foreign: ForeignChanges,
    should_apply: bool,
) -> anyhow::Result<RepairReport> {
    if should_apply && let Some(first) = foreign.lost.first() {
        bail!(
            "the table of tenant {} cannot be repaired: {} files that another tool removed from it are gone from the \
             bucket, the first is {first}. Restore them from a backup and run this command again",
            dir.tenant(),
            foreign.lost.len()
        );
    }
    if should_apply {
        foreign::undo(&bucket_tables.bucket, dir, &foreign).await?;
    }
    let commits = foreign.commits.into_iter();
    Ok(RepairReport {
        tenant: dir.tenant().to_string(),
        commits: commits.map(|c| CommitReport { version: c.version, writer: c.writer, file: c.file }).collect(),
        added_files: foreign.added,
        lost_files: foreign.lost,
        taken_back: should_apply,
    })
}

impl RepairReport {
    fn text(&self) -> String {
        let mut text = format!("table of tenant {}\n", self.tenant);
        for CommitReport { version, writer, file } in &self.commits {
            let changes = if file.is_some() { "" } else { ", no files changed" };
            text += &format!("  version {version}, written by {}{changes}\n", printable(writer));
        }
        text += &match (self.taken_back, self.lost_files.len()) {
            (true, _) => format!(
                "  reverted; {} files they added remain in the bucket and can be deleted\n",
                self.added_files.len()
            ),
            (false, 0) => "  nothing was changed: revert these versions with --yes\n".to_owned(),
            (false, lost) => {
                format!("  cannot be reverted: {lost} files that they replaced are gone from the bucket\n")
            }
        };
        text
    }
}
