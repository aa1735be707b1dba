//! The files of the web UI, which `build.rs` embeds.
//!
//! With the feature `testkit`, the directory in `METROLITH_UI_DIR` replaces them and is read for each request, so that
//! a changed page needs no rebuild.
//!
//! *Invariants:* a request can only select a listed file; its path never reaches the file system.
//!
//! *Not here:* which files belong to the UI (`listing`).

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::http::reply::ApiError;
use metrolith_model::cold::CollectTree;

/// The path below `ui/` and the content of each file.
static EMBEDDED_FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/ui_files.rs"));

static EMBEDDED: LazyLock<Arc<Assets>> = LazyLock::new(|| {
    let files = EMBEDDED_FILES.iter().map(|(path, content)| ((*path).to_owned(), Bytes::from_static(content)));
    Arc::new(Assets::new(files.collect_tree()))
});

/// One version of all files.
pub(super) struct Assets {
    /// Changes with the name or content of any file.
    pub hash: String,
    files: BTreeMap<String, Bytes>,
}

impl Assets {
    fn new(files: BTreeMap<String, Bytes>) -> Self {
        let parts = files.iter().flat_map(|(path, content)| [path.as_bytes(), &content[..]]);
        let hash = parts.fold(0, |hash, part| xxh3_64_with_seed(part, hash));
        Self { hash: format!("{hash:016x}"), files }
    }

    /// The files to serve now.
    pub(super) async fn current() -> Result<Arc<Self>, ApiError> {
        #[cfg(any(test, feature = "testkit"))]
        if let Some(dir) = std::env::var_os("METROLITH_UI_DIR") {
            return Self::read(dir.into()).await.map(Arc::new);
        }
        Ok(Arc::clone(&EMBEDDED))
    }

    #[cfg(any(test, feature = "testkit"))]
    async fn read(dir: std::path::PathBuf) -> Result<Self, ApiError> {
        use std::io;

        use crate::http::reply::ErrorType;

        let context = format!("read the web UI from {} (METROLITH_UI_DIR)", dir.display());
        let read_all = move || {
            let read = |path: String| std::fs::read(dir.join(&path)).map(|content| (path, Bytes::from(content)));
            super::listing::served_files(&dir)?.into_iter().map(read).collect_tree::<io::Result<_>>().map(Self::new)
        };
        let assets = metrolith_env::work::run_blocking(read_all).await.unwrap_or_else(|e| Err(io::Error::other(e)));
        assets.map_err(|e| ApiError::new(ErrorType::Internal, format!("{context}: {e}")))
    }

    pub(super) fn get(&self, path: &str) -> Option<Bytes> {
        self.files.get(path).cloned()
    }
}
