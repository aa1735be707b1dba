//! The labels that tell resources and scopes apart.

use serde_json::json;

use super::{REQUEST, attributes, decode_with, gauge, labels, options};
use crate::decode::otlp::Options;
use metrolith_config::otlp::Otlp;
use metrolith_model::Labels;

fn series_of(request: &str, settings: &Otlp, tells_senders_apart: bool) -> Vec<Labels> {
    let (batch, _) = decode_with(request, &Options { tells_senders_apart, ..options(settings) }).unwrap();
    batch.series.iter().map(|row| labels(&batch, row)).collect()
}

fn point_labels(resource: &[(&str, &str)], point: &[(&str, String)], settings: &Otlp) -> String {
    let resource = Vec::from_iter(resource.iter().map(|(key, value)| (*key, (*value).to_owned())));
    let request = gauge(&resource, &[json!({"attributes": attributes(point)})]);
    series_of(&request, settings, true)[0].to_string().replace('"', "")
}

#[test]
fn an_instance_is_made_up_only_of_what_no_label_shows() {
    let (job, host, pid) = (("service.name", "a"), ("host.name", "h"), ("process.pid", "1"));
    let only_host = vec!["host.name".to_owned()];
    let promoting = Otlp { promote_resource_attributes: only_host.clone(), ..Otlp::default() };
    let deriving = Otlp { instance_from_attributes: only_host, ..Otlp::default() };
    let default = Otlp::default();
    for (resource, settings, expected) in [
        (&[job][..], &default, "g{job=a}"),
        (&[job, host, ("service.instance.id", "i")], &default, "g{instance=i, job=a}"),
        (&[job, host, pid], &default, "g{instance=h/d13a500cae4ea6e0, job=a}"),
        (&[pid, host, job], &default, "g{instance=h/d13a500cae4ea6e0, job=a}"),
        (&[job, host], &promoting, "g{host_name=h, job=a}"),
        (&[job, host, pid], &deriving, "g{instance=h, job=a}"),
        (&[pid], &deriving, "g{instance=7caf1ed40363c27b}"),
    ] {
        assert_eq!(point_labels(resource, &[], settings), expected);
    }
    let own = point_labels(&[pid], &[("instance", "own".into())], &default);
    assert_eq!(own, "g{instance=own, otel_instance=7caf1ed40363c27b}");
}

#[test]
fn labels_are_only_added_and_each_series_finds_its_target_info() {
    let [before, after] = [false, true].map(|tells_apart| series_of(REQUEST, &Otlp::default(), tells_apart));
    let is_point = |labels: &&Labels| labels.metric() != "target_info";
    assert_eq!(before.iter().filter(is_point).count(), after.iter().filter(is_point).count());
    for (old, new) in before.iter().zip(after.iter().filter(is_point)) {
        assert!(old.iter().all(|(name, value)| new.get(name) == value), "{old} became {new}");
        assert_eq!(new.get("otel_scope_name"), "worker");
        assert!(after.iter().any(|info| !is_point(&info) && info.get("instance") == new.get("instance")), "{new}");
    }
    assert!(!after[0].has("instance") && after[1].has("instance"), "only the first is a delta");
    let without_scopes = Otlp { promote_scope_metadata: Some(false), ..Otlp::default() };
    assert!(!series_of(REQUEST, &without_scopes, true)[0].has("otel_scope_name"));
}

#[test]
fn a_points_own_job_and_instance_are_kept_beside_those_of_its_resource() {
    let resource = [("service.name", "a"), ("service.instance.id", "i")];
    let of = |job: &str, instance: &str| {
        point_labels(&resource, &[("job", job.into()), ("instance", instance.into())], &Otlp::default())
    };
    assert_eq!(of("a", "i"), "g{instance=i, job=a}");
    assert_eq!(of("mail", "db"), "g{exported_instance=db, exported_job=mail, instance=i, job=a}");
}

#[test]
fn equal_deltas_of_different_series_are_no_retries_once_a_label_is_dropped() {
    let interval = |email: &str| {
        let point = json!({"attributes": attributes(&[("email", email.into())]), "timeUnixNano": "5000000000"});
        let request = gauge(&[], &[point]).replace(r#""gauge":{"#, r#""sum":{"aggregationTemporality":1,"#);
        let settings = Otlp::default();
        decode_with(&request, &Options { tells_senders_apart: true, ..options(&settings) }).unwrap().0.samples[0].start
    };
    assert!(interval("x") < 0 && interval("x") == interval("x") && interval("x") != interval("y"));
}
