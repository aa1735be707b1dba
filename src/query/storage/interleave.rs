//! Merges the orders of several blocks without comparing labels.
//!
//! All blocks sort their series alike, so a series can be read as soon as it comes next in every block that has it.
//!
//! *Invariants:* every series is returned once, even if the orders contradict each other.
//!
//! *Not here:* which series of two blocks are the same (`gather`).

const NONE: u32 = u32::MAX;

/// Returns the numbers below `count` in an order that agrees with each of `orders`.
pub(super) fn interleaved(orders: &[Vec<u32>], count: usize) -> Vec<u32> {
    // For each series, the orders that have yet to reach it.
    let mut missing = vec![0u32; count];
    orders.iter().flatten().for_each(|series| missing[*series as usize] += 1);
    let mut merged = Vec::with_capacity(count);
    merged.extend((0..count as u32).filter(|series| missing[*series as usize] == 0));
    // The orders that stand at a series form a linked list.
    let (mut first_waiting, mut next_waiting) = (vec![NONE; count], vec![NONE; orders.len()]);
    let mut rests = Vec::from_iter(orders.iter().map(|order| order.iter()));
    let mut ready = Vec::from_iter((0..orders.len() as u32).rev());
    while let Some(order) = ready.pop() {
        for &series in &mut rests[order as usize] {
            let at = series as usize;
            missing[at] -= 1;
            if missing[at] > 0 {
                next_waiting[order as usize] = std::mem::replace(&mut first_waiting[at], order);
                break;
            }
            merged.push(series);
            let mut waiting = first_waiting[at];
            while waiting != NONE {
                ready.push(waiting);
                waiting = next_waiting[waiting as usize];
            }
        }
    }
    merged.extend((0..count as u32).filter(|series| missing[*series as usize] > 0));
    merged
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_block_is_read_in_its_order(
            all in Just(Vec::from_iter(0..40u32)).prop_shuffle(),
            masks in prop::collection::vec(any::<u64>(), 0..8),
        ) {
            let subset = |series: &[u32], mask: u64| Vec::from_iter(series.iter().copied().filter(|n| mask >> n & 1 == 1));
            let orders = Vec::from_iter(masks.iter().map(|mask| subset(&all, *mask)));
            let mut merged = interleaved(&orders, all.len());
            for (order, mask) in orders.iter().zip(masks) {
                prop_assert_eq!(&subset(&merged, mask), order);
            }
            merged.sort_unstable();
            prop_assert_eq!(merged, Vec::from_iter(0..40));
        }
    }

    #[test]
    fn orders_that_contradict_each_other_lose_no_series() {
        assert_eq!(interleaved(&[vec![3, 0, 1, 2], vec![1, 0]], 5), [4, 3, 0, 1, 2]);
    }
}
