//! The scripted faults of `src/testkit/sim/*_tests.rs`. They need the library's private items, but as its unit tests they
//! would never be optimised.

macro_rules! scenarios {
    ($($file:ident { $($name:ident)+ })+) => {$(
        mod $file {$(
            #[tokio::test(start_paused = true)]
            #[ignore = "make simulations"]
            async fn $name() {
                metrolith::testkit::sim::$file::$name().await;
            }
        )+}
    )+};
}

scenarios! {
    alertmanager_tests {
        groups_wait_mute_repeat_and_resolve_as_upstreams
        an_alert_that_ends_while_muted_is_resolved_and_pages_when_it_returns
        an_acknowledgement_ends_with_its_alert
        an_acknowledgement_mutes_no_alert_that_returns_after_a_clock_step
        a_lapsed_alert_inhibits_only_lapsed_ones
        the_alert_of_a_node_without_a_majority_is_resolved_after_its_restart
        clock_steps_repeat_nothing_and_hold_nothing_back
        a_clock_that_stays_ahead_of_a_step_back_silences_nobody
        a_rejected_group_is_reported_although_others_succeed_and_is_sent_after_a_repair
        a_hanging_integration_delays_no_other_and_hears_the_news_afterwards
        a_node_that_cannot_reach_the_receiver_lets_the_next_one_send
        overlapping_flushes_do_not_keep_a_group_on_a_node_that_reaches_no_receiver
        a_new_route_notifies_nothing_anew_and_closes_the_old_incident
        a_stop_repeats_nothing_and_a_death_only_what_it_had_not_recorded
        an_unrecorded_page_is_resolved_even_if_it_cannot_be_sent_again
        a_page_that_failed_or_still_waited_at_a_stop_is_not_resolved
        what_is_known_of_an_issue_outlasts_its_sender_a_failure_and_its_incident
        a_paused_node_does_not_retry_what_its_successor_has_sent
        a_minority_pages_for_what_is_new_and_leaves_resolving_to_the_majority
        without_any_majority_each_node_pages_for_what_it_receives
        a_restart_of_all_nodes_brings_no_burst_no_second_wait_and_no_false_resolution
        a_node_that_starts_alone_pages_from_its_disk
    }
    compaction_tests {
        concurrent_cleanings_of_tombstones_all_succeed_and_lift_only_their_own_quarantines
        a_job_that_is_overtaken_by_other_jobs_a_delete_and_a_sweep_still_commits
        nodes_and_cores_share_the_parts_of_days
        a_compactor_may_die_at_every_step_of_every_job
        all_old_blocks_but_a_damaged_one_are_rewritten_and_keep_their_rank
    }
    disaster_tests {
        a_take_over_after_random_faults_keeps_what_was_archived_and_fences_the_former_owner
        the_last_replica_of_an_abandoned_shard_keeps_what_the_archive_lacks
        a_cluster_on_old_copies_gets_the_later_writes_from_the_archive
        a_leader_whose_disk_hangs_steps_aside_and_returns
        a_member_notices_that_old_copies_have_lost_the_last_writes_that_it_logged
    }
    delta_tests {
        totals_stay_exact_through_each_kind_of_failure
        a_total_outlives_a_flush_but_not_a_delete_of_its_last_sample
        a_retry_across_reshards_counts_once
        deltas_add_up_to_what_cumulative_points_say
        an_idle_total_expires_after_its_retries_are_refused
    }
    distance_tests {
        round_trips_of_400_ms_fail_nothing
        one_far_node_fails_nothing
        fsyncs_of_a_second_fail_nothing
        on_a_fast_network_writes_resume_within_a_second
        three_regions_lose_one_and_keep_every_acknowledged_sample
        catching_up_over_20_megabits_sends_little_twice
    }
    idle_tests {
        an_idle_node_makes_few_bucket_requests
        only_the_own_metrics_of_nodes_wait_for_the_archive
    }
    scale_tests {
        the_entries_and_fsyncs_of_a_node_do_not_grow_with_the_cluster
    }
    lone_tests {
        the_last_node_pages_and_the_cluster_takes_its_alerts_over
        one_node_pages_while_a_shard_has_no_majority
        a_rolling_restart_makes_no_node_take_all_targets
        alerts_on_recorded_series_do_not_fire_on_their_gap
        a_target_that_is_removed_during_an_outage_ends_at_once
        results_are_made_up_from_before_and_after_a_restart_of_the_last_node
        alerts_go_on_while_no_log_can_be_written
        alerts_on_pushed_samples_neither_begin_nor_end_on_a_lone_node
        under_random_partitions_every_incident_pages_and_none_lapses
    }
    memory_tests {
        targets_without_room_are_down_with_the_reason_until_there_is_room
    }
    repair_tests {
        two_restarts_in_a_row_leave_no_gap_in_results
        results_that_lack_a_late_sender_are_replaced
    }
    scrape_tests {
        targets_leave_a_dead_node_and_return_to_it
        a_node_that_cannot_store_gives_up_its_targets_unless_no_node_can
        a_drain_and_a_stop_miss_no_scrape
        a_series_that_ends_after_a_step_back_goes_stale_once_its_old_samples_have_passed
        a_blind_node_reports_its_targets_and_lends_them_out_until_it_reaches_them
        the_last_node_scrapes_all_targets_after_its_restart_and_keeps_their_failures
        series_that_replace_a_label_of_their_target_go_stale_across_a_move
        a_minority_adds_only_the_ticks_that_the_majority_lacks_and_none_of_its_failures
        without_any_majority_scrapes_wait_in_the_buffer_and_then_on_disk
        the_scrapes_of_the_last_node_outlive_its_power_cut
        a_paused_node_stores_no_late_value
        after_a_restart_of_all_nodes_the_series_are_read_back
        removed_targets_and_jobs_go_stale_even_if_their_owner_dies
        removed_targets_go_stale_even_if_their_owner_restarts
        a_broken_source_keeps_its_targets_through_a_rolling_restart
        a_node_with_an_outdated_list_revives_no_removed_target
        a_target_that_was_scraped_after_its_removal_goes_stale_without_its_last_scraper
        a_resumed_node_adds_nothing_to_targets_that_were_removed_during_its_pause
    }
    write_tests {
        each_origin_passes_its_stages
        a_flush_during_a_handover_reports_only_complete_shards
        a_replica_whose_samples_are_all_rejected_is_not_elected
        a_replica_stays_elected_only_while_samples_of_it_are_stored
        the_backlog_of_a_new_replica_only_fills_what_the_old_one_left_out
        a_backlog_that_arrives_scrape_by_scrape_fills_a_hole_to_its_end
        a_request_does_not_become_late_while_it_is_stored
        a_request_does_not_become_late_while_it_waits_for_its_retry
        of_concurrent_values_in_history_only_the_stored_one_is_acknowledged
        a_slow_bucket_hides_no_conflict_and_a_silent_one_delays_few_writes
        an_imported_value_is_not_replaced_while_the_bucket_is_away
        a_node_that_missed_a_flush_rejects_conflicts_with_it
    }
    zone_tests {
        targets_leave_their_zone_with_its_last_node_and_return_with_it
        targets_that_change_their_zone_miss_no_scrape
        a_crowded_zone_shares_its_targets_and_more_of_them_without_memory
    }
}
