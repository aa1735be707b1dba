//! What the cache remembers, for whom, and within which bounds.

use std::ops::Range;
use std::time::Duration;

use super::*;
use metrolith_model::{Labels, TenantId};

const MINUTE: Duration = Duration::from_secs(60);

fn tenant(name: &str) -> TenantId {
    TenantId::new(name).unwrap()
}

/// Reads the series with these numbers as one body. Returns how many were parsed.
fn parsed(cache: &SeriesCache, numbers: impl IntoIterator<Item = usize>) -> usize {
    parsed_of(cache, "a", numbers)
}

fn parsed_of(cache: &SeriesCache, name: &str, numbers: impl IntoIterator<Item = usize>) -> usize {
    let (mut known, mut parsed) = (cache.of(&tenant(name)).begin([]), 0);
    for text in numbers.into_iter().map(|number| format!("{number:0100}")) {
        let parse = || {
            parsed += 1;
            Ok::<_, ()>(Labels::from_pairs([("n", &text)]))
        };
        assert_eq!(known.labels(text.as_bytes(), 0, parse).unwrap().get("n"), text);
    }
    parsed
}

#[test]
fn a_series_is_parsed_once_in_any_order_and_request() {
    let cache = SeriesCache::new(8 << 20);
    assert_eq!(parsed(&cache, (0..3000).chain([2999, 2999, 2990, 5])), 3000);
    assert_eq!(parsed(&cache, (0..3000).rev()), 0);
    assert_eq!(parsed(&cache, (1000..4000).flat_map(|number| [number, number % 7])), 1000);
}

#[test]
fn the_next_series_of_an_earlier_body_and_the_previous_one_are_expected() {
    let cache = SeriesCache::new(1 << 20);
    parsed(&cache, 0..3);
    let (mut known, line) = (cache.of(&tenant("a")).begin([]), |number: usize| format!("{number:0100} 1").into_bytes());
    assert_eq!(known.expected_length(&line(0)), None);
    known.labels(&line(0)[..100], 0, || Err(())).unwrap();
    assert_eq!([0, 1, 2].map(|number| known.expected_length(&line(number))), [Some(100), Some(100), None]);
}

#[test]
fn tenants_settings_and_contexts_never_share_labels() {
    let cache = SeriesCache::new(1 << 20);
    let settings: [&[&str]; 4] = [&[], &["ab"], &["a", "b"], &["ab", ""]];
    for is_known in [false, true] {
        for (name, settings) in ["a", "b"].into_iter().flat_map(|name| settings.map(|settings| (name, settings))) {
            let mut known = cache.of(&tenant(name)).begin(settings.iter().copied());
            for context in [0, 1, 0] {
                let own = Labels::from_pairs([("of", format!("{name} {settings:?} {context}"))]);
                assert_eq!(known.labels(b"up", context, || if is_known { Err(()) } else { Ok(own.clone()) }), Ok(&own));
            }
        }
    }
}

#[test]
fn texts_whose_hashes_collide_stay_apart() {
    let (mut index, hash) = (TextIndex::default(), TextHash::of(0));
    (0..3).for_each(|place| index.insert(hash, place));
    assert_eq!([1, 3].map(|wanted| index.find(hash, |place| place == wanted)), [Some(1), None]);
}

#[test]
fn an_error_is_not_remembered() {
    let mut known = TenantCache::default().begin([]);
    assert_eq!(known.labels(b"", 0, || Err(1)), Err(1));
    assert_eq!(known.labels(b"", 0, || Err(2)), Err(2));
}

#[test]
fn a_small_cache_keeps_a_part_and_later_follows_other_series() {
    const LIMIT: usize = 1 << 20;
    const FLEET: usize = 6000;
    let cache = SeriesCache::new(LIMIT);
    let round = |fleet: Range<usize>| parsed(&cache, fleet);
    assert_eq!(round(0..FLEET), FLEET);
    assert!((LIMIT * 9 / 10..=LIMIT).contains(&cache.maintain(LIMIT, Duration::ZERO)));
    assert!((FLEET / 3..FLEET / 2).contains(&round(0..FLEET)));
    let of_new_fleet = [0; 20].map(|_| round(FLEET..FLEET + 1000));
    assert_eq!(of_new_fleet.last(), Some(&0));
}

#[test]
fn a_tenant_that_floods_the_cache_neither_keeps_a_small_one_out_nor_evicts_it() {
    const LIMIT: usize = 1 << 20;
    let cache = SeriesCache::new(LIMIT);
    parsed_of(&cache, "flood", 0..6000);
    assert_eq!([0; 2].map(|_| parsed(&cache, 0..1000)), [1000, 0]);
    assert!(cache.maintain(LIMIT, Duration::ZERO) <= LIMIT);
    assert_eq!(parsed_of(&cache, "flood", 0..1000), 0, "it has lost only its newest series");
    parsed_of(&cache, "flood", 6000..50_000);
    assert_eq!(parsed(&cache, 0..1000), 0);
}

#[test]
fn two_large_tenants_settle_on_half_of_the_cache_each() {
    let cache = SeriesCache::new(1 << 20);
    let rounds = [0; 2].map(|_| parsed_of(&cache, "b", 0..5000));
    let alone = 5000 - rounds[1];
    parsed(&cache, 0..5000);
    for name in ["a", "b"] {
        let known = 5000 - parsed_of(&cache, name, 0..5000);
        assert!((alone * 4 / 10..alone * 7 / 10).contains(&known), "{name} knows {known} of {alone}");
    }
}

#[test]
fn without_room_a_body_still_knows_its_latest_series() {
    assert_eq!(parsed(&SeriesCache::new(0), (0..2000).flat_map(|number| [number; 3])), 2000);
}

#[test]
fn a_lower_limit_or_age_empties_the_cache() {
    let cache = SeriesCache::new(1 << 20);
    parsed(&cache, 0..100);
    let bytes = cache.maintain(1 << 20, MINUTE);
    assert!((100 * 200..100 * 400).contains(&bytes), "{bytes}");
    assert_eq!([cache.maintain(bytes, 15 * MINUTE), parsed(&cache, 0..100)], [bytes, 0]);
    assert_eq!([cache.maintain(bytes, 16 * MINUTE), parsed(&cache, 0..100)], [0, 100]);
    assert_eq!([cache.maintain(bytes - 1, 16 * MINUTE), parsed(&cache, 0..100)], [0, 100]);
}
