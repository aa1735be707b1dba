//! A small file that holds one value, and is no part of the replicated state.
//!
//! *Invariants:* a crash leaves the old or the new value. Once a write or a removal has returned, it is durable.
//!
//! *Not here:* what a damaged file means, and keeping two writers apart. Both are up to the file's owner.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::disk::{Disk, SystemDisk, blocking};

type Encoder<T> = fn(&T) -> io::Result<Vec<u8>>;
type Decoder<T> = fn(Vec<u8>) -> io::Result<T>;

pub struct StateFile<T> {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    is_private: bool,
    encode: Encoder<T>,
    decode: Decoder<T>,
}

impl StateFile<Vec<u8>> {
    pub fn bytes(path: PathBuf) -> Self {
        Self::new(path, |bytes| Ok(bytes.clone()), Ok)
    }
}

impl<T: Serialize + DeserializeOwned> StateFile<T> {
    pub fn json(path: PathBuf) -> Self {
        Self::new(path, |value| Ok(serde_json::to_vec(value)?), |bytes| Ok(serde_json::from_slice(&bytes)?))
    }

    pub fn pretty_json(path: PathBuf) -> Self {
        Self { encode: |value| Ok(serde_json::to_vec_pretty(value)?), ..Self::json(path) }
    }
}

impl<T: Message + Default> StateFile<T> {
    pub fn protobuf(path: PathBuf) -> Self {
        Self::new(path, |value| Ok(value.encode_to_vec()), |bytes| Ok(T::decode(bytes.as_slice())?))
    }
}

impl<T> StateFile<T> {
    fn new(path: PathBuf, encode: Encoder<T>, decode: Decoder<T>) -> Self {
        Self { disk: Arc::new(SystemDisk), path, is_private: false, encode, decode }
    }

    /// Keeps the file on `disk` instead of the machine's.
    pub fn on(self, disk: &Arc<dyn Disk>) -> Self {
        Self { disk: Arc::clone(disk), ..self }
    }

    /// Lets only the owner read what is written.
    pub fn private(self) -> Self {
        Self { is_private: true, ..self }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns `None` if there is no file.
    pub fn read(&self) -> io::Result<Option<T>> {
        match self.disk.read_file(&self.path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => (self.decode)(bytes?).map(Some),
        }
    }

    pub fn write(&self, value: &T) -> io::Result<()> {
        let (bytes, temporary) = ((self.encode)(value)?, self.path.with_added_extension("tmp"));
        let file = if self.is_private { self.disk.create_private(&temporary) } else { self.disk.create(&temporary) }?;
        file.write_at(0, &bytes)?;
        file.sync()?;
        self.disk.rename(&temporary, &self.path)?;
        self.sync_name()
    }

    /// A missing file is no error.
    pub fn remove(&self) -> io::Result<()> {
        match self.disk.remove(&self.path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| self.sync_name()),
        }
    }

    fn sync_name(&self) -> io::Result<()> {
        self.disk.sync_dir(self.path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))
    }
}

impl<T: 'static> StateFile<T> {
    /// Reads, writes or removes the file without stalling async tasks.
    pub async fn offload<R: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<R> + Send + 'static,
    ) -> io::Result<R> {
        let file = Self { disk: Arc::clone(&self.disk), path: self.path.clone(), ..*self };
        blocking(&*self.disk, move || work(&file)).await?
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::SimDisk;

    #[test]
    fn a_power_cut_leaves_the_old_or_the_new_value_and_keeps_a_finished_change() {
        for (seed, new) in (0..200).flat_map(|seed| [(seed, Some(22_222)), (seed, None)]) {
            let simulated = Arc::new(SimDisk::new(seed));
            let disk: Arc<dyn Disk> = simulated.clone();
            disk.create_dir(Path::new("/data")).unwrap();
            let file = StateFile::<u32>::json("/data/value".into()).on(&disk);
            file.write(&1).unwrap();
            simulated.crash_at(seed % 8);
            let outcome = new.map_or_else(|| file.remove(), |value| file.write(&value));
            simulated.crash();
            let found = file.read().unwrap();
            assert!(found == new || (outcome.is_err() && found == Some(1)), "seed {seed}: {found:?}");
        }
    }

    #[tokio::test]
    async fn a_private_file_is_its_owners_and_a_damaged_one_is_not_missing() {
        let dir = tempfile::tempdir().unwrap();
        let file = StateFile::<u32>::json(dir.path().join("value")).private();
        file.remove().unwrap();
        assert_eq!(file.offload(StateFile::read).await.unwrap(), None);
        file.offload(|file| file.write(&7)).await.unwrap();
        assert_eq!(file.read().unwrap(), Some(7));
        assert_eq!(file.path().metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::write(file.path(), "{").unwrap();
        assert!(file.read().is_err());
    }
}
