//! End-to-end tests of the real binary. They share one test program, so that their support code is built and linked
//! once.

#![allow(clippy::unwrap_used, reason = "test code, helpers included")]

#[path = "../differential/mod.rs"]
mod differential;
#[path = "../source/mod.rs"]
mod source;
#[path = "../support/mod.rs"]
mod support;

mod across_tenants;
mod alert_streams;
mod audit;
mod batch_jobs;
mod buckets;
mod built_in_alertmanager;
mod chart;
mod clients;
mod cluster;
mod command_line;
mod compare;
mod compression;
mod crash;
mod disasters;
mod discovery;
mod drill;
mod explaining;
mod growing;
mod health;
mod hostile;
mod influx;
mod integrations;
mod lateness;
mod log;
mod membership;
mod node;
mod notifications;
mod old_samples;
mod otlp;
mod pairs;
mod prometheus;
mod receivers;
mod released;
mod reports;
mod retention;
mod rules;
mod scraping;
mod sending;
mod servers;
mod survivor;
mod table;
mod teams;
mod tenant_limits;
mod tls;
mod transfer;
mod trust;
mod web_config;
