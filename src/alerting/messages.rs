//! Commands and snapshot sections of the alerting group, generated from `proto/metrolith/v1/alerting.proto`.

#![allow(clippy::all, clippy::pedantic)]

include!(concat!(env!("OUT_DIR"), "/metrolith.v1.alerting.rs"));
