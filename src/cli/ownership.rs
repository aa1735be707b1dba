//! Lets root write to a data directory, a bucket or a backup as the user who owns it.
//!
//! *Invariants:* each file has that owner from its creation, so an interrupted command leaves nothing to repair. Root
//! still reads everything, such as its credentials, but writes only where the owner may: links lead it nowhere else.
//! The change holds for the calling thread and those that it starts, so a command makes it before it starts any.
//!
//! *Not here:* the modes of files (`serve::restrict_umask`).

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, bail};
use rustix::process::geteuid;

use metrolith_catalog::store::directory_of;
use metrolith_config::{Config, bucket_url};

/// The user of the package's service.
const SERVICE_USER: &str = "metrolith";
/// What a data directory has, and what a bucket or a backup has.
const CONTENTS: [&str; 3] = ["raft", "node.json", "_metrolith"];

struct Owner {
    uid: u32,
    gid: u32,
    /// Whether Metrolith has written to the directory before.
    is_in_use: bool,
}

impl Owner {
    /// The contents count first, because a volume itself is often root's. A new directory follows its parent.
    fn of(dir: &Path) -> Option<Self> {
        let contents = CONTENTS.iter().find_map(|name| dir.join(name).metadata().ok());
        let is_in_use = contents.is_some();
        let found =
            contents.or_else(|| std::path::absolute(dir).ok()?.ancestors().find_map(|dir| dir.metadata().ok()))?;
        Some(Self { uid: found.uid(), gid: found.gid(), is_in_use })
    }

    #[cfg(target_os = "linux")]
    fn assume(&self) -> io::Result<()> {
        use rustix::process::{Gid, Uid};
        use rustix::thread::{self, CapabilitySet};

        thread::set_thread_groups(&[])?;
        thread::set_thread_res_gid(None::<Gid>, Gid::from_raw(self.gid), None::<Gid>)?;
        thread::set_thread_res_uid(None::<Uid>, Uid::from_raw(self.uid), None::<Uid>)?;
        let mut rights = thread::capabilities(None)?;
        rights.effective = rights.permitted & (CapabilitySet::DAC_READ_SEARCH | CapabilitySet::NET_BIND_SERVICE);
        Ok(thread::set_capabilities(None, rights)?)
    }

    #[cfg(not(target_os = "linux"))]
    fn assume(&self) -> io::Result<()> {
        Err(io::Error::new(io::ErrorKind::Unsupported, format!("cannot change to {}:{}", self.uid, self.gid)))
    }
}

/// Does nothing unless root runs the command.
fn write_to(dir: &Path) -> anyhow::Result<()> {
    let Some(owner) = Owner::of(dir).filter(|_| geteuid().is_root()) else { return Ok(()) };
    let (Owner { uid, gid, is_in_use }, dir) = (&owner, dir.display());
    if *uid != 0 {
        owner.assume().with_context(|| format!("{dir} belongs to user {uid}: run this with `sudo -u '#{uid}'`"))?;
        eprintln!("acting as the owner of {dir}. If permission is denied there, run `chown -R {uid}:{gid} {dir}`");
    } else if !is_in_use && is_sudo() {
        if has_service_user() {
            bail!(
                "only root could use the files in {dir}: first run `sudo install -d -o {SERVICE_USER} -g {SERVICE_USER} \
                 {dir}`. If they are meant for root, begin the command with `sudo env -u SUDO_UID`"
            );
        }
        eprintln!("warning: only root can use the files in {dir}: `chown -R` them if nodes run as another user");
    }
    Ok(())
}

/// Leaves it to the command to say that `dir` is no data directory.
pub(super) fn write_to_data_dir(dir: &Path) -> anyhow::Result<()> {
    if is_in_use(dir) { write_to(dir) } else { Ok(()) }
}

/// `location` is a directory or a URL.
pub(super) fn write_to_bucket(location: &str) -> anyhow::Result<()> {
    directory_of(&bucket_url(location)?).map_or(Ok(()), |dir| write_to(&dir))
}

/// Without `sudo`, root is the node's own user, as in a container whose volume belongs to a user of the host.
pub(super) fn serve(config: &Config) -> anyhow::Result<()> {
    if !is_sudo() {
        if let Some(Owner { uid, gid, .. }) = locked_out_by_root(&config.data_dir) {
            eprintln!(
                "warning: {} belongs to user {uid}, who cannot use the files that root writes. Before that user runs \
                 a node there, run `chown -R {uid}:{gid}` on it, and on the bucket if that is a directory",
                config.data_dir.display()
            );
        }
        return Ok(());
    }
    let bucket = directory_of(&config.bucket).filter(|_| !config.read_only && !is_in_use(&config.data_dir));
    write_to(bucket.filter(|dir| is_in_use(dir)).as_ref().unwrap_or(&config.data_dir))
}

/// The owner of `dir`, if that is not root, and root runs the command.
fn locked_out_by_root(dir: &Path) -> Option<Owner> {
    Owner::of(dir).filter(|owner| owner.uid != 0 && geteuid().is_root() && dir.exists())
}

fn is_in_use(dir: &Path) -> bool {
    Owner::of(dir).is_some_and(|owner| owner.is_in_use)
}

fn is_sudo() -> bool {
    std::env::var_os("SUDO_UID").is_some()
}

fn has_service_user() -> bool {
    let is_service = |line: &str| line.split(':').next() == Some(SERVICE_USER);
    std::fs::read_to_string("/etc/passwd").is_ok_and(|users| users.lines().any(is_service))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// For any other user than root, it shows that nothing changes.
    #[test]
    fn root_and_its_later_threads_write_as_the_owner_of_the_contents_or_the_parent() {
        let (volume, is_root) = (tempfile::tempdir().unwrap(), geteuid().is_root());
        let (raft, owner) = (volume.path().join("raft"), if is_root { 1234 } else { geteuid().as_raw() });
        fs::set_permissions(volume.path(), fs::Permissions::from_mode(0o755)).unwrap();
        fs::create_dir(&raft).unwrap();
        std::os::unix::fs::chown(&raft, Some(owner), None).unwrap();
        for (dir, name) in [(volume.path().to_owned(), "a"), (raft.join("new/bucket"), "b")] {
            let (inside, outside) = (raft.join(name), volume.path().join(name));
            let command = move || {
                write_to(&dir).unwrap();
                std::thread::spawn(move || fs::write(inside, "")).join().unwrap().unwrap();
                assert_eq!(fs::write(outside, "").is_err(), is_root);
            };
            std::thread::spawn(command).join().unwrap();
            assert_eq!(raft.join(name).metadata().unwrap().uid(), owner);
        }
    }

    #[test]
    fn root_is_warned_of_an_empty_directory_only_if_it_is_another_users() {
        let (dir, other) = (tempfile::tempdir().unwrap(), geteuid().is_root().then_some(1234));
        assert!(locked_out_by_root(dir.path()).is_none());
        std::os::unix::fs::chown(&dir, other, None).unwrap();
        assert_eq!(locked_out_by_root(dir.path()).map(|owner| owner.uid), other);
        assert!(locked_out_by_root(&dir.path().join("new")).is_none());
    }
}
