//! Sorts many label sets into block order without comparing their text.
//!
//! *Invariants:* the order equals that of [`order::compare`](super::order::compare).
//!
//! *Not here:* the definition of block order (`order`), ranks and rows (`model::label_ranks`).

use super::order::{BOUND_LABEL, Key, LEADING, bound_of};
use metrolith_model::Labels;
use metrolith_model::label_ranks::{RankedLabels, Rows, sorted_indexes};

/// Returns the indexes of `sets` in block order.
pub fn block_order(sets: &[&Labels]) -> Vec<u32> {
    RankedLabels::new(sets).map_or_else(|| by_keys(sets), |ranked| by_ranks(&ranked))
}

/// Returns the indexes of `sets` in label order, and in block order.
pub fn label_and_block_order(sets: &[&Labels]) -> (Vec<u32>, Vec<u32>) {
    if let [_] = sets {
        return (vec![0], vec![0]);
    }
    match RankedLabels::new(sets) {
        Some(ranked) => (ranked.label_order(), by_ranks(&ranked)),
        None => (sorted_indexes(sets), by_keys(sets)),
    }
}

fn by_keys(sets: &[&Labels]) -> Vec<u32> {
    sorted_indexes(&Vec::from_iter(sets.iter().map(|labels| Key::new(labels))))
}

/// The part that a pair plays in block order.
#[derive(Clone, Copy)]
enum Role {
    /// Its name is at this index of `LEADING`.
    Leading(u8),
    Other,
    /// A bucket bound, with its rank among the bounds.
    Bound(u32),
}

fn by_ranks(ranked: &RankedLabels<'_>) -> Vec<u32> {
    let (roles, mut rows) = (roles(&ranked.pairs), Rows::default());
    for row in 0..ranked.rows.count() {
        let (start, mut bound) = (rows.ranks.len(), 0);
        rows.ranks.extend([0; LEADING.len()]);
        for rank in ranked.rows.row(row) {
            match roles[*rank as usize - 1] {
                Role::Leading(at) => rows.ranks[start + usize::from(at)] = *rank,
                Role::Other => rows.ranks.push(*rank),
                Role::Bound(rank) => bound = rank,
            }
        }
        rows.ranks.extend([0, bound]);
        rows.end_row();
    }
    rows.sorted(ranked.pairs.len())
}

fn roles(pairs: &[(&str, &str)]) -> Vec<Role> {
    let role = |name| LEADING.iter().position(|l| *l == name).map_or(Role::Other, |at| Role::Leading(at as u8));
    let mut roles: Vec<Role> = pairs.iter().map(|(name, _)| role(*name)).collect();
    let bounds = pairs.iter().enumerate().filter(|(_, (name, _))| *name == BOUND_LABEL);
    let mut bounds: Vec<(f64, usize)> = bounds.map(|(at, (_, value))| (bound_of(value), at)).collect();
    // The sort is stable, so the text breaks ties.
    bounds.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    (1..).zip(bounds).for_each(|(rank, (_, at))| roles[at] = Role::Bound(rank));
    roles
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::block::order;
    use metrolith_model::label_ranks::{arrange, label_order};

    fn label_sets() -> impl Strategy<Value = Vec<Labels>> {
        let name = select(vec!["A", "__name__", "a", "ab", "b", "cluster", "instance", "job", "le", "le", "pod", "z"]);
        let values = ["1", "1.0", "10", "2", "-0", "0", "+Inf", "-Inf", "NaN", "x", "x\0", "xy", "é"].map(String::from);
        let value = prop_oneof![9 => select(values.to_vec()), 1 => (126usize..129).prop_map(|n| "x".repeat(n))];
        let pairs = || prop::collection::vec((name.clone(), value.clone()), 0..12);
        // Shared labels make rows tie for several rounds.
        (pairs(), 0usize..30, prop::collection::vec((pairs(), 0usize..12), 0..60)).prop_map(|(shared, padding, own)| {
            let padding = (0..padding).map(|i| (format!("B{i}"), "1".to_owned()));
            let set = |(own, len): &(Vec<(&str, String)>, usize)| {
                let pairs = shared.iter().chain(own.iter().take(*len)).map(|(n, v)| (n.to_string(), v.clone()));
                Labels::from_pairs(pairs.chain(padding.clone()))
            };
            own.iter().map(set).collect()
        })
    }

    fn assert_sorts_like_text(sets: &[Labels]) {
        let (references, mut expected): (Vec<&Labels>, _) = (sets.iter().collect(), sets.to_vec());
        let (by_labels, by_block) = label_and_block_order(&references);
        expected.sort();
        assert_eq!(arrange(sets.to_vec(), &by_labels), expected);
        assert_eq!(arrange(sets.to_vec(), &label_order(&references)), expected);
        expected.sort_by(order::compare);
        assert_eq!(arrange(sets.to_vec(), &by_block), expected);
        assert_eq!(block_order(&references), by_block);
        let is_stable = |pair: &[u32]| sets[pair[0] as usize] != sets[pair[1] as usize] || pair[0] < pair[1];
        assert!(by_labels.windows(2).all(is_stable));
    }

    #[test]
    fn sets_that_share_no_pairs_are_sorted_as_text() {
        let set = |i: usize| {
            Labels::from_pairs([("a", i * 7 % 900), ("b", i), ("job", i * 11 % 900)].map(|(n, v)| (n, v.to_string())))
        };
        let sets: Vec<Labels> = (0..900).map(set).collect();
        assert!(RankedLabels::new(&sets.iter().collect::<Vec<_>>()).is_none());
        assert_sorts_like_text(&sets);
    }

    proptest! {
        #[test]
        fn ranks_sort_like_text(sets in label_sets()) {
            prop_assert!(RankedLabels::new(&sets.iter().collect::<Vec<_>>()).is_some());
            assert_sorts_like_text(&sets);
        }
    }
}
