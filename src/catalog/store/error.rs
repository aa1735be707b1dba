//! Errors of the bucket and its tables.
//!
//! *Invariants:* every message names the affected bucket, key, table or directory.
//!
//! *Not here:* retrying a request (`bucket`), retrying the write of a table version for hours (`meta::copier`).

use super::catalog::ForeignCommit;
use metrolith_model::TenantId;
use metrolith_model::error::{HasKind, Kind, root_cause};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A bucket URL that cannot be opened.
    #[error("open bucket {url:?}: {reason}")]
    Url {
        /// The URL as configured.
        url: String,
        reason: String,
    },
    #[error("no bucket at {url}: there is no such directory. Check the path, and that its disk is mounted")]
    NoDirectory { url: String },
    /// The start-up check of the bucket (`Bucket::probe`) failed.
    #[error("bucket {url} cannot be {step}: {source}")]
    Probe {
        url: String,
        /// The failed step, as a past participle such as "written".
        step: &'static str,
        #[source]
        source: Box<Error>,
    },
    /// A request was rejected or received no response, even after retries.
    #[error("{operation} {key}: {}", root_cause(.source))]
    Bucket {
        /// The failed operation, such as `put`, `get`, `list` or `delete`.
        operation: &'static str,
        /// The key or prefix.
        key: String,
        #[source]
        source: object_store::Error,
    },
    /// Stored bytes differ from those committed in meta, or violate the format.
    #[error("{key} is damaged: {reason}")]
    Corrupt { key: String, reason: String },
    /// The requested table version does not exist.
    #[error(
        "table of tenant {tenant} has no version {version}, and no intact checkpoint that replaces it: see \
         \"A damaged table\" in docs/backup.md"
    )]
    NoVersion { tenant: TenantId, version: u64 },
    /// Another tool changed a table. The files that it removed still hold the tenant's data.
    #[error(
        "another tool changed the table of tenant {tenant}: {commit}. Inspect and revert the change with \
         `metrolith table repair --bucket {bucket} --tenant {tenant}`"
    )]
    Foreign {
        tenant: TenantId,
        /// URL of the table's bucket.
        bucket: String,
        /// The first commit of that tool.
        commit: ForeignCommit,
    },
    /// The local cache directory cannot be used.
    #[error("open cache in {path}: {reason}")]
    Cache { path: String, reason: String },
}

impl Error {
    pub fn bucket(operation: &'static str, key: impl ToString, source: object_store::Error) -> Self {
        Self::Bucket { operation, key: key.to_string(), source }
    }

    pub(crate) fn corrupt(key: impl ToString, reason: impl ToString) -> Self {
        Self::Corrupt { key: key.to_string(), reason: reason.to_string() }
    }

    /// Whether stored data is missing or corrupt, so that a retry would not help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::NoVersion { .. })
    }

    /// Whether the requested object or table version does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Bucket { source: object_store::Error::NotFound { .. }, .. } | Self::NoVersion { .. })
    }
}

impl HasKind for Error {
    fn kind(&self) -> Kind {
        match self {
            Self::Url { .. } | Self::NoDirectory { .. } => Kind::Invalid,
            Self::Bucket { source: object_store::Error::NotFound { .. }, .. } | Self::NoVersion { .. } => {
                Kind::NotFound
            }
            Self::Bucket { .. } | Self::Probe { .. } => Kind::Unavailable,
            Self::Corrupt { .. } | Self::Foreign { .. } => Kind::Corrupt,
            Self::Cache { .. } => Kind::Invalid,
        }
    }
}
