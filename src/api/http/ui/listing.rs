//! Lists the files of `ui/` that a node serves. `build.rs` includes this file too, so it uses only `std`.

use std::io;
use std::path::Path;

const SERVED_EXTENSIONS: [&str; 4] = ["js", "css", "svg", "txt"];
/// Directories for development only.
const SKIPPED_DIRECTORIES: [&str; 3] = ["tests", "tools", "node_modules"];

/// Returns the sorted paths, relative to `root`, of the page and its assets.
pub(super) fn served_files(root: &Path) -> io::Result<Vec<String>> {
    let (mut files, mut directories) = (Vec::new(), vec![String::new()]);
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') || SKIPPED_DIRECTORIES.contains(&name.as_str()) {
                continue;
            }
            let path = format!("{directory}{name}");
            let is_asset = name.rsplit_once('.').is_some_and(|(_, extension)| SERVED_EXTENSIONS.contains(&extension));
            if entry.file_type()?.is_dir() {
                directories.push(format!("{path}/"));
            } else if is_asset || path == "index.html" {
                files.push(path);
            }
        }
    }
    files.sort();
    Ok(files)
}
