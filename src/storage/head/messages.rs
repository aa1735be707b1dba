//! The samples that wait to be sent on, generated from `proto/metrolith/v1/outbox.proto`.

#![allow(clippy::all, clippy::pedantic)]

include!(concat!(env!("OUT_DIR"), "/metrolith.v1.outbox.rs"));
