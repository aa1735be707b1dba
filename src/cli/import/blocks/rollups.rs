//! Buffers imported rollups, and uploads them as blocks of one day.
//!
//! *Invariants:* an hour whose time the tenant has already is left out (`ingest::import::stored`).

use std::collections::BTreeMap;

use anyhow::Context;
use reqwest::Method;
use serde::Deserialize;

use super::BlockUploader;
use metrolith_catalog::store::layout::HOURLY;
use metrolith_ingest::import::{StoredHours, StoredRequest};
use metrolith_model::cold::ColdSort;
use metrolith_model::hours::{self, Summary, TAIL_MS, whole_hours};
use metrolith_model::labels::series_hash;
use metrolith_model::time::DAY_MS;
use metrolith_model::{Columns, TimeRange};
use metrolith_storage::block::rollup_line::with_hours;
use metrolith_storage::block::{BlockWriter, RollupSeries, Scratch, SeriesInput, order};
use metrolith_transfer::tsdb::merge_samples;

/// The buffer is uploaded once it takes about this much memory. No file of a block is larger.
const MAX_BUFFER_BYTES: usize = 256 << 20;

#[derive(Default)]
pub(super) struct RollupBuffer {
    /// By the start of the day.
    days: BTreeMap<i64, Vec<RollupSeries>>,
    bytes: usize,
}

#[derive(Deserialize)]
struct StoredReply {
    data: StoredHours,
}

impl BlockUploader<'_> {
    /// Adds some hours of a series. Calls may come in any order.
    pub(in crate::cli::import) fn push_rollup(&mut self, series: &RollupSeries) -> anyhow::Result<()> {
        let (accepted, mut days) = (self.retention.times_of(&series.labels), Vec::new());
        let day_of = |hour: &Summary| accepted.contains(hour.last_t).then(|| hour.last_t.div_euclid(DAY_MS) * DAY_MS);
        for hour in &series.hours {
            match day_of(hour) {
                Some(day) => days.push(day),
                None if hour.last_t < accepted.start => self.counts.too_old += u64::from(hour.samples().max(1)),
                None => self.counts.too_new += u64::from(hour.samples().max(1)),
            }
        }
        days.dedup();
        for day in days {
            let part = with_hours(series, |hour| day_of(hour) == Some(day));
            self.rollups.bytes +=
                size_of_val(&part) + part.labels.heap_bytes() + part.tails.heap_bytes() + size_of_val(&*part.hours);
            self.rollups.days.entry(day).or_default().push(part);
        }
        if self.rollups.bytes >= MAX_BUFFER_BYTES { self.end_rollups() } else { Ok(()) }
    }

    /// Uploads the buffered rollups. Call it before the counts are read.
    pub(in crate::cli::import) fn end_rollups(&mut self) -> anyhow::Result<()> {
        std::mem::take(&mut self.rollups).days.into_iter().try_for_each(|(day, parts)| self.upload_day(day, parts))
    }

    fn upload_day(&mut self, day_ms: i64, mut parts: Vec<RollupSeries>) -> anyhow::Result<()> {
        parts.cold_sort_by(|a, b| order::compare(&a.labels, &b.labels));
        let tenant = self.tenant.clone();
        let hash_of = |series: &RollupSeries| series_hash(tenant.as_str(), series.labels.canonical());
        let request =
            serde_json::to_vec(&StoredRequest { day_ms, series_hashes: parts.iter().map(hash_of).collect() })?;
        let reply = self.client.send(Method::POST, &format!("admin/imports/{}/stored", self.id), request.into())?;
        let mut stored = serde_json::from_slice::<StoredReply>(&reply).context("read the stored hours")?.data;
        let options = self.writer_options(DAY_MS).for_rollup(DAY_MS);
        let (mut writer, hours_before) = (BlockWriter::spooled(options, Scratch::default())?, self.counts.hours);
        for parts in parts.chunk_by(|a, b| a.labels == b.labels) {
            let hash = hash_of(&parts[0]);
            let (tails, hours) = self.new_hours(parts, stored.remove(&hash).unwrap_or_default());
            writer.push_with_hours(
                SeriesInput { labels: &parts[0].labels, hash, samples: &tails, exemplars: &[] },
                &hours,
            )?;
            self.counts.hours += hours.len() as u64;
        }
        if self.counts.hours > hours_before { self.upload(writer, HOURLY) } else { Ok(()) }
    }

    /// Joins the `parts` of one series, without the hours that overlap `stored` ones or those of an earlier part.
    fn new_hours(&mut self, parts: &[RollupSeries], mut stored: Vec<[i64; 2]>) -> (Columns, Vec<Summary>) {
        let (mut tails, mut hours) = (Columns::default(), Vec::new());
        for part in parts {
            let new = with_hours(part, |hour| {
                let in_hour = stored.iter().copied().filter(|[first, _]| whole_hours(hour.span()).contains(*first));
                let span = in_hour.reduce(|a, b| [a[0].min(b[0]), a[1].max(b[1])]).map(|[a, b]| TimeRange::new(a, b));
                let Some(span) = span.filter(|span| span.overlaps(&hour.span())) else { return true };
                // A smaller difference is that between the scrapes of two replicas.
                match span.start - hour.first_t > TAIL_MS || hour.last_t - span.end > TAIL_MS {
                    true => self.counts.partly_stored_hours += 1,
                    false => self.counts.stored_hours += 1,
                }
                false
            });
            stored.extend(new.hours.iter().map(|hour| [hour.first_t, hour.last_t]));
            merge_samples(&mut tails, &new.tails);
            hours::merge(&std::mem::take(&mut hours), &new.hours, &mut hours);
        }
        (tails, hours)
    }
}
