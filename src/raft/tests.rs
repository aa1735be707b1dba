//! End-to-end tests of groups on a simulated disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::testing::*;
use crate::*;
use metrolith_env::{Disk, SeededRng, SimDisk};
use metrolith_model::ids::NodeId;

mod cluster;
mod crash;
mod golden;
mod openraft_suite;
mod reads;
mod salvage;
mod single;
mod slow;
