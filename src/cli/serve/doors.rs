//! What a node in Prometheus' place lets its clients do: no more than Prometheus would with the same flags.
//!
//! *Invariants:* a node that may have had senders never closes its door to them by default, because they would drop
//! their samples. It starts only once its command line says whether it takes them.
//!
//! *Not here:* the flags (`prometheus`), refusing requests (`api::http::switches`).

use std::net::Ipv4Addr;

use super::first_start::FirstStart;
use metrolith_config::{Config, Error, LoadedConfig};

const PUSH: &str = "enable_push_api";

/// Gives `defaults` those of Prometheus. `given` is the configuration that the ordinary defaults lead to.
pub(super) fn close(defaults: &mut Config, given: &LoadedConfig, first: Option<FirstStart>) {
    let config = &given.config;
    defaults.enable_push_api = false;
    // Beside remote write, OTLP lets nobody do more.
    defaults.enable_otlp_api = may_have_senders(config, first) && config.enable_push_api;
    defaults.enable_rule_api = false;
    defaults.enable_reload_api = false;
    defaults.cors_origin = ".*".into();
    // The image opens the node port, which takes samples too. Nobody can join a node that advertises no address.
    if defaults.grpc.ip().is_unspecified() && config.join.is_empty() && config.grpc_advertise.is_empty() {
        defaults.grpc.set_ip(Ipv4Addr::LOCALHOST.into());
    }
}

fn may_have_senders(config: &Config, first: Option<FirstStart>) -> bool {
    !config.read_only && !first.is_some_and(|first| first.began_closed)
}

/// Fails if the node has accepted pushes so far, and nothing says whether it still shall.
pub(super) fn check_choice(loaded: &LoadedConfig, first: Option<FirstStart>) -> Result<(), Error> {
    if !may_have_senders(&loaded.config, first) || loaded.origins.contains_key(PUSH) {
        return Ok(());
    }
    let message = format!(
        "the node in {:?} has so far been open to pushed samples, which Prometheus with these flags refuses. If \
         anything sends it samples, in any protocol, add --web.enable-remote-write-receiver. If it only scrapes, add \
         --no-web.enable-remote-write-receiver. Also add --web.enable-lifecycle if you call POST /-/reload, and \
         --enable-rule-api if you change rules through the API or the web UI",
        loaded.config.data_dir
    );
    Err(Error::InvalidSetting { key: PUSH.into(), message })
}

/// Names each API that is off, with the way to turn it on.
pub(super) fn closed(config: &Config) -> Vec<&'static str> {
    let doors = [
        (config.enable_push_api, "pushed samples are refused without --web.enable-remote-write-receiver"),
        (config.enable_otlp_api, "OTLP is refused without --web.enable-otlp-receiver"),
        (config.enable_reload_api, "POST /-/reload is refused without --web.enable-lifecycle"),
        (config.enable_rule_api, "changes of rules are refused without --enable-rule-api"),
    ];
    doors.into_iter().filter(|(is_open, _)| !is_open).map(|(_, text)| text).collect()
}
