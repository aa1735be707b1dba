//! An in-memory disk that can lose unsynced data in a crash.
//!
//! *Invariants:* equal seeds and equal operations give equal outcomes. At a crash each unsynced write is lost, kept or
//! torn at arbitrary bytes, in any order; each unsynced name change is lost or kept. Synced data never changes.
//!
//! *Not here:* the machine's disk (`env::disk`), crash points of the process (`env::crash`).

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Disk, DiskFile};
use crate::rng::{Rng, SeededRng};

/// A disk in memory; clones share it.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<SimDiskState>>,
}

struct SimDiskState {
    rng: SeededRng,
    inodes: Vec<Inode>,
    /// Directory entries as the process sees them, their durable state, and the unsynced changes between the two.
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    changes: Vec<DirChange>,
    /// Incremented by each crash or restart. File handles with an earlier value are invalid.
    boot: u64,
    /// Number of mutating operations since the last crash or restart. Power is lost when it reaches `crash_at`.
    operations: u64,
    crash_at: Option<u64>,
    down: bool,
    full: bool,
    failing_syncs: bool,
}

#[derive(Default)]
struct Inode {
    visible: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<(usize, Vec<u8>)>,
}

enum DirChange {
    Link(PathBuf, usize),
    Rename(PathBuf, PathBuf, usize),
    Unlink(PathBuf),
}

impl DirChange {
    fn dir(&self) -> Option<&Path> {
        match self {
            DirChange::Link(p, _) | DirChange::Rename(_, p, _) | DirChange::Unlink(p) => p.parent(),
        }
    }

    fn apply(self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            DirChange::Link(path, inode) => {
                names.insert(path, inode);
            }
            DirChange::Rename(from, to, inode) => {
                names.remove(&from);
                names.insert(to, inode);
            }
            DirChange::Unlink(path) => {
                names.remove(&path);
            }
        }
    }
}

struct SimFile {
    disk: SimDisk,
    boot: u64,
    inode: usize,
}

impl SimDisk {
    /// Creates an empty disk whose faults are determined by `seed`.
    pub fn new(seed: u64) -> Self {
        let state = SimDiskState {
            rng: SeededRng::new(seed),
            inodes: Vec::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            changes: Vec::new(),
            boot: 0,
            operations: 0,
            crash_at: None,
            down: false,
            full: false,
            failing_syncs: false,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Schedules a power loss at the `n`-th mutating operation from now (1 is the next). That operation fails but may
    /// still take effect. All later ones fail until [`SimDisk::crash`] or `restart`.
    pub fn crash_at(&self, n: u64) {
        let mut state = self.state.lock();
        state.crash_at = Some(state.operations + n);
    }

    /// Whether the power loss scheduled by [`SimDisk::crash_at`] has happened.
    pub fn is_down(&self) -> bool {
        self.state.lock().down
    }

    /// Mutating operations (create, write, sync, rename, remove, sync of a directory) since the last crash or restart.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Simulates a power cycle: randomly keeps or loses unsynced changes, and invalidates open handles.
    pub fn crash(&self) {
        let mut state = self.state.lock();
        let SimDiskState { rng, inodes, durable_names, changes, .. } = &mut *state;
        for inode in inodes.iter_mut() {
            inode.crash(rng);
        }
        for change in changes.drain(..) {
            if rng.below(2) == 0 {
                change.apply(durable_names);
            }
        }
        state.names = state.durable_names.clone();
        state.boot += 1;
        state.operations = 0;
        state.crash_at = None;
        state.down = false;
        state.failing_syncs = false;
    }

    /// Simulates a process restart without power loss: unsynced data stays readable, but a later crash can lose it.
    pub fn restart(&self) {
        let mut state = self.state.lock();
        state.boot += 1;
        state.operations = 0;
        state.crash_at = None;
        state.down = false;
    }

    /// Sets whether writes fail for lack of space.
    pub fn set_full(&self, full: bool) {
        self.state.lock().full = full;
    }

    /// Sets whether file syncs fail. The writes covered by a failed sync never become durable.
    pub fn set_failing_syncs(&self, failing: bool) {
        self.state.lock().failing_syncs = failing;
    }

    /// The bytes of a file, as the process sees them.
    pub fn contents(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.state.lock();
        state.names.get(path).map(|&inode| state.inodes[inode].visible.clone())
    }

    /// Durably replaces a file's contents, to simulate bit rot or tampering.
    pub fn corrupt(&self, path: &Path, bytes: Vec<u8>) {
        let mut state = self.state.lock();
        if let Some(&inode) = state.names.get(path) {
            state.inodes[inode] = Inode { visible: bytes.clone(), durable: bytes, unsynced: Vec::new() };
        }
    }

    /// Returns an independent copy with its own `seed`, to explore several crash outcomes of one run.
    pub fn fork(&self, seed: u64) -> Self {
        let copy = Self::new(seed);
        {
            let (from, mut to) = (self.state.lock(), copy.state.lock());
            for inode in &from.inodes {
                to.inodes.push(Inode {
                    visible: inode.visible.clone(),
                    durable: inode.durable.clone(),
                    unsynced: inode.unsynced.clone(),
                });
            }
            to.names = from.names.clone();
            to.durable_names = from.durable_names.clone();
            to.changes.extend(from.changes.iter().map(|c| match c {
                DirChange::Link(p, i) => DirChange::Link(p.clone(), *i),
                DirChange::Rename(a, b, i) => DirChange::Rename(a.clone(), b.clone(), *i),
                DirChange::Unlink(p) => DirChange::Unlink(p.clone()),
            }));
        }
        copy
    }
}

impl Inode {
    fn crash(&mut self, rng: &SeededRng) {
        let mut writes = std::mem::take(&mut self.unsynced);
        while !writes.is_empty() {
            let (offset, bytes) = writes.swap_remove(rng.below(writes.len() as u64) as usize);
            let (from, to) = match rng.below(4) {
                0 => (0, 0),
                1 => (0, bytes.len()),
                2 => (0, rng.below(bytes.len() as u64 + 1) as usize),
                _ => (rng.below(bytes.len() as u64 + 1) as usize, bytes.len()),
            };
            if from < to {
                write_into(&mut self.durable, offset + from, &bytes[from..to]);
            }
        }
        self.visible.clone_from(&self.durable);
    }
}

fn write_into(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if file.len() < offset + bytes.len() {
        file.resize(offset + bytes.len(), 0);
    }
    file[offset..offset + bytes.len()].copy_from_slice(bytes);
}

impl SimDiskState {
    /// Counts an operation. Returns `true` if power is lost during it, and an error if power was already lost.
    fn count_operation(&mut self) -> io::Result<bool> {
        if self.down {
            return Err(io::Error::other("the simulated disk is down"));
        }
        self.operations += 1;
        self.down = self.crash_at.is_some_and(|n| self.operations >= n);
        Ok(self.down)
    }

    fn inode(&self, path: &Path) -> io::Result<usize> {
        self.names.get(path).copied().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn check_power(&self) -> io::Result<()> {
        if self.down { Err(io::Error::other("the simulated disk went down")) } else { Ok(()) }
    }

    /// Makes a change visible at once and queues it as unsynced. `copy` must equal `change`.
    fn change(&mut self, change: DirChange, copy: DirChange) {
        copy.apply(&mut self.names);
        self.changes.push(change);
    }
}

impl Disk for SimDisk {
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.count_operation()?;
        // Always use a new inode: an existing file is truncated by relinking its name.
        let inode = state.inodes.len();
        state.inodes.push(Inode::default());
        state.change(DirChange::Link(path.to_owned(), inode), DirChange::Link(path.to_owned(), inode));
        state.check_power()?;
        Ok(Arc::new(SimFile { disk: self.clone(), boot: state.boot, inode }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.state.lock();
        let inode = state.inode(path)?;
        Ok(Arc::new(SimFile { disk: self.clone(), boot: state.boot, inode }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_operation()?;
        let inode = state.inode(from)?;
        let change = || DirChange::Rename(from.to_owned(), to.to_owned(), inode);
        state.change(change(), change());
        state.check_power()
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        state.count_operation()?;
        state.inode(path)?;
        state.change(DirChange::Unlink(path.to_owned()), DirChange::Unlink(path.to_owned()));
        state.check_power()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        let names = state.names.keys().filter(|p| p.parent() == Some(dir));
        Ok(names.filter_map(|p| Some(p.file_name()?.to_str()?.to_owned())).collect())
    }

    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.state.lock();
        let loses_power = state.count_operation()?;
        if !loses_power || state.rng.below(2) == 0 {
            let (synced, unsynced) =
                std::mem::take(&mut state.changes).into_iter().partition(|c: &DirChange| c.dir() == Some(dir));
            state.changes = unsynced;
            let synced: Vec<DirChange> = synced;
            for change in synced {
                change.apply(&mut state.durable_names);
            }
        }
        state.check_power()
    }
}

impl SimFile {
    fn check_valid(&self, state: &SimDiskState) -> io::Result<()> {
        if self.boot == state.boot { Ok(()) } else { Err(io::Error::other("file was opened before a crash")) }
    }
}

impl DiskFile for SimFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        self.check_valid(&state)?;
        state.count_operation()?;
        if state.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let inode = &mut state.inodes[self.inode];
        write_into(&mut inode.visible, offset as usize, bytes);
        inode.unsynced.push((offset as usize, bytes.to_vec()));
        state.check_power()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        let state = self.disk.state.lock();
        self.check_valid(&state)?;
        let visible = &state.inodes[self.inode].visible;
        let rest = visible.get(offset as usize..).unwrap_or_default();
        let n = rest.len().min(buf.len());
        buf[..n].copy_from_slice(&rest[..n]);
        Ok(n)
    }

    fn len(&self) -> io::Result<u64> {
        let state = self.disk.state.lock();
        self.check_valid(&state)?;
        Ok(state.inodes[self.inode].visible.len() as u64)
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        self.check_valid(&state)?;
        let loses_power = state.count_operation()?;
        if state.failing_syncs {
            state.inodes[self.inode].unsynced.clear();
            return Err(io::Error::other("simulated EIO"));
        }
        if !loses_power || state.rng.below(2) == 0 {
            let inode = &mut state.inodes[self.inode];
            // Replayed rather than copied from `visible`: writes before a failed sync must stay lost.
            for (offset, bytes) in std::mem::take(&mut inode.unsynced) {
                write_into(&mut inode.durable, offset, &bytes);
            }
        }
        state.check_power()
    }
}
