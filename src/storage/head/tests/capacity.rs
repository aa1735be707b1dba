//! Tests what a series costs in a head: its bytes, and the work of a flush under the lock.

use super::with_symbols as snapshot_of;
use crate::head::{Head, HeadOptions, LateSamples, SeriesEnds, Verdict};
use metrolith_model::labels::series_hash;
use metrolith_model::time::WINDOW_MS;
use metrolith_model::{ExemplarRow, Labels, Matcher, SampleRow, SeriesId, TenantId, TimeRange};

const SCRAPE_MS: i64 = 15_000;
/// What one of twelve shards has of a pod.
const SERIES_PER_POD: usize = 17;

fn labels_of(n: usize) -> Labels {
    let (pod, own) = (n / SERIES_PER_POD, n % SERIES_PER_POD);
    let of_pod = ["id", "instance", "name", "pod"].map(|name| (name, format!("{name}-{pod:032}")));
    let of_job = ["image", "job", "namespace", "node"].map(|name| (name, format!("{name}-{}", pod % 40)));
    let of_all = ["cluster", "container", "endpoint", "prometheus", "service"].map(|name| (name, name.to_owned()));
    let of_series = ["__name__", "area"].map(|name| (name, format!("{name}_{own}")));
    Labels::from_pairs(of_pod.into_iter().chain(of_job).chain(of_all).chain(of_series))
}

fn create(head: &mut Head, n: usize) -> SeriesId {
    let (tenant, labels) = (TenantId::anonymous(), labels_of(n));
    head.get_or_create(&tenant, series_hash(tenant.as_str(), labels.canonical()), labels.canonical())
}

/// Three series in ten count requests, and a tenth of the scrapes are late.
fn scrape(head: &mut Head, ids: &[SeriesId], number: i64) {
    for (n, id) in ids.iter().enumerate() {
        let noise =
            |seed: usize| (xxhash_rust::xxh3::xxh3_64_with_seed(&number.to_le_bytes(), seed as u64) % 100) as i64;
        let delay = Some(noise(n / SERIES_PER_POD)).filter(|delay| *delay <= 10).unwrap_or(0);
        let v = if n % 10 < 3 { 100 * number + noise(n) } else { 1 };
        assert_eq!(head.append_float(*id, number * SCRAPE_MS + delay, v as f64, 0, i64::MAX), Verdict::Accepted);
    }
    while head.needs_repacking() {
        let repacked = head.take_repack_batch().convert().unwrap();
        head.put_repacked(&repacked);
    }
}

fn scraped(series: usize, scrapes: i64) -> (Head, Vec<SeriesId>) {
    let mut head = Head::new(HeadOptions::default(), 0);
    let ids = Vec::from_iter((0..series).map(|n| create(&mut head, n)));
    (0..scrapes).for_each(|number| scrape(&mut head, &ids, number));
    (head, ids)
}

#[test]
fn a_series_with_three_hours_of_samples_fits_into_what_the_default_series_limit_assumes() {
    let (head, ids) = scraped(2048, 3 * WINDOW_MS / 2 / SCRAPE_MS);
    // Three quarters of 1,300 bytes (`meta::capacity`), of which the series that have ended take a twentieth.
    assert!(head.bytes() / ids.len() <= 925, "{} bytes a series", head.bytes() / ids.len());
}

#[test]
fn a_close_copies_no_chunk_and_a_flush_moves_no_list() {
    let (mut head, ids) = scraped(100, 20);
    let before = head.bytes();
    head.close(0);
    assert!(head.bytes() == before && head.slab.iter().all(|(_, series)| series.sealed.is_empty()));
    scrape(&mut head, &ids[..50], WINDOW_MS / SCRAPE_MS);
    let lists =
        |head: &Head| Vec::from_iter(ids[..50].iter().map(|id| head.series_by_id(id.0).unwrap().sealed.as_ptr()));
    let before = lists(&head);
    assert!(head.mark_flushed(0, 0));
    assert_eq!((head.series_count(), lists(&head)), (50, before));
    head.check_invariants();
}

#[test]
fn a_flush_in_steps_visits_only_their_series_and_ends_like_a_whole_one() {
    let [mut whole, mut stepped] = [(); 2].map(|()| {
        let (mut head, ids) = scraped(3000, 3);
        head.start_carrying_exemplars();
        head.append_exemplar(ids[1], &ExemplarRow { t: 1, v: 1.0, labels: Labels::empty() });
        head.close(0);
        scrape(&mut head, &Vec::from_iter(ids.into_iter().step_by(10)), WINDOW_MS / SCRAPE_MS);
        // A restore estimates how long each series has been idle, which decides whether it is remembered as retired.
        Head::restore(&mut &snapshot_of(&head)[..], 0).unwrap()
    });
    whole.mark_flushed(0, 0);
    // A new leader starts over, on a replica that was restored between two steps.
    stepped.drop_flushed(&[(0, 0)], stepped.id_range(0, 700));
    assert_eq!((stepped.series_count(), stepped.windows()[0].samples), (3000 - 630, 3 * 2300));
    stepped = Head::restore(&mut &snapshot_of(&stepped)[..], 0).unwrap();
    let (mut first, mut series_after_steps) = (0, Vec::new());
    while first < Head::ALL_IDS.end {
        let ids = stepped.id_range(first, 1070);
        first = ids.end;
        assert!(stepped.drop_flushed(&[(0, 0)], ids));
        stepped.check_invariants();
        series_after_steps.push(stepped.series_count());
    }
    assert_eq!(series_after_steps, [1470, 507, 300]);
    assert!(snapshot_of(&stepped) == snapshot_of(&whole));
    assert!(stepped.bytes() < whole.bytes() / 10 * 11, "the last step releases the memory");
}

/// Replicas of earlier releases, and restored ones, have sealed the chunk.
#[test]
fn an_open_chunk_of_a_closed_generation_behaves_like_a_sealed_one() {
    let last_t = 19 * SCRAPE_MS;
    for (t, start) in [(last_t, 0), (last_t - 1, 0), (last_t + 1, 0), (last_t + 1, 7), (WINDOW_MS, 0)] {
        let [lazy, sealed] = [false, true].map(|is_sealed| {
            let mut head = Head::new(HeadOptions::default(), 0);
            let (id, mut late) = (create(&mut head, 0), LateSamples::default());
            (0..20).for_each(|number| _ = head.append_float(id, number * SCRAPE_MS, 1.0, 0, i64::MAX));
            head.close(0);
            if is_sealed {
                head = Head::restore(&mut &snapshot_of(&head)[..], 0).unwrap();
                assert!(!head.series_by_id(id.0).unwrap().is_open());
            }
            let window = TimeRange::new(0, WINDOW_MS - 1);
            head.remember_ends(1, SeriesEnds::new(window, Head::collect_ends(&mut &head, window, 0)));
            let (ends, hash) = (head.ends_of(1, 0).unwrap(), head.series_by_id(id.0).unwrap().hash);
            assert_eq!([last_t, last_t + 1].map(|t| ends.reaches(hash, t)), [true, false]);
            let verdict = head.append_float_row(id, &SampleRow { t, v: 1.0, start }, i64::MAX, (0, &mut late));
            head.apply_late(&mut late);
            let before_flush = snapshot_of(&head);
            head.mark_flushed(0, 0);
            head.check_invariants();
            (verdict, late.verdicts().to_vec(), before_flush, snapshot_of(&head))
        });
        assert_eq!(lazy, sealed, "a sample at {t}");
    }
}

#[test]
fn an_index_that_is_compacted_finds_the_remaining_series() {
    let (mut head, ids) = scraped(6000, 1);
    let remaining = Vec::from_iter((3000..3030).chain([5999]));
    scrape(&mut head, &Vec::from_iter(remaining.iter().map(|n| ids[*n])), WINDOW_MS / SCRAPE_MS);
    head.close(0);
    head.mark_flushed(0, 0);
    assert!(head.tenants[0].index.pair_ids() < 100);
    for mut head in [Head::restore(&mut &snapshot_of(&head)[..], 0).unwrap(), head] {
        for n in &remaining {
            let labels = labels_of(*n);
            let matchers = Vec::from_iter(labels.iter().map(|(name, value)| Matcher::equal(name, value)));
            let found = head.select(&TenantId::anonymous(), &matchers, TimeRange::all());
            assert_eq!(Vec::from_iter(found.into_iter().map(|series| series.labels)), [labels]);
            assert_eq!(create(&mut head, *n), ids[*n]);
        }
        head.close(WINDOW_MS);
        head.mark_flushed(WINDOW_MS, 0);
        assert_eq!(head.tenants[0].index.heap_bytes(), 0);
    }
}
