//! End-to-end tests of groups on a simulated disk.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::registry::Registry;

use super::testing::*;
use super::*;
use crate::env::{Clock, Disk, SeededRng, SimDisk, SystemClock};
use crate::model::ids::NodeId;

mod cluster;
mod crash;
mod golden;
mod openraft_suite;
mod reads;
mod salvage;
mod single;
mod slow;
