//! The groups of targets that one source of discovery has found, and their transfer between nodes.
//!
//! *Invariants:* the hash of a group and the version of a list depend only on their content. So only changed groups
//! travel, even after another node has taken over the discovery.
//!
//! *Not here:* which node discovers (`list_task`), relabelling (`target_set`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use metrolith_formats::proto::scrape::{Group, ListReply, ListRequest};
use metrolith_model::Labels;
use metrolith_net::discovery::{SourceState, TargetGroup};

/// Replies share a stream with Raft's heartbeats.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct List {
    /// The hash and the content of each group, by its key.
    pub groups: BTreeMap<Arc<str>, (u64, TargetGroup)>,
    /// Every part of the source has answered, so a group that is not listed is gone.
    pub is_complete: bool,
    pub error: Option<String>,
}

impl List {
    /// Takes the hashes of unchanged groups from `previous`.
    pub(crate) fn of(source: &SourceState, previous: &Self) -> Self {
        let with_hash = |(key, group): (&Arc<str>, &TargetGroup)| {
            let known = previous.groups.get(key).filter(|(_, old)| old == group).map(|(hash, _)| *hash);
            let hash = known.unwrap_or_else(|| xxh3_64(&encode(key, 0, group).encode_to_vec()));
            (Arc::clone(key), (hash, group.clone()))
        };
        let groups = source.groups.iter().map(with_hash).collect();
        Self { groups, is_complete: source.is_complete, error: source.error.clone() }
    }

    /// Fills an incomplete list up from an earlier one.
    pub(crate) fn over(mut self, inherited: &Self) -> Self {
        if !self.is_complete {
            for (key, group) in &inherited.groups {
                self.groups.entry(Arc::clone(key)).or_insert_with(|| group.clone());
            }
        }
        self
    }

    /// Like [`Self::over`], but the groups of this list leave `inherited`. They can then vanish later, even if another
    /// part of the source never answers.
    pub(crate) fn superseding(self, inherited: &mut Arc<Self>) -> Self {
        Arc::make_mut(inherited).groups.retain(|key, _| !self.is_complete && !self.groups.contains_key(key));
        self.over(inherited)
    }

    fn hashes(&self) -> impl Iterator<Item = u64> {
        self.groups.values().map(|(hash, _)| *hash)
    }

    pub(crate) fn version(&self) -> u64 {
        self.hashes().fold(0, u64::wrapping_add)
    }

    pub(crate) fn reply(&self, request: &ListRequest) -> ListReply {
        let (version, is_complete, error) = (self.version(), self.is_complete, self.error.clone());
        let mut reply = ListReply { version, is_complete, error, ..ListReply::default() };
        if version == request.version {
            return reply;
        }
        reply.hashes = self.hashes().collect();
        let (wanted, mut bytes) = (request.wanted.iter().copied().collect::<HashSet<u64>>(), 0);
        for (key, (hash, group)) in &self.groups {
            if bytes < PAGE_BYTES && wanted.contains(hash) {
                let group = encode(key, *hash, group);
                bytes += group.encoded_len();
                reply.groups.push(group);
            }
        }
        reply
    }
}

fn encode(key: &str, hash: u64, group: &TargetGroup) -> Group {
    let targets = group.targets.iter().map(|labels| labels.canonical().to_owned()).collect();
    Group { key: key.to_owned(), hash, common_labels: group.common_labels.canonical().to_owned(), targets }
}

pub(crate) fn decode_labels(canonical: &str) -> Result<Labels, String> {
    Labels::from_canonical(canonical).ok_or_else(|| "another node has sent malformed labels".to_owned())
}

/// The copying of another node's list, which may change meanwhile.
pub(crate) struct Transfer {
    old: Arc<List>,
    /// The old groups and those received so far.
    known: HashMap<u64, (Arc<str>, TargetGroup)>,
    /// What to ask next.
    pub request: ListRequest,
}

impl Transfer {
    pub(crate) fn new(old: Arc<List>) -> Self {
        Self { request: ListRequest { version: old.version(), ..ListRequest::default() }, old, known: HashMap::new() }
    }

    /// Returns the list once no group is missing.
    pub(crate) fn receive(&mut self, reply: ListReply) -> Result<Option<Arc<List>>, String> {
        let ListReply { version, hashes, groups, is_complete, error } = reply;
        if version == self.request.version {
            return Ok(Some(match is_complete == self.old.is_complete && error == self.old.error {
                true => Arc::clone(&self.old),
                false => Arc::new(List { groups: self.old.groups.clone(), is_complete, error }),
            }));
        }
        if self.known.is_empty() {
            let old = self.old.groups.iter();
            self.known = old.map(|(key, (hash, group))| (*hash, (Arc::clone(key), group.clone()))).collect();
        }
        for Group { key, hash, common_labels, targets } in groups {
            let targets = targets.iter().map(|labels| decode_labels(labels)).collect::<Result<_, _>>()?;
            self.known
                .insert(hash, (key.into(), TargetGroup { common_labels: decode_labels(&common_labels)?, targets }));
        }
        self.request.wanted = hashes.iter().copied().filter(|hash| !self.known.contains_key(hash)).collect();
        if !self.request.wanted.is_empty() {
            return Ok(None);
        }
        let groups = hashes.iter().filter_map(|hash| self.known.remove(hash).map(|(key, group)| (key, (*hash, group))));
        Ok(Some(Arc::new(List { groups: groups.collect(), is_complete, error })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(groups: &[(&str, &str)], is_complete: bool) -> List {
        let group = |value| TargetGroup {
            common_labels: Labels::empty(),
            targets: [Labels::from_pairs([("a", value)])].into(),
        };
        let groups = groups.iter().map(|&(key, value)| (key.into(), group(value))).collect();
        List::of(&SourceState { groups, is_complete, ..SourceState::default() }, &List::default())
    }

    /// Returns the number of groups in each reply.
    fn copy(old: &List, new: &List) -> Vec<usize> {
        let (mut transfer, mut pages) = (Transfer::new(Arc::new(old.clone())), Vec::new());
        loop {
            let reply = new.reply(&transfer.request);
            pages.push(reply.groups.len());
            if let Some(copied) = transfer.receive(reply).unwrap() {
                assert!(*copied == *new);
                return pages;
            }
        }
    }

    #[test]
    fn only_changed_groups_travel_in_pages() {
        let (old, large) = (list(&[("a", "1"), ("b", "1"), ("c", "1")], true), "x".repeat(PAGE_BYTES));
        assert_eq!(copy(&old, &old), [0]);
        assert_eq!(copy(&old, &list(&[], true)), [0]);
        assert_eq!(copy(&old, &list(&[("a", "1"), ("b", &large), ("d", "1"), ("e", "1")], true)), [0, 1, 2]);
    }

    #[test]
    fn a_group_that_was_found_again_can_vanish_while_another_part_fails() {
        let mut inherited = Arc::new(list(&[("a", "1"), ("b", "1")], true));
        assert_eq!(list(&[("a", "2")], false).superseding(&mut inherited), list(&[("a", "2"), ("b", "1")], false));
        assert_eq!(list(&[], false).superseding(&mut inherited), list(&[("b", "1")], false));
    }

    #[test]
    fn only_a_complete_list_removes_inherited_groups() {
        let inherited = list(&[("a", "1"), ("b", "1")], true);
        assert_eq!(list(&[("a", "2")], false).over(&inherited), list(&[("a", "2"), ("b", "1")], false));
        assert_eq!(list(&[("a", "2")], true).over(&inherited), list(&[("a", "2")], true));
    }
}
