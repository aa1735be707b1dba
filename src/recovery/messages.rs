//! The objects of the archive, generated from `proto/metrolith/v1/archive.proto`.

#![allow(clippy::all, clippy::pedantic)]

include!(concat!(env!("OUT_DIR"), "/metrolith.v1.archive.rs"));
