//! End-to-end tests of groups on a simulated disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::testing::*;
use super::*;
use crate::env::{Disk, SeededRng, SimDisk};
use crate::model::ids::NodeId;

mod cluster;
mod crash;
mod golden;
mod openraft_suite;
mod reads;
mod salvage;
mod single;
mod slow;
