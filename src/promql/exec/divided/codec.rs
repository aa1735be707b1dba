#![doc = include_str!("format.md")]
//!
//! *Invariants:* decoding takes memory in proportion to its input. What it accepts fits the plan.
//!
//! *Not here:* compression and transport (`query::pieces`).

use std::sync::Arc;
use std::time::Duration;

use super::duplicates::{Claim, Loss};
use super::output::{Results, Tally};
use super::side::{Part, SideIndex};
use super::{Task, Work};
use crate::annotations::Annotations;
use crate::exec::Engine;
use crate::exec::aggregate::Origin;
use crate::exec::aggregation::best::Ranked;
use crate::exec::column::{Column, ScalarColumn, Series, Value};
use crate::exec::profile::{Amount, ExprCost};
use crate::plan::NodeId;
use crate::plan::division::Division;
use metrolith_model::codec::{ByteReader, Malformed, put_bytes, put_f64, put_str, put_varint};
use metrolith_model::histogram::codec::{put_histogram, read_histogram};
use metrolith_model::{Labels, MatchOp, Matcher};

const FRAME_BYTES: usize = 256 << 10;

const TASK: u64 = 0;
const ARGUMENT: u64 = 1;
const SIDE: u64 = 2;
const SIDE_SERIES: u64 = 3;

const TOTALS: u64 = 0;
const GROUPS: u64 = 1;
const SERIES: u64 = 2;
const TALLY: u64 = 3;
const LABEL_CLAIMS: u64 = 4;
const MATCH_CLAIMS: u64 = 5;

struct FrameWriter<'w> {
    frame: Vec<u8>,
    record: Vec<u8>,
    emit: &'w mut dyn FnMut(Vec<u8>),
}

impl<'w> FrameWriter<'w> {
    fn new(emit: &'w mut dyn FnMut(Vec<u8>)) -> Self {
        Self { frame: Vec::new(), record: Vec::new(), emit }
    }

    fn add(&mut self, numbers: &[u64], rest: impl FnOnce(&mut Vec<u8>)) {
        self.record.clear();
        put_numbers(&mut self.record, numbers);
        rest(&mut self.record);
        put_bytes(&mut self.frame, &self.record);
        if self.frame.len() >= FRAME_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        (self.emit)(std::mem::take(&mut self.frame));
    }
}

impl<'a> Work<'a> {
    /// Work to be filled by [`Work::read_tasks`].
    pub fn without_tasks(engine: &'a Engine, division: &'a Division) -> Self {
        Self { engine, division, tasks: Vec::new() }
    }

    pub fn side_bytes(&self) -> usize {
        self.tasks.iter().flat_map(|task| task.sides.values()).map(|side| side.bytes).sum()
    }

    pub fn write_tasks(&self, emit: &mut dyn FnMut(Vec<u8>)) {
        let mut writer = FrameWriter::new(emit);
        for task in &self.tasks {
            writer.add(&[TASK, task.root.0.into(), task.is_traced.into(), task.narrowing.len() as u64], |out| {
                for matcher in &task.narrowing {
                    put_str(out, &matcher.name);
                    out.push((matcher.op == MatchOp::Regex).into());
                    put_str(out, &matcher.value);
                }
                out.push(task.part.is_some().into());
                task.part
                    .iter()
                    .for_each(|(join, part)| put_numbers(out, &[join.0, part.index, part.count].map(u64::from)));
            });
            for (id, value) in &task.arguments {
                let head = |kind: u64| [ARGUMENT, id.0.into(), kind];
                match value {
                    Value::Scalar(ScalarColumn::Same(v)) => writer.add(&head(0), |out| put_f64(out, *v)),
                    Value::Scalar(ScalarColumn::Steps(all)) => writer.add(&head(1), |out| put_floats(out, all)),
                    Value::Text(text) => writer.add(&head(2), |out| put_bytes(out, text)),
                    Value::Vector(_) | Value::Matrix(_) => unreachable!("BUG: an argument of a chain has series"),
                }
            }
            for (join, side) in &task.sides {
                writer.add(&[SIDE, join.0.into(), side.part.index.into(), side.part.count.into()], |_| {});
                for (signature, series) in side.series.iter().flat_map(|(key, all)| all.iter().map(move |s| (key, s))) {
                    writer.add(&[SIDE_SERIES, join.0.into()], |out| {
                        put_str(out, signature);
                        put_series(out, series);
                    });
                }
            }
        }
        writer.flush();
    }

    pub fn read_tasks(&mut self, frame: &[u8]) -> Result<(), Malformed> {
        let mut records = ByteReader::new(frame);
        while !records.is_empty() {
            let r = &mut records.part("record")?;
            let (kind, node) = (r.varint("kind")?, self.read_node(r)?);
            if kind == TASK {
                let task = self.read_task(node, r)?;
                self.tasks.push(task);
                continue;
            }
            let (task, steps) =
                (self.tasks.last_mut().ok_or(r.malformed("task"))?, self.division.plan.node(node).grid.len());
            match kind {
                ARGUMENT if self.division.arguments(task.root).contains(&node) => {
                    let value = match r.varint("type")? {
                        0 => Value::Scalar(ScalarColumn::Same(r.f64("scalar")?)),
                        1 => Value::Scalar(ScalarColumn::Steps(read_floats(r, steps)?)),
                        _ => Value::Text(r.part("string")?.rest().into()),
                    };
                    task.arguments.insert(node, value);
                }
                SIDE => drop(task.sides.insert(node, Arc::new(SideIndex::new(read_part(r)?)))),
                SIDE_SERIES => {
                    let side = task.sides.get_mut(&node).and_then(Arc::get_mut).ok_or(r.malformed("side"))?;
                    side.add(r.str("signature")?, read_series(r, steps)?);
                }
                _ => return Err(r.malformed("kind")),
            }
        }
        Ok(())
    }

    fn read_node(&self, r: &mut ByteReader<'_>) -> Result<NodeId, Malformed> {
        let id = read_u32(r, "node")?;
        ((id as usize) < self.division.plan.nodes.len()).then_some(NodeId(id)).ok_or(r.malformed("node"))
    }

    fn read_task(&self, root: NodeId, r: &mut ByteReader<'_>) -> Result<Task, Malformed> {
        self.division.chains.get(&root).ok_or(r.malformed("root"))?;
        let (is_traced, mut narrowing) = (read_flag(r)?, Vec::new());
        for _ in 0..r.count("matchers")? {
            let (name, op) = (r.str("name")?, if read_flag(r)? { MatchOp::Regex } else { MatchOp::Equal });
            narrowing.push(Matcher::accepted(name, op, r.str("value")?).map_err(|_| r.malformed("matcher"))?);
        }
        let part = if read_flag(r)? { Some((self.read_node(r)?, read_part(r)?)) } else { None };
        Ok(Task { root, is_traced, narrowing, arguments: Default::default(), sides: Default::default(), part })
    }

    /// Adds a frame of another node to `results`, which began as [`Work::no_results`].
    pub fn read_results(&self, frame: &[u8], results: &mut Results) -> Result<(), Malformed> {
        let mut records = ByteReader::new(frame);
        while !records.is_empty() {
            let r = &mut records.part("record")?;
            let number = read_u32(r, "task")? as usize;
            let (task, result) = self.tasks.get(number).zip(results.0.get_mut(number)).ok_or(r.malformed("task"))?;
            match r.varint("kind")? {
                TOTALS => (result.count, result.metrics) = (r.varint("count")?, read_loss(r)?),
                GROUPS => result.groups.as_mut().ok_or(r.malformed("groups"))?.read(r.rest())?,
                SERIES => {
                    let origin = match read_flag(r)? {
                        true => Some(Origin { labels: read_labels(r)?, branch: read_u32(r, "branch")? }),
                        false => None,
                    };
                    result.series.push(Ranked {
                        origin,
                        series: read_series(r, self.division.plan.node(task.root).grid.len())?,
                    });
                }
                TALLY => result.tallies.entry(self.read_node(r)?).or_default().merge(read_tally(r)?),
                kind @ (LABEL_CLAIMS | MATCH_CLAIMS) => {
                    let tally = result.tallies.entry(self.read_node(r)?).or_default();
                    let (claims, []) = r.rest().as_chunks::<{ size_of::<Claim>() }>() else {
                        return Err(r.malformed("claims"));
                    };
                    let claims = claims.iter().map(|bytes| -> Claim {
                        std::array::from_fn(|at| u32::from_le_bytes(bytes.as_chunks().0[at]))
                    });
                    if kind == LABEL_CLAIMS { &mut tally.labels } else { &mut tally.matches }.0.extend(claims);
                }
                _ => return Err(r.malformed("kind")),
            }
        }
        Ok(())
    }
}

impl Results {
    pub fn write(self, emit: &mut dyn FnMut(Vec<u8>)) {
        let mut writer = FrameWriter::new(emit);
        for (task, result) in (0..).zip(self.0) {
            writer.add(&[task, TOTALS, result.count], |out| put_loss(out, &result.metrics));
            if let Some(groups) = result.groups {
                groups.write(&mut |record| writer.add(&[task, GROUPS], |out| out.extend_from_slice(record)));
            }
            for Ranked { origin, series } in result.series {
                writer.add(&[task, SERIES, origin.is_some().into()], |out| {
                    if let Some(origin) = origin {
                        put_str(out, origin.labels.canonical());
                        put_varint(out, origin.branch.into());
                    }
                    put_series(out, &series);
                });
            }
            for (node, tally) in result.tallies {
                writer.add(&[task, TALLY, node.0.into()], |out| put_tally(out, &tally));
                for (kind, claims) in [(LABEL_CLAIMS, tally.labels), (MATCH_CLAIMS, tally.matches)] {
                    for some in claims.0.chunks(FRAME_BYTES / size_of::<Claim>()) {
                        let bytes = some.as_flattened().iter().flat_map(|number| number.to_le_bytes());
                        writer.add(&[task, kind, node.0.into()], |out| out.extend(bytes));
                    }
                }
            }
        }
        writer.flush();
    }
}

fn put_numbers(out: &mut Vec<u8>, numbers: &[u64]) {
    numbers.iter().for_each(|number| put_varint(out, *number));
}

fn read_u32(r: &mut ByteReader<'_>, what: &'static str) -> Result<u32, Malformed> {
    u32::try_from(r.varint(what)?).map_err(|_| r.malformed(what))
}

fn read_flag(r: &mut ByteReader<'_>) -> Result<bool, Malformed> {
    Ok(r.byte("flag")? != 0)
}

fn read_part(r: &mut ByteReader<'_>) -> Result<Part, Malformed> {
    Ok(Part { index: read_u32(r, "part")?, count: read_u32(r, "parts")? })
}

fn read_labels(r: &mut ByteReader<'_>) -> Result<Labels, Malformed> {
    Labels::from_canonical(r.str("labels")?).ok_or(r.malformed("labels"))
}

fn put_floats(out: &mut Vec<u8>, values: &[f64]) {
    out.extend(values.iter().flat_map(|v| v.to_le_bytes()));
}

fn read_floats(r: &mut ByteReader<'_>, steps: usize) -> Result<Vec<f64>, Malformed> {
    Ok(r.take(8 * steps, "values")?.as_chunks().0.iter().map(|bytes| f64::from_le_bytes(*bytes)).collect())
}

fn put_series(out: &mut Vec<u8>, Series { labels, dropped, column }: &Series) {
    put_str(out, labels.canonical());
    out.push((*dropped).into());
    put_floats(out, &column.values);
    put_varint(out, column.histograms.len() as u64);
    for (step, histogram) in &column.histograms {
        put_varint(out, (*step).into());
        put_histogram(out, histogram);
    }
}

fn read_series(r: &mut ByteReader<'_>, steps: usize) -> Result<Series, Malformed> {
    let (labels, dropped) = (read_labels(r)?, read_flag(r)?);
    let mut column = Column { values: read_floats(r, steps)?, histograms: Vec::new() };
    for _ in 0..r.count("histograms")? {
        let (step, histogram) = (read_u32(r, "step")?, read_histogram(r)?);
        let is_next = (step as usize) < steps && column.histograms.last().is_none_or(|(last, _)| *last < step);
        if !is_next || !histogram.has_valid_layout() {
            return Err(r.malformed("histogram"));
        }
        column.histograms.push((step, Arc::new(histogram)));
    }
    Ok(Series { labels, dropped, column })
}

fn put_loss(out: &mut Vec<u8>, loss: &Loss) {
    match loss {
        Loss::NoSeries => out.push(0),
        Loss::Same(lost) => {
            out.push(1);
            put_str(out, lost);
        }
        Loss::Mixed => out.push(2),
    }
}

fn read_loss(r: &mut ByteReader<'_>) -> Result<Loss, Malformed> {
    Ok(match r.byte("loss")? {
        0 => Loss::NoSeries,
        1 => Loss::Same(r.str("loss")?.into()),
        _ => Loss::Mixed,
    })
}

fn put_tally(out: &mut Vec<u8>, tally: &Tally) {
    tally.notes.write(out);
    for amount in [tally.cost.read, tally.cost.output] {
        out.push(amount.is_some().into());
        amount.iter().for_each(|amount| put_numbers(out, &[amount.series, amount.samples]));
    }
    put_numbers(out, &[tally.cost.time.as_nanos() as u64, tally.counts.len() as u64]);
    put_numbers(out, &tally.counts);
    put_varint(out, tally.peak_samples);
    put_loss(out, &tally.loss);
    out.push(tally.removes_names.into());
}

fn read_tally(r: &mut ByteReader<'_>) -> Result<Tally, Malformed> {
    let notes = Annotations::read(r)?;
    let mut amount = || match read_flag(r)? {
        true => Ok::<_, Malformed>(Some(Amount { series: r.varint("series")?, samples: r.varint("samples")? })),
        false => Ok(None),
    };
    let (read, output, time) = (amount()?, amount()?, Duration::from_nanos(r.varint("time")?));
    let cost = ExprCost { read, output, time, is_reused: false, remote_samples: read.map(|read| read.samples) };
    let counts = (0..r.count("counts")?).map(|_| r.varint("count")).collect::<Result<_, _>>()?;
    let (peak_samples, loss, removes_names) = (r.varint("peak")?, read_loss(r)?, read_flag(r)?);
    Ok(Tally { notes, cost, counts, peak_samples, loss, removes_names, ..Tally::default() })
}
