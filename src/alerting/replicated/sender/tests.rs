//! The estimate for one sender. Times are in seconds.

use std::ops::Range;

use super::*;

fn ms(second: i64) -> i64 {
    (1_700_000_000 + second) * 1000
}

fn arrival(at: i64, oldest: i64, newest: i64) -> Arrival {
    Arrival { at_ms: ms(at), oldest_ms: ms(oldest), newest_ms: ms(newest), lag_ms: ms(at) - ms(oldest) }
}

fn named(first: Arrival) -> Sender {
    Sender { name: "test".into(), ..Sender::new(false, first) }
}

fn wait_ms(sender: &Sender, now_ms: i64) -> i64 {
    (now_ms - sender.complete_ms(now_ms, false)).min(sender.patience_ms(now_ms))
}

#[test]
fn the_backlogs_of_a_crash_loop_are_no_habit_of_the_sender() {
    let mut sender = named(arrival(0, 0, 0));
    (1..=100).for_each(|at| sender.observe(arrival(at, at, at)));
    let (first, second) = (arrival(115, 101, 115), arrival(135, 116, 135));
    assert_eq!(sender.without_outage(first, ms(114), false), Some(first), "a first backlog counts as a stall");
    sender.observe(first);
    assert_eq!(sender.without_outage(second, ms(134), false), None);
    assert_eq!(sender.without_outage(second, ms(80), false), Some(second), "the sender has stalled by itself");
}

#[test]
fn a_retry_during_a_quick_restart_is_no_sign_of_a_queue() {
    let wait_after = |mut sender: Sender, resumed: i64| {
        sender.observe(sender.without_outage(arrival(51, 50, 50), ms(resumed), false).unwrap());
        wait_ms(&sender, ms(52))
    };
    let steady = || prompt((5..50).step_by(5));
    assert_eq!(wait_after(steady(), 50), MARGIN_MS);
    assert_eq!(wait_after(steady(), 10), WARM_UP_LAG_MS, "the sender is late by itself");
    assert_eq!(wait_after(named(arrival(46, 45, 45)), 50), WARM_UP_LAG_MS, "it has never been prompt");
}

#[test]
fn in_a_crash_loop_rules_follow_each_backlog_and_never_overtake_it() {
    let mut sender = named(arrival(0, 0, 0));
    (1..=100).for_each(|at| sender.observe(arrival(at, at, at)));
    for at in [120, 140, 160, 180] {
        assert_eq!(ms(at) - sender.complete_ms(ms(at), true), 19_500);
        sender.observe(sender.without_outage(arrival(at, at - 19, at), ms(at - 1), true).unwrap());
        assert_eq!((ms(at) - sender.complete_ms(ms(at), true), sender.lag_ms()), (MARGIN_MS, 0));
    }
}

/// Simulates ten minutes of a Prometheus whose three shards each send every 5 s, except during `stall`. A target is
/// the offset and the duration of its scrapes, which are 15 s apart. Checks that no sample arrives for a time that
/// was called complete, and returns the wait at each second.
fn waits(targets: &[(i64, i64)], stall: Range<i64>) -> Vec<i64> {
    let mut queues: [Vec<i64>; 3] = Default::default();
    let (mut sender, mut complete_ms, mut waits) = (None::<Sender>, 0, Vec::new());
    for now in 0..600_i64 {
        for (phase, queue) in [0, 1, 3].into_iter().zip(&mut queues) {
            let scraped = targets.iter().filter(|(offset, duration)| (now - duration) % 15 == *offset);
            queue.extend(scraped.map(|(_, duration)| now - duration));
            if now % 5 == phase && !stall.contains(&now) && !queue.is_empty() {
                let arrival = arrival(now, *queue.iter().min().unwrap(), *queue.iter().max().unwrap());
                assert!(arrival.oldest_ms > complete_ms, "{queue:?} arrives at {now}");
                sender.get_or_insert_with(|| named(arrival)).observe(arrival);
                queue.clear();
            }
        }
        let wait_ms = sender.as_ref().filter(|it| it.is_awaited()).map_or(MAX_LAG_MS, |it| wait_ms(it, ms(now)));
        complete_ms = complete_ms.max(ms(now) - wait_ms);
        waits.push(wait_ms / 1000);
    }
    waits
}

fn many_targets() -> Vec<(i64, i64)> {
    (0..15).map(|offset| (offset, 0)).collect()
}

#[test]
fn the_wait_follows_the_lag_and_covers_a_stall() {
    let with_slow_target = [many_targets(), vec![(7, 9)]].concat();
    for (targets, longest) in [(many_targets(), 5), (with_slow_target, 15), (vec![(2, 0)], 19)] {
        for start in 200..215 {
            let waits = waits(&targets, start..start + 20);
            assert!(waits[70..200].iter().chain(&waits[260..]).all(|wait| *wait <= longest), "{start}: {waits:?}");
        }
    }
}

#[test]
fn a_stopped_sender_is_awaited_for_a_minute() {
    let waits = waits(&many_targets(), 200..600);
    assert_eq!((waits.iter().max(), waits[260..].iter().max()), (Some(&60), Some(&0)));
}

/// A sender whose samples are current when they arrive.
fn prompt(times: impl IntoIterator<Item = i64>) -> Sender {
    let mut sender = named(arrival(0, 0, 0));
    times.into_iter().for_each(|at| sender.observe(arrival(at, at, at)));
    sender
}

#[test]
fn a_sender_is_awaited_no_longer_than_it_has_been_sending() {
    let longest_s = |last: i64| (last..300).map(|now| wait_ms(&prompt(1..=last), ms(now))).max().unwrap() / 1000;
    assert_eq!([0, 1, 20, 200].map(longest_s), [0, 0, 19, 59]);
}

#[test]
fn the_usual_pauses_of_a_sender_delay_nothing() {
    for times in [vec![60, 120, 180], vec![3, 4, 40, 41, 100, 170, 180]] {
        let sender = prompt(times);
        assert!((180..240).all(|now| wait_ms(&sender, ms(now)) == MARGIN_MS && !sender.is_overdue(ms(now))));
        assert!(sender.is_overdue(ms(260)));
    }
}

#[test]
fn the_pause_that_one_node_has_seen_behind_a_load_balancer_is_corrected() {
    assert!(!prompt([15]).is_overdue(ms(30)));
    assert!(prompt([15, 20]).is_overdue(ms(28)), "every third request had reached the first node");
    assert!(!prompt([15, 30, 35]).is_overdue(ms(50)), "all nodes have reported the second pause");
    assert!(!prompt([15, 100]).is_overdue(ms(115)), "a gap is no pause");
}

#[test]
fn a_backlog_is_late_in_either_order_but_a_series_with_old_timestamps_is_not() {
    let late_from = |requests: &[(i64, i64)]| {
        let mut sender = prompt(1..=100);
        for &(at, t) in requests {
            match at - t > 60 {
                true => sender.observe_backlog(arrival(at, t, t)),
                false => sender.observe(arrival(at, t, t)),
            }
        }
        let late = sender.take_late(sender.heard_ms());
        late.map(|late| (late.oldest_ms - ms(0)) / 1000)
    };
    assert_eq!(late_from(&[(300, 101), (300, 239), (300, 240)]), Some(101));
    assert_eq!(late_from(&[(300, 300), (301, 101)]), Some(101));
    assert_eq!(late_from(&[(300, 101)]), None, "it has not caught up");
    assert_eq!(late_from(&[(300, 299)]), None, "it has kept nothing");
    assert_eq!(late_from(&[(101, -500), (101, 101)]), None);
}

#[test]
fn the_first_samples_of_a_sender_are_not_late() {
    let mut sender = Sender { name: "test".into(), ..Sender::default() };
    [10, 15, 20].into_iter().for_each(|at| sender.observe(arrival(at, at - 5, at)));
    assert!(sender.is_awaited() && sender.take_late(ms(20)).is_none());
}
