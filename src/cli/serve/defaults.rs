//! The defaults that the container image and Prometheus' flags change. A file, a variable and a flag override them.
//!
//! *Invariants:* no default leads a node away from a data directory that it has used, or among the files of Prometheus.
//!
//! *Not here:* the built-in defaults (`config::settings`).

use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::prometheus::Flags;
use super::swap::{has_prometheus_data, is_swap};
use crate::node::{is_data_dir, is_watched};
use metrolith_catalog::store::layout::OWNER;
use metrolith_config::environment::Variables;
use metrolith_config::storage::Adoption;
use metrolith_config::{Config, Error};

/// The variables with which an image changes a default.
const VARIABLES: [(&str, &str); 3] = [
    ("data_dir", "METROLITH_DEFAULT_DATA_DIR"),
    ("http", "METROLITH_DEFAULT_HTTP"),
    ("grpc", "METROLITH_DEFAULT_GRPC"),
];
pub(super) const PROMETHEUS_PORT: u16 = 9090;
/// The volume and working directory of Prometheus' image.
const PROMETHEUS_VOLUME: &str = "/prometheus";
const PROMETHEUS_FILE: &str = "/etc/prometheus/prometheus.yml";
/// A node's directory within that of Prometheus, which ignores it.
const SUBDIRECTORY: &str = "metrolith";

fn is_image(variables: Variables<'_>) -> bool {
    variables(VARIABLES[0].1).is_some()
}

fn is_mounted(dir: &Path) -> bool {
    let device = |path: &Path| path.ancestors().find_map(|dir| dir.metadata().ok()).map(|found| found.dev());
    device(dir) != device(Path::new("/"))
}

/// Returns the volume that a container has where Prometheus' image has its own, unless the node lives elsewhere.
pub(super) fn given_volume(variables: Variables<'_>) -> Option<&'static Path> {
    let (own, volume) = (variables(VARIABLES[0].1)?, Path::new(PROMETHEUS_VOLUME));
    (is_mounted(volume) && !is_data_dir(Path::new(&own)) && !is_data_dir(&Config::default().data_dir)).then_some(volume)
}

/// Replaces the image's default command, whose flags are `own`, by that of Prometheus' image.
pub(super) fn replace_command(
    own: &mut Vec<(String, String)>,
    flags: &mut Flags,
    volume: &Path,
    variables: Variables<'_>,
) {
    let is_given = |(key, name): (&str, &str)| variables(name).is_some_and(|text| own.contains(&(key.into(), text)));
    if !flags.are_given && own.len() == VARIABLES.len() && VARIABLES.into_iter().all(is_given) {
        own.clear();
        let config_file = Some(PathBuf::from(PROMETHEUS_FILE)).filter(|file| file.exists());
        *flags = Flags { are_given: true, config_file, tsdb_path: Some(volume.to_owned()), ..Flags::default() };
    }
}

/// Gives a command line of Prometheus its default `--storage.tsdb.path`: where it has stored, or the `volume`.
pub(super) fn find_tsdb(flags: &mut Flags, volume: Option<&Path>) {
    if flags.are_given && flags.tsdb_path.is_none() {
        let is_used = |dir: &Path| has_prometheus_data(dir) || is_data_dir(&dir.join(SUBDIRECTORY));
        let data = volume.unwrap_or(Path::new(".")).join("data");
        flags.tsdb_path = if is_used(&data) { Some(data) } else { volume.map(Path::to_owned) };
    }
}

/// Returns `config` with the changed defaults.
pub(super) fn apply(mut config: Config, flags: &Flags, variables: Variables<'_>) -> Result<Config, Error> {
    // An earlier image ran with the built-in defaults whenever it had arguments.
    if !is_data_dir(&config.data_dir) {
        for (key, name, text) in VARIABLES.into_iter().filter_map(|(key, name)| Some((key, name, variables(name)?))) {
            config.set(key, &text).map_err(|message| Error::Variable { name: name.to_owned(), message })?;
        }
    }
    if flags.config_file.is_some() {
        config.http = SocketAddr::new(config.http.ip(), PROMETHEUS_PORT);
    }
    match &flags.tsdb_path {
        Some(path) if is_data_dir(path) => config.data_dir.clone_from(path),
        Some(path) if !is_data_dir(&config.data_dir) => {
            // The node stays inside when Prometheus' files are deleted.
            let inside = path.join(SUBDIRECTORY);
            config.data_dir = if has_prometheus_data(path) || is_data_dir(&inside) { inside } else { path.clone() };
        }
        _ => {}
    }
    Ok(config)
}

/// Refuses to store in the image's mount point for Prometheus' volume if nothing is mounted there.
pub(super) fn check_mount(config: &Config, variables: Variables<'_>) -> Result<(), Error> {
    let dir = &config.data_dir;
    if is_image(variables) && dir.starts_with(PROMETHEUS_VOLUME) && !is_data_dir(dir) && !is_mounted(dir) {
        let message = format!("{dir:?} would be lost with the container: mount a volume at {PROMETHEUS_VOLUME}");
        return Err(Error::InvalidSetting { key: "data_dir".into(), message });
    }
    Ok(())
}

/// Refuses a flag that promises reloads for a file whose changes the node would not notice.
pub(super) fn check_reloads(flags: &Flags, file: Option<&Path>) -> Result<(), Error> {
    let Some(flag) = flags.auto_reload.filter(|_| !file.is_some_and(is_watched)) else { return Ok(()) };
    let message = "only a file in a ConfigMap or Secret is watched: remove the flag, and send SIGHUP after a change";
    Err(Error::Flag { flag: flag.trim_start_matches('-').into(), message: message.into() })
}

/// Warns of the flags that mean less than in Prometheus, because of how the node began.
pub(super) fn unadopted(config: &Config, flags: &Flags, adoption: Adoption) -> Vec<String> {
    let mut warnings = Vec::new();
    let has_size = flags.settings.iter().any(|(key, _)| key == "limits.retention_size");
    if has_size && config.limits.rollups && !adoption.spares_rollups {
        warnings.push("rollups count towards --storage.tsdb.retention.size: see --limits-rollups".into());
    }
    warnings
}

/// Refuses a data directory that is Prometheus' or a bucket, and returns what the user of Prometheus' flags must know.
pub(super) fn check(config: &Config, flags: &Flags) -> Result<Vec<String>, Error> {
    let (data_dir, mut warnings) = (&config.data_dir, Vec::new());
    let import = |path: &Path| {
        let url = format!("http://127.0.0.1:{}", config.http.port());
        // The log would escape double quotes.
        let path = path.display().to_string().replace('\'', "'\\''");
        let first = if config.enable_admin_api { "" } else { "start with --enable-admin-api and " };
        format!("To take over its history, {first}run once: metrolith import --url {url} '{path}'")
    };
    if has_prometheus_data(data_dir) && !is_data_dir(data_dir) {
        let message =
            format!("{data_dir:?} holds Prometheus' data: choose another with --data-dir. {}", import(data_dir));
        return Err(Error::InvalidSetting { key: "data_dir".into(), message });
    }
    let has_default_bucket = config.bucket.is_empty() || config.bucket == config.default_bucket()?;
    if has_default_bucket && data_dir.join(OWNER).exists() && !is_data_dir(data_dir) {
        let message =
            format!("{data_dir:?} is a bucket or a backup: name it with --bucket, and choose another --data-dir");
        return Err(Error::InvalidSetting { key: "data_dir".into(), message });
    }
    let is_swap = is_swap(config, flags.tsdb_path.as_deref());
    if let Some(path) = flags.tsdb_path.as_ref().filter(|path| *path != data_dir && !is_swap) {
        let unused = format!("--storage.tsdb.path {path:?} stays as it is, and this node stores in {data_dir:?}");
        warnings.push(if has_prometheus_data(path) { format!("{unused}. {}", import(path)) } else { unused });
    }
    if flags.config_file.is_some() && !config.limits.has_retention() {
        warnings.push("samples never expire, where Prometheus keeps 15 days: see --storage.tsdb.retention.time".into());
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory with a node, with Prometheus' data, or with nothing.
    fn directory(root: &Path, name: &str, file: Option<&str>) -> PathBuf {
        let dir = root.join(name);
        if let Some(file) = file.map(|file| dir.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "{}").unwrap();
        }
        dir
    }

    const NODE: Option<&str> = Some("node.json");
    const BLOCK: Option<&str> = Some("01ARZ3NDEKTSV4RRFFQ69G5FAV/meta.json");

    #[test]
    fn a_restored_bucket_is_no_data_directory_unless_it_is_also_the_bucket() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join(OWNER)).unwrap();
        let mut config = Config { data_dir: dir.path().to_owned(), ..Config::default() };
        assert!(check(&config, &Flags::default()).unwrap_err().to_string().contains("is a bucket"));
        config.bucket = format!("file://{}", dir.path().display());
        assert!(check(&config, &Flags::default()).is_ok());
    }

    #[test]
    fn the_node_stays_in_its_directory_and_out_of_prometheus() {
        for (in_default, in_tsdb, expected, warning) in [
            (None, None, "tsdb", ""),
            (None, NODE, "tsdb", ""),
            (NODE, NODE, "tsdb", ""),
            (NODE, None, "data", "stays as it is"),
            (NODE, BLOCK, "data", "metrolith import --url http://127.0.0.1:9009 '"),
            (None, BLOCK, "tsdb/metrolith", ""),
            (None, Some("chunks_head/000001"), "tsdb/metrolith", ""),
            (None, Some("metrolith/node.json"), "tsdb/metrolith", "stays as it is"),
        ] {
            let root = tempfile::tempdir().unwrap();
            let (default, tsdb) = (directory(root.path(), "data", in_default), directory(root.path(), "tsdb", in_tsdb));
            let flags = Flags { tsdb_path: Some(tsdb), ..Flags::default() };
            let config = apply(Config { data_dir: default, ..Config::default() }, &flags, &|_| None).unwrap();
            assert_eq!(config.data_dir, root.path().join(expected), "{in_default:?} {in_tsdb:?}");
            let warnings = check(&config, &flags).unwrap().concat();
            assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty(), "{warnings}");
        }
        let root = tempfile::tempdir().unwrap();
        let config = Config { data_dir: directory(root.path(), "data", BLOCK), ..Config::default() };
        assert!(check(&config, &Flags::default()).unwrap_err().to_string().contains("holds Prometheus' data"));
    }

    #[test]
    fn automatic_reloads_need_a_file_that_is_watched() {
        let dir = tempfile::tempdir().unwrap();
        let flags = Flags { auto_reload: Some("--config.auto-reload"), ..Flags::default() };
        let check = || check_reloads(&flags, Some(&dir.path().join("prometheus.yml")));
        assert!(check().unwrap_err().to_string().starts_with("flag --config.auto-reload: "));
        std::os::unix::fs::symlink("..1", dir.path().join("..data")).unwrap();
        assert!(check().is_ok());
    }

    #[test]
    fn a_volume_of_prometheus_is_used_even_if_it_is_empty() {
        for (found, expected) in [(None, ""), (BLOCK, ""), (Some("data/chunks_head/000001"), "data")] {
            let root = tempfile::tempdir().unwrap();
            let volume = directory(root.path(), "prometheus", found);
            for are_given in [true, false] {
                let mut flags = Flags { are_given, ..Flags::default() };
                find_tsdb(&mut flags, Some(&volume));
                assert_eq!(flags.tsdb_path, are_given.then(|| volume.join(expected)));
            }
        }
    }

    #[test]
    fn only_the_images_default_command_gives_way_to_that_of_prometheus() {
        for (text, is_replaced) in [("default", true), ("chosen", false)] {
            let mut own = Vec::from(VARIABLES.map(|(key, _)| (key.to_owned(), text.to_owned())));
            let mut flags = Flags::default();
            replace_command(&mut own, &mut flags, Path::new("/volume"), &|_| Some("default".to_owned()));
            assert_eq!([own.is_empty(), flags.tsdb_path.is_some()], [is_replaced; 2]);
        }
    }

    #[test]
    fn an_image_changes_the_defaults_of_a_new_volume_only() {
        let variables = |name: &str| match name {
            "METROLITH_DEFAULT_DATA_DIR" => Some("/volume".to_owned()),
            "METROLITH_DEFAULT_HTTP" => Some("0.0.0.0:9009".to_owned()),
            _ => None,
        };
        let flags = Flags { config_file: Some("prometheus.yml".into()), ..Flags::default() };
        for (found, moves, http) in [(None, true, "0.0.0.0:9090"), (NODE, false, "127.0.0.1:9090")] {
            let root = tempfile::tempdir().unwrap();
            let built_in = Config { data_dir: directory(root.path(), "data", found), ..Config::default() };
            let config = apply(built_in, &flags, &variables).unwrap();
            assert_eq!((config.data_dir == Path::new("/volume"), config.http.to_string().as_str()), (moves, http));
        }
    }
}
