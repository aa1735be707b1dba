//! The Alertmanager's commands and snapshot section, generated from `proto/metrolith/v1/alertmanager.proto`.

#![allow(clippy::all, clippy::pedantic)]

include!(concat!(env!("OUT_DIR"), "/metrolith.v1.alertmanager.rs"));
