//! Keeps a source equal to a local replica of a shard: its snapshot, and the entries after it.
//!
//! *Invariants:*
//! - The bucket alone tells where to go on, so any leader can. A chain that differs from the local log, or is ahead
//!   of it, holds acknowledged writes that the shard has lost. It is set aside, never continued.
//! - An object is removed only after a snapshot that covers it is stored.
//! - A flush or a delete is archived as a snapshot, so its samples leave the archive.
//!
//! *Not here:* when this runs (`archiver`).

use std::io::Read;

use crate::messages::Entries;
use crate::objects::{Object, Source, chain, compute, next_index};
use crate::versions;
use metrolith_catalog::meta::{self, editor::to_error};
use metrolith_formats::proto::compressed::compress;
use metrolith_ingest::shard::drop::decode_saved;
use metrolith_ingest::shard::entry::Command;
use metrolith_model::error::{Error, Kind};
use metrolith_raft::{EntryRun, Group, Host, StoredSnapshot};

/// A longer chain is replaced by a snapshot, so that one request lists it.
const MAX_CHAIN_OBJECTS: usize = 500;
/// Snapshots and entries are split at this size before compression, so that their copies add little to a node's peak.
/// A shard of 300,000 series logs about as much in a minute.
const PIECE_BYTES: usize = 16 << 20;
/// A run of entries is read, compressed and uploaded, which holds about this many copies of it.
const COPIES_OF_RUN: usize = 4;

pub(crate) struct Mirror<'a> {
    pub host: &'a Host,
    pub meta: &'a meta::Client,
    pub group: &'a Group,
    pub source: &'a Source,
    /// How much memory this shard's entries may take at once.
    pub memory_bytes: usize,
}

impl Mirror<'_> {
    /// Archives what the leader has applied. `objects` are the snapshots and entries that the source has.
    pub(crate) async fn update(&self, mut objects: Vec<Object>) -> Result<(), Error> {
        let (id, mut stored) = (self.group.id(), chain(&objects));
        if self.has_lost(stored.last()).await? {
            let hint = "does a member run on an old copy of its data directory?";
            tracing::warn!(group = id.name(), hint, "the archive has writes that the shard lacks: importing them");
            self.source.set_aside(id, &stored).await?;
            self.source.remove(id, &objects).await?;
            (objects, stored) = Default::default();
        }
        // An interrupted round may have left what its snapshot covers.
        if let Some(Object::Snapshot { last, .. }) = stored.first() {
            let is_covered = |object: &mut Object| object.last().is_some_and(|end| end.index < last.index);
            let covered = Vec::from_iter(objects.extract_if(.., is_covered));
            self.source.remove(id, &covered).await?;
        }
        let (mut next, last) = (next_index(&stored), self.group.applied_index());
        // An end that is purged here could not be compared.
        let mut is_continuous = match stored.last() {
            Some(Object::Log { last, .. }) => self.read(last.index, last.index).await?.is_some(),
            _ => true,
        };
        while next <= last {
            match self.read(next, last).await?.filter(|_| is_continuous) {
                Some(run) if objects.len() < MAX_CHAIN_OBJECTS && !removes_samples(&run) => {
                    objects.push(self.put_entries(next, run).await?)
                }
                run => {
                    if run.is_some() {
                        self.group.snapshot_now().await.map_err(to_error)?;
                    }
                    objects = self.replace_by_snapshot(objects).await?;
                }
            }
            (next, is_continuous) = (next_index(&objects), true);
        }
        Ok(())
    }

    /// Copies the whole replica to an empty source. Without a leader, any entry may have been acknowledged.
    pub(crate) async fn save(&self) -> Result<(), Error> {
        let mut next = match self.group.stored_snapshot().await.map_err(to_error)? {
            Some(snapshot) => next_index(&self.put_snapshot(snapshot).await?),
            None => 0,
        };
        while let Some(last) = self.group.last_index().filter(|last| next <= *last) {
            let purged = || Error::new(Kind::Unavailable, "the log was trimmed meanwhile: try again");
            next = next_index(&[self.put_entries(next, self.read(next, last).await?.ok_or_else(purged)?).await?]);
        }
        Ok(())
    }

    async fn has_lost(&self, end: Option<&Object>) -> Result<bool, Error> {
        let Some(last) = end.and_then(Object::last) else { return Ok(false) };
        if last.index > self.group.applied_index() {
            // This replica may be deposed, or newly elected.
            self.group.leader_read_index().await.map_err(to_error)?;
        }
        let own = match end {
            Some(Object::Log { .. }) => self.read(last.index, last.index).await?.map(|run| run.last.fingerprint),
            _ => self.group.term_at(last.index),
        };
        Ok(last.index > self.group.applied_index() || own.is_some_and(|own| own != last.fingerprint))
    }

    async fn read(&self, first: u64, last: u64) -> Result<Option<EntryRun>, Error> {
        let (host, group) = (self.host.clone(), self.group.clone());
        let bytes = PIECE_BYTES.min(self.memory_bytes / COPIES_OF_RUN);
        compute("read the log".into(), move || host.read_entries(&group, (first, last), bytes)).await
    }

    async fn put_entries(&self, first: u64, EntryRun { commands, last }: EntryRun) -> Result<Object, Error> {
        let (object, entries) = (Object::Log { first, last }, commands.into_iter().collect());
        self.source.write(self.group.id(), object, Entries { entries }).await.map(|()| object)
    }

    async fn replace_by_snapshot(&self, mut old: Vec<Object>) -> Result<Vec<Object>, Error> {
        let snapshot = self.group.stored_snapshot().await.map_err(to_error)?;
        let snapshot = snapshot.ok_or_else(|| Error::new(Kind::Unavailable, "the replica has no snapshot"))?;
        let index = snapshot.last.index;
        // The snapshot lacks the samples of flushes whose commits may still be only in meta.
        self.meta.barrier().await.map_err(to_error)?;
        versions::archive(self.source, self.group.id(), &self.meta.views.current()).await?;
        let new = self.put_snapshot(snapshot).await?;
        old.retain(|object| !new.contains(object) && object.last().is_some_and(|last| last.index <= index));
        self.source.remove(self.group.id(), &old).await.map(|()| new)
    }

    async fn put_snapshot(&self, snapshot: StoredSnapshot) -> Result<Vec<Object>, Error> {
        let StoredSnapshot { last, bytes, crc, mut body } = snapshot;
        let parts = bytes.div_ceil(PIECE_BYTES as u64).max(1);
        let objects = Vec::from_iter((0..parts).map(|part| Object::Snapshot { last, crc: crc.into(), part, parts }));
        for object in &objects {
            let read = move || {
                let mut part = Vec::new();
                (&mut body).take(PIECE_BYTES as u64).read_to_end(&mut part)?;
                Ok((compress(&part)?, body))
            };
            let stored;
            (stored, body) = compute("read the snapshot".into(), read).await?;
            self.source.put(self.group.id(), *object, stored).await?;
        }
        Ok(objects)
    }
}

/// `Flushed` with sequence 0 only announces a table version.
fn removes_samples(run: &EntryRun) -> bool {
    let mut commands = run.commands.iter().map(|(_, entry)| Command::decode(entry));
    commands.any(|command| matches!(command, Ok(Command::Flushed { sequence: 1.., .. } | Command::Drop(_))))
        || run.commands.iter().any(|(_, entry)| decode_saved(entry).is_some())
}
