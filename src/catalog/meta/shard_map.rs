//! The shard map: which shard owns a series.
//!
//! *Terms:* an epoch begins with the series of a *spread* tenant distributed over all shards by their keys. Any other
//! tenant begins in one shard, its *home*, or in a few. It gains shards by splits. The number of its shards is its *width*.
//!
//! *Invariants:* an epoch's number of shards and its initial widths never change. Each of a tenant's shards has a range
//! of keys, and those that its splits have kept. An epoch from before protocol level 15 goes by hashes instead of keys.
//!
//! *Not here:* which nodes hold a shard's replicas, when a tenant gains or loses shards (`ingest::spread`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::split::{Split, Splits};
use metrolith_model::labels::series_hash;
use metrolith_model::{Epoch, SeriesHashes, ShardId, ShardKey, TenantId};

/// The widths of an epoch's tenants. An unlisted tenant is at home, and `None` spreads all tenants.
pub type Widths = Option<BTreeMap<TenantId, u32>>;

/// The shards of one epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShardMap {
    pub epoch: Epoch,
    /// Number of shards; shard ids are below it.
    pub shards: u32,
}

impl ShardMap {
    /// The shard of a hash, or of the position of a key. They are cut into equal ranges in order, so that a block's
    /// range identifies its shard (Lemire's fastrange).
    pub fn shard_of(&self, hash: u64) -> ShardId {
        ShardId(((u128::from(hash) * u128::from(self.shards)) >> 64) as u32)
    }

    /// The keys that [`Self::shard_of`] gives to a shard.
    fn keys_of(&self, shard: ShardId) -> RangeInclusive<ShardKey> {
        let first = |shard: u32| (u64::from(shard) << 32).div_ceil(self.shards.into());
        ShardKey(first(shard.0) as u32)..=ShardKey((first(shard.0 + 1) - 1) as u32)
    }

    pub fn ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        (0..self.shards).map(ShardId)
    }

    /// The map as it applies to one tenant. Without a list of `spread` tenants, all are spread.
    pub fn for_tenant(self, tenant: &TenantId, spread: Option<&BTreeSet<TenantId>>) -> TenantMap {
        let is_at_home = spread.is_some_and(|spread| !spread.contains(tenant));
        self.with_width(tenant, if is_at_home { 1 } else { u32::MAX })
    }

    /// The map of a tenant that uses at most `width` shards.
    pub fn with_width(self, tenant: &TenantId, width: u32) -> TenantMap {
        let home = || self.shard_of(series_hash(tenant.as_str(), ""));
        let subset = (2..self.shards).contains(&width).then(|| Subset { width, offset: home().0 });
        TenantMap { map: self, home: (width <= 1).then(home), subset, ..TenantMap::default() }
    }
}

/// The shards of one tenant in one epoch.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TenantMap {
    pub map: ShardMap,
    /// The tenant's first shard, if it began with only one.
    pub home: Option<ShardId>,
    /// Set if it began with several shards, but not all.
    pub subset: Option<Subset>,
    /// Whether its first shards are chosen by key. Splits always are.
    pub is_by_key: bool,
    pub splits: Splits,
}

/// One shard from each of `width` equal ranges of shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subset {
    pub width: u32,
    /// Below the number of shards. It chooses the shard within each range, so that tenants use different ones.
    pub offset: u32,
}

impl Subset {
    fn shard(self, range: u32, shards: u32) -> ShardId {
        ShardId((range * shards + self.offset) / self.width)
    }
}

impl TenantMap {
    /// The shard of one of the tenant's series.
    #[inline]
    pub fn shard_of(&self, series: SeriesHashes) -> ShardId {
        self.splits.shard_of(self.first_shard_of(series), series.key)
    }

    /// Like [`Self::shard_of`], but does not compute a key that cannot matter.
    #[inline]
    pub fn shard_of_labels(&self, hash: u64, canonical: &str) -> ShardId {
        self.shard_of(self.hashes_of(hash, canonical))
    }

    /// What [`Self::shard_of`] needs of a series, without a key that cannot matter.
    #[inline]
    pub fn hashes_of(&self, hash: u64, canonical: &str) -> SeriesHashes {
        let goes_by_key = !self.splits.is_empty() || (self.is_by_key && self.home.is_none());
        if goes_by_key { SeriesHashes::new(hash, canonical) } else { SeriesHashes::of_hash(hash) }
    }

    /// The shard of a series before all splits.
    #[inline]
    pub fn first_shard_of(&self, series: SeriesHashes) -> ShardId {
        let position = if self.is_by_key { series.key.position() } else { series.hash };
        match (self.home, self.subset) {
            (Some(home), _) => home,
            (None, None) => self.map.shard_of(position),
            (None, Some(subset)) => {
                let ranges = ShardMap { shards: subset.width, ..self.map };
                subset.shard(ranges.shard_of(position).0, self.map.shards)
            }
        }
    }

    /// Whether a shard may hold series of the tenant.
    pub fn uses(&self, shard: ShardId) -> bool {
        self.first_range_of(shard).is_some() || self.splits.iter().any(|split| split.keys_of(shard).is_some())
    }

    /// The number of the tenant's shards.
    pub fn width(&self) -> u32 {
        self.first_width() + self.splits.iter().map(|split| split.targets().count() as u32).sum::<u32>()
    }

    /// Estimates the tenant's series from those in some of its shards. Shards fill alike, but for what they have kept.
    /// Nothing tells how much of that is still active, so this is rather too high than too low.
    pub fn estimate_series(&self, known: &[(ShardId, u64)]) -> u64 {
        let is_unknown = |split: &&Arc<Split>| known.iter().all(|(shard, _)| *shard != split.shard);
        let kept: u64 = self.splits.iter().filter(is_unknown).map(|split| split.kept.as_slice().len() as u64).sum();
        let has_split = |shard: ShardId| self.splits.of_shard(shard).next().is_some();
        let is_typical = |shard: ShardId| !has_split(shard) || known.iter().all(|(other, _)| has_split(*other));
        let typical = Vec::from_iter(known.iter().filter(|(shard, _)| is_typical(*shard)).map(|(_, series)| *series));
        let others = u64::from(self.width()).saturating_sub(known.len() as u64);
        let in_others = (typical.iter().sum::<u64>() * others).div_ceil(typical.len().max(1) as u64);
        known.iter().map(|(_, series)| series).sum::<u64>() + in_others + kept
    }

    fn first_width(&self) -> u32 {
        self.subset.map_or(if self.home.is_some() { 1 } else { self.map.shards }, |subset| subset.width)
    }

    /// The place of a shard among those that the tenant began with.
    pub fn first_range_of(&self, shard: ShardId) -> Option<u32> {
        match (self.home, self.subset) {
            (Some(home), _) => (home == shard).then_some(0),
            (None, None) => Some(shard.0),
            (None, Some(subset)) => {
                let range = (shard.0 * subset.width).saturating_sub(subset.offset).div_ceil(self.map.shards);
                (subset.shard(range, self.map.shards) == shard).then_some(range)
            }
        }
    }

    /// Whether the tenant began with every shard.
    pub fn is_spread(&self) -> bool {
        self.home.is_none() && self.subset.is_none()
    }

    /// A range with the keys of all series that a shard may have; `None` if the tenant does not use it.
    pub fn keys_of(&self, shard: ShardId) -> Option<RangeInclusive<ShardKey>> {
        match self.first_range_of(shard) {
            Some(_) if !self.is_by_key => Some(ShardKey(0)..=ShardKey::MAX),
            Some(range) => Some(ShardMap { shards: self.first_width(), ..self.map }.keys_of(ShardId(range))),
            None => self.splits.iter().find_map(|split| split.keys_of(shard)),
        }
    }

    /// The range of keys whose new series go to a shard; `None` if it has none.
    pub fn own_keys(&self, shard: ShardId) -> Option<RangeInclusive<ShardKey>> {
        match self.splits.of_shard(shard).next_back() {
            Some(split) => split.keys_of(shard),
            None => self.keys_of(shard).filter(|_| self.is_by_key || self.home.is_some()),
        }
    }

    /// Divides the keys of a shard among `count` shards, itself included; `None` if there is no other to be had.
    ///
    /// It may take the unused shards that a spread tenant would have in its range, so two shards never take the same.
    /// More than half of them would save little, and leave the nodes unevenly loaded, so it then takes all.
    pub fn plan_split(&self, shard: ShardId, count: u64) -> Option<Split> {
        let (keys, first_key) = (self.own_keys(shard)?, |shard| *self.map.keys_of(shard).start());
        let is_spare = |other| keys.contains(&first_key(other)) && !self.uses(other);
        let pool = Vec::from_iter(self.map.ids().filter(|other| *other == shard || is_spare(*other)));
        let count = if count > pool.len() as u64 / 2 { pool.len() } else { count as usize };
        let range = |n: usize| {
            let group = &pool[n * pool.len() / count..(n + 1) * pool.len() / count];
            // Tenants with different homes choose different targets.
            let owner = if group.contains(&shard) { shard } else { group[shard.0 as usize % group.len()] };
            (if n == 0 { *keys.start() } else { first_key(group[0]) }, owner)
        };
        let ranges = Vec::from_iter((0..count).map(range));
        (count > 1).then(|| Split { shard, ranges, last_key: *keys.end(), ..Split::default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use metrolith_model::codec::ByteReader;

    fn of_hash(hash: u64) -> SeriesHashes {
        SeriesHashes::of_hash(hash)
    }

    #[test]
    fn cuts_the_hash_space_into_equal_ranges_in_order() {
        let map = ShardMap { epoch: Epoch(1), shards: 12 };
        assert_eq!(map.shard_of(0), ShardId(0));
        assert_eq!(map.shard_of(u64::MAX), ShardId(11));
        for n in 0..12u64 {
            let first = (((u128::from(n)) << 64).div_ceil(12)) as u64;
            assert_eq!(map.shard_of(first), ShardId(n as u32));
            assert_eq!(map.shard_of(first.wrapping_sub(1)), ShardId((n as u32 + 11) % 12));
        }
        assert_eq!(map.ids().count(), 12);
    }

    /// Nodes of all releases must agree on a tenant's home.
    #[test]
    fn only_listed_tenants_are_spread() {
        let map = ShardMap { epoch: Epoch(1), shards: 12 };
        let [large, small] = ["large", "small"].map(|name| TenantId::new(name).unwrap());
        let spread = BTreeSet::from([large.clone()]);
        let ends = |tenant, spread| [0, u64::MAX].map(|hash| map.for_tenant(tenant, spread).shard_of(of_hash(hash)).0);
        assert_eq!(ends(&small, None), [0, 11]);
        assert_eq!(ends(&large, Some(&spread)), [0, 11]);
        assert_eq!(ends(&small, Some(&spread)), [11, 11]);
    }

    #[test]
    fn a_tenant_uses_exactly_its_width_in_the_order_of_its_hashes() {
        for (shards, name) in [1, 2, 12, 13, 204].into_iter().flat_map(|n| ["a", "b", "small"].map(|name| (n, name))) {
            for width in 1..=shards + 1 {
                let map = ShardMap { epoch: Epoch(1), shards }.with_width(&TenantId::new(name).unwrap(), width);
                let mut reached = Vec::from_iter((0..=1000).map(|n| map.shard_of(of_hash(u64::MAX / 1000 * n))));
                reached.dedup();
                assert_eq!(reached, Vec::from_iter(map.map.ids().filter(|shard| map.uses(*shard))));
                assert_eq!([reached.len() as u32, map.width()], [width.min(shards); 2]);
            }
        }
        let map = ShardMap { epoch: Epoch(1), shards: 12 }.with_width(&TenantId::new("small").unwrap(), 3);
        assert_eq!(
            [0, 1 << 63, u64::MAX].map(|hash| map.shard_of(of_hash(hash)).0),
            [3, 7, 11],
            "all releases must agree"
        );
    }

    #[test]
    fn splits_move_no_series_and_at_last_use_every_shard() {
        let series = |n: u64| of_hash(series_hash("", &n.to_string()));
        for (shards, width, seed) in [2, 12, 13, 204].into_iter().flat_map(|n| (0..9).map(move |i| (n, 1 + i % 5, i))) {
            let map =
                ShardMap { epoch: Epoch(1), shards }.with_width(&TenantId::new(&format!("t{seed}")).unwrap(), width);
            let (mut map, mut placed) = (TenantMap { is_by_key: true, ..map }, Vec::new());
            while let Some(mut split) = map.map.ids().find_map(|shard| map.plan_split(shard, 2 + u64::from(seed))) {
                let new = (placed.len() as u64..).take(20).map(series);
                placed.extend(new.map(|series| (series, map.shard_of(series))));
                let shard = split.shard;
                split.keep(placed.iter().filter(|(_, own)| *own == shard).map(|(series, _)| series.key));
                assert!(split.targets().all(|target| !map.uses(target)), "{split:?}");
                let mut encoded = Vec::new();
                split.encode(&mut encoded);
                assert_eq!(Split::decode(&mut ByteReader::new(&encoded)).unwrap(), split);
                map.splits.add(split.into());
                assert!(placed.iter().all(|(series, shard)| map.shard_of(*series) == *shard), "{map:?}");
            }
            assert_eq!(map.width(), shards, "{map:?}");
            assert!(placed.iter().all(|(series, shard)| map.keys_of(*shard).unwrap().contains(&series.key)));
            for shard in map.map.ids() {
                // A mirror's shards wait for these, so they must not form a circle.
                let first = map.splits.leading_to(shard).last().map_or(shard, |split| split.shard);
                assert!(map.first_range_of(first).is_some() && map.splits.leading_to(first).next().is_none());
            }
            for new in (1 << 40..).take(1000).map(series) {
                assert!(map.own_keys(map.shard_of(new)).unwrap().contains(&new.key), "{map:?}");
            }
        }
    }

    #[test]
    fn a_tenant_of_an_epoch_by_hashes_splits_only_from_its_home() {
        let of_width = |width| ShardMap { epoch: Epoch(1), shards: 12 }.with_width(&TenantId::anonymous(), width);
        let can_split = |map: TenantMap| map.map.ids().any(|shard| map.plan_split(shard, 3).is_some());
        assert_eq!([1, 3].map(of_width).map(can_split), [true, false]);
    }
}
