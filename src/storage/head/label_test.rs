//! Tests series by some of their labels, without building their label sets.
//!
//! *Invariants:* a series gets the verdict of the one before only if they differ in no label that the test reads.
//!
//! *Not here:* matchers, which the index answers (`matching`).

use std::sync::Arc;

use super::core::Head;
use super::series::MemSeries;

pub trait LabelTest {
    /// Whether the value of this label can change a verdict.
    fn reads(&self, name: &str) -> bool;

    fn accepts(&self, pairs: &mut dyn Iterator<Item = (&str, &str)>, buffer: &mut String) -> bool;
}

/// Tests the series of one tenant. The buckets of a histogram follow each other, and mostly share one verdict.
pub(super) struct Verdicts<'a> {
    test: &'a dyn LabelTest,
    /// The head's when the last series was tested. Pair ids change with it.
    layout_token: Arc<()>,
    last_pairs: Vec<u32>,
    is_accepted: bool,
    buffer: String,
}

impl<'a> Verdicts<'a> {
    pub(super) fn new(test: &'a dyn LabelTest) -> Self {
        Self { test, layout_token: Arc::default(), last_pairs: Vec::new(), is_accepted: false, buffer: String::new() }
    }

    pub(super) fn accepts(&mut self, head: &Head, series: &MemSeries) -> bool {
        let (index, pairs) =
            (&head.tenants[series.tenant as usize].index, head.labels.get(series.labels_at, series.label_count));
        let is_alike = |(own, last): (&u32, &u32)| {
            own == last || {
                let name = index.pair(*own).name;
                name == index.pair(*last).name && !self.test.reads(index.name_text(name))
            }
        };
        if !Arc::ptr_eq(&self.layout_token, &head.layout_token) {
            self.layout_token = Arc::clone(&head.layout_token);
        } else if pairs.len() == self.last_pairs.len() && pairs.iter().zip(&self.last_pairs).all(is_alike) {
            return self.is_accepted;
        }
        pairs.clone_into(&mut self.last_pairs);
        self.is_accepted = self.test.accepts(&mut index.pairs_in(pairs), &mut self.buffer);
        self.is_accepted
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::head::HeadOptions;
    use metrolith_model::{Labels, TenantId};

    /// Accepts the pod `a`, and counts its calls.
    struct OfPod(Cell<usize>);

    impl LabelTest for OfPod {
        fn reads(&self, name: &str) -> bool {
            name == "pod"
        }

        fn accepts(&self, pairs: &mut dyn Iterator<Item = (&str, &str)>, _: &mut String) -> bool {
            self.0.set(self.0.get() + 1);
            pairs.filter(|pair| *pair == ("pod", "a")).count() == 1
        }
    }

    #[test]
    fn neighbours_share_a_verdict_only_if_the_test_cannot_tell_them_apart() {
        let (mut head, test) = (Head::new(HeadOptions::default(), 0), OfPod(Cell::new(0)));
        let sets =
            ["le=1 pod=a", "le=2 pod=a", "le=2 pod=b", "le=3 pod=b", "le=3 pod=a", "le=3 zone=a", "le=3", "le=4 pod=a"];
        for (hash, text) in (0..).zip(sets) {
            let labels = Labels::from_pairs(text.split(' ').filter_map(|pair| pair.split_once('=')));
            head.get_or_create(&TenantId::anonymous(), hash, labels.canonical());
        }
        let mut verdicts = Verdicts::new(&test);
        let found = Vec::from_iter(head.slab.iter().map(|(_, series)| verdicts.accepts(&head, series)));
        assert_eq!((found, test.0.get()), (sets.map(|text| text.ends_with("pod=a")).to_vec(), 6));
    }
}
