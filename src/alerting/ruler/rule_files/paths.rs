//! Expands the patterns of `rule_files`.
//!
//! *Invariants:* a file is listed once, however many links lead to it. Its path is part of its groups' identity, so the
//! path is one that outlasts an update of the volume.
//!
//! *Not here:* reading the files (`rule_files`).

use std::collections::HashSet;
use std::path::{Component, Path, PathBuf};

use metrolith_model::cold::ColdSort;

/// Returns the sorted paths of the files.
pub(super) fn expand(patterns: &[String]) -> Result<Vec<PathBuf>, String> {
    let mut paths = Vec::new();
    for pattern in patterns {
        if !pattern.contains(['*', '?', '[']) && !Path::new(pattern).is_file() {
            // A literal path must exist. Keep it, so that reading it reports the error.
            paths.push(PathBuf::from(pattern));
            continue;
        }
        let found = glob::glob(pattern).map_err(|e| format!("{pattern:?}: {e}"))?.filter_map(Result::ok);
        paths.extend(found.filter(|path| !path.is_dir()).filter_map(|path| stable_path(path, Path::new(pattern))));
    }
    // Tools such as git-sync link to a hidden directory whose name changes, so prefer the link.
    paths.sort_by_cached_key(|path| (path.components().filter(|part| starts_with(*part, ".")).count(), path.clone()));
    paths.dedup();
    let mut seen = HashSet::new();
    paths.retain(|path| seen.insert(path.canonicalize().unwrap_or_else(|_| path.clone())));
    paths.cold_sort();
    Ok(paths)
}

fn starts_with(part: Component<'_>, prefix: &str) -> bool {
    matches!(part, Component::Normal(name) if name.as_encoded_bytes().starts_with(prefix.as_bytes()))
}

/// Kubernetes keeps a volume's files in `..TIMESTAMP`, links `..data` to that, and links each file to `..data`. If a
/// wildcard has matched one of these directories, returns the file's own link. A deleted file has none.
fn stable_path(path: PathBuf, pattern: &Path) -> Option<PathBuf> {
    let is_internal = |part: Component<'_>| starts_with(part, "..") && pattern.components().all(|named| named != part);
    if !path.components().any(is_internal) {
        return Some(path);
    }
    Some(path.components().filter(|part| !is_internal(*part)).collect::<PathBuf>()).filter(|link| link.is_file())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_volume_is_listed_once_even_during_an_update() {
        let dir = tempfile::tempdir().unwrap();
        let at = |path: &str| dir.path().join(path);
        for file in ["map/..1/a.yml", "map/..1/deleted.yml", "map/..2/a.yml", "git/.worktrees/1/a.yml"] {
            std::fs::create_dir_all(at(file).parent().unwrap()).unwrap();
            std::fs::write(at(file), "").unwrap();
        }
        for (target, link) in [("..2", "map/..data"), ("..data/a.yml", "map/a.yml"), (".worktrees/1", "git/head")] {
            symlink(target, at(link)).unwrap();
        }
        for (pattern, expected) in [
            ("map/**/*.yml", "map/a.yml"),
            ("map/*", "map/a.yml"),
            ("map/*/*.yml", "map/a.yml"),
            ("map/..data/*.yml", "map/..data/a.yml"),
            ("git/**/*.yml", "git/head/a.yml"),
        ] {
            assert_eq!(expand(&[at(pattern).display().to_string()]), Ok(vec![at(expected)]), "{pattern}");
        }
    }
}
