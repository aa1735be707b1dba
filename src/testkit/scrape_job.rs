//! The properties of a scrape job and its targets under arbitrary settings.

use metrolith_model::Labels;
use metrolith_net::discovery::ADDRESS_LABEL;
use metrolith_scrape::job::Job;
use metrolith_scrape::target::Target;

/// Reads one entry of `scrape_configs` and relabels its static targets. Returns whether any of them is active.
pub fn resolve_arbitrary(data: &[u8]) -> bool {
    let Ok(job) = Job::from_yaml(&String::from_utf8_lossy(data)) else { return false };
    let mut has_active = false;
    for list in &job.config.static_configs {
        for address in &list.targets {
            let mut labels = Labels::from_pairs(&list.labels).to_builder();
            labels.set(ADDRESS_LABEL, address);
            let discovered = job.discovered_labels(labels.clone()).to_builder();
            let is_dropped = job.target_relabeller.trace(discovered).any(|(_, output)| output.is_none());
            let target = Target::new(&job, labels);
            assert_eq!(target == Ok(None), is_dropped, "the trace disagrees");
            if let Ok(Some(Target { labels, url, interval, timeout, .. })) = target {
                assert!(labels.has("instance") && !timeout.is_zero() && timeout <= interval);
                assert!(url.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#'), "{url}");
                has_active = true;
            }
        }
    }
    has_active
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::resolve_arbitrary;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 128, ..Default::default() })]

        #[test]
        fn any_label_gives_a_sound_target_or_none(
            size in "([0-9](\\.5)?(K|Mi)?B){1,2}",
            label in "__(address__|scheme__|metrics_path__|param_é|scrape_timeout__)|instance|\\$1",
            text in "[a01s:/#?%@ ${}é]{0,6}",
            action in "replace|labelmap|keep",
        ) {
            let job = format!("job_name: a\nbody_size_limit: {size}\nstatic_configs: [{{targets: [h]}}]\n");
            prop_assert!(resolve_arbitrary(job.as_bytes()));
            let rule = format!("{{action: {action}, target_label: '{label}', replacement: '{text}'}}");
            resolve_arbitrary(format!("{job}relabel_configs: [{rule}]").as_bytes());
        }
    }
}
