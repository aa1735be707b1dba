//! The output of a run: an event log, a verdict and a readable report.
//!
//! *Terms:* the *verdict* is the result of a run: valid, invalid, or unknown if the run is inconclusive.
//!
//! *Invariants:* a run is valid only if every fault kind of its profile took effect or is unsupported on this machine,
//! some fault affected a leader, and no guarantee was violated.
//!
//! *Not here:* the guarantees (`check`).

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};

use crate::faults::FaultOutcome;
use crate::gaps;
use crate::load::ClientStats;
use crate::schedule::{FaultKind, Profile};

/// Writes events to a file, one JSON object per line, and prints them.
pub struct Events {
    file: File,
}

impl Events {
    /// Creates `events.jsonl` in `dir`.
    pub fn new(dir: &Path) -> Result<Self> {
        Ok(Self { file: File::create(dir.join("events.jsonl"))? })
    }

    /// Records and prints an event.
    pub fn record(&mut self, ms: u64, event: &str, details: Value) -> Result<()> {
        writeln!(self.file, "{}", json!({"ms": ms, "event": event, "what": details}))?;
        let text = details.as_str().map_or_else(|| details.to_string(), str::to_owned);
        println!("{:>8.1} s  {event}: {text}", ms as f64 / 1000.0);
        Ok(())
    }
}

/// A fault and its time.
#[derive(Debug, Clone)]
pub struct Fault {
    pub outcome: FaultOutcome,
    /// Time of injection, in milliseconds since the start of the run.
    pub begin: u64,
    /// When the fault was healed, in milliseconds since the start of the run.
    pub end: u64,
}

/// The inputs to a verdict.
pub struct Findings<'a> {
    pub profile: &'a Profile,
    pub seed: u64,
    /// The injected faults, in order.
    pub faults: &'a [Fault],
    /// Skipped fault kinds, with the reasons.
    pub unsupported_faults: &'a [(FaultKind, &'static str)],
    pub stats: &'a ClientStats,
    /// Numbers of acknowledged, unknown and unsent samples.
    pub samples: (usize, usize, usize),
    /// Start and end of the fault phase, in milliseconds.
    pub fault_phase: (u64, u64),
    /// The error that aborted the run, if any.
    pub abort_reason: Option<String>,
    /// Whether every node was read in full at the end.
    pub is_fully_checked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The faults took effect and all guarantees held.
    Valid,
    /// A guarantee was violated.
    Invalid,
    /// The run is inconclusive.
    Unknown,
}

impl Verdict {
    /// `doubts` are the reasons why a run is inconclusive.
    pub fn of(violations: &[String], doubts: &[String]) -> Self {
        match (violations, doubts) {
            ([], []) => Self::Valid,
            ([], _) => Self::Unknown,
            _ => Self::Invalid,
        }
    }
}

/// Returns the verdict, its reasons, and the missed availability targets.
pub fn verdict(findings: &Findings<'_>) -> (Verdict, Vec<String>, Vec<String>) {
    let missed_targets = missed_targets(findings);
    if findings.stats.violation_count > 0 {
        return (Verdict::Invalid, findings.stats.violations.clone(), missed_targets);
    }
    let mut reasons: Vec<String> = findings.abort_reason.iter().cloned().collect();
    for kind in &findings.profile.kinds {
        let is_unsupported = findings.unsupported_faults.iter().any(|(unsupported, _)| unsupported == kind);
        let took_effect = |fault: &&Fault| fault.outcome.kind == *kind && fault.outcome.evidence.is_some();
        let reason = format!("no evidence that {} took effect", kind.name());
        if !is_unsupported && !findings.faults.iter().any(|fault| took_effect(&fault)) && !reasons.contains(&reason) {
            reasons.push(reason);
        }
    }
    if !findings.faults.iter().any(|fault| fault.outcome.groups_led > 0) {
        reasons.push("no leader was hit".to_owned());
    }
    if findings.samples.0 == 0 || findings.stats.reads.is_empty() {
        reasons.push("nothing was acknowledged, or nothing was read".to_owned());
    }
    if !findings.is_fully_checked {
        reasons.push("the nodes were not read in full at the end".to_owned());
    }
    (if reasons.is_empty() { Verdict::Valid } else { Verdict::Unknown }, reasons, missed_targets)
}

/// Returns each fault's longest gap between acknowledgements. The period searched begins at the fault's start if a
/// majority survived, otherwise at the fault's end. It ends when the next fault starts.
fn write_gaps(findings: &Findings<'_>) -> Vec<(FaultKind, u64)> {
    let next = |at: usize| findings.faults.get(at + 1).map_or(findings.fault_phase.1, |next| next.begin);
    let gap = |(at, fault): (usize, &Fault)| {
        let from = if fault.outcome.kind.majority_survives() { fault.begin } else { fault.end };
        (fault.outcome.kind, gaps::longest(&findings.stats.acks, from, next(at)))
    };
    findings.faults.iter().enumerate().map(gap).collect()
}

fn missed_targets(findings: &Findings<'_>) -> Vec<String> {
    let mut missed_targets = Vec::new();
    let limit = findings.profile.max_write_gap_ms;
    let mut gaps_ms: Vec<u64> = write_gaps(findings).iter().map(|(_, gap)| *gap).collect();
    let p99 = gaps::percentile(&mut gaps_ms, 99);
    if limit > 0 && p99 > limit {
        missed_targets
            .push(format!("writes were unavailable for {p99} ms after a fault (p99), the limit is {limit} ms"));
    }
    if findings.profile.forbids_failed_queries && findings.stats.failed_reads > 0 {
        missed_targets.push(format!("{} queries failed, expected none", findings.stats.failed_reads));
    }
    // Failed attempts are retried, so count only the writes that no node acknowledged.
    let failed = findings.stats.skipped + findings.stats.given_up;
    if findings.profile.is_load_balanced && failed > 0 {
        missed_targets.push(format!("{failed} writes failed, expected none"));
    }
    missed_targets
}

/// Writes `verdict.json` and `report.txt`. Returns the verdict and whether all targets were met.
pub fn write(dir: &Path, findings: &Findings<'_>) -> Result<(Verdict, bool)> {
    let (result, reasons, missed_targets) = verdict(findings);
    let fault_gaps = write_gaps(findings);
    let mut kinds: Vec<FaultKind> = fault_gaps.iter().map(|(kind, _)| *kind).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let (stats, fault_phase) = (findings.stats, findings.fault_phase);
    let by_kind: Vec<Value> = kinds
        .iter()
        .map(|kind| {
            let mut gaps_ms: Vec<u64> = fault_gaps.iter().filter(|(k, _)| k == kind).map(|(_, gap)| *gap).collect();
            let (p50, p99) = (gaps::percentile(&mut gaps_ms, 50), gaps::percentile(&mut gaps_ms, 99));
            json!({"fault": kind.name(), "times": gaps_ms.len(), "p50": p50, "p99": p99})
        })
        .collect();
    let verdict = json!({
        "verdict": format!("{result:?}").to_lowercase(),
        "profile": findings.profile.name,
        "seed": findings.seed,
        "reasons": reasons,
        "missed": missed_targets,
        "broken_promises": stats.violation_count,
        "samples": {"acknowledged": findings.samples.0, "unknown": findings.samples.1, "refused_before_sending": findings.samples.2},
        "writes": {"acknowledged": stats.acks.len(), "unknown": stats.unknown, "unsent": stats.unsent, "skipped": stats.skipped, "given_up": stats.given_up,
            "availability_per_cent": gaps::availability(&stats.acks, fault_phase.0, fault_phase.1),
            "longest_gap_ms": gaps::longest(&stats.acks, fault_phase.0, fault_phase.1)},
        "reads": {"answered": stats.reads.len(), "unanswered": stats.failed_reads,
            "availability_per_cent": gaps::availability(&stats.reads, fault_phase.0, fault_phase.1),
            "longest_gap_ms": gaps::longest(&stats.reads, fault_phase.0, fault_phase.1)},
        "write_gaps_ms": by_kind,
        "left_out": findings.unsupported_faults.iter().map(|(kind, reason)| format!("{}: {reason}", kind.name())).collect::<Vec<_>>(),
        "errors": stats.errors.iter().map(|(text, times, first)| json!({"text": text, "times": times, "first_ms": first})).collect::<Vec<_>>(),
    });
    save(dir, &verdict, &format_statistics(&verdict))?;
    Ok((result, missed_targets.is_empty()))
}

/// Writes `verdict.json`, and writes and prints `report.txt`: the verdict with its reasons, then `statistics`.
pub fn save(dir: &Path, verdict: &Value, statistics: &str) -> Result<()> {
    std::fs::write(dir.join("verdict.json"), serde_json::to_string_pretty(verdict)? + "\n")?;
    let mut out = String::new();
    let title = verdict["verdict"].as_str().unwrap_or_default().to_uppercase();
    let _ = writeln!(out, "{title}   profile {}, seed {}\n", verdict["profile"], verdict["seed"]);
    for name in ["reasons", "missed", "left_out"] {
        for text in verdict[name].as_array().into_iter().flatten() {
            let _ = writeln!(out, "{name}: {}", text.as_str().unwrap_or_default());
        }
    }
    out.push_str(statistics);
    std::fs::write(dir.join("report.txt"), &out)?;
    println!("\n{out}");
    Ok(())
}

fn format_statistics(verdict: &Value) -> String {
    let mut out = String::new();
    for (name, entry) in
        [("samples", &verdict["samples"]), ("writes", &verdict["writes"]), ("reads", &verdict["reads"])]
    {
        let _ = writeln!(out, "{name}:");
        for (key, value) in entry.as_object().into_iter().flatten() {
            let _ = writeln!(out, "  {:<24} {value}", key.replace('_', " "));
        }
    }
    let _ = writeln!(
        out,
        "time without an acknowledgement, ms:\n  {:<18} {:>5} {:>7} {:>7}",
        "fault", "times", "p50", "p99"
    );
    for entry in verdict["write_gaps_ms"].as_array().into_iter().flatten() {
        let fault = entry["fault"].as_str().unwrap_or_default();
        // JSON values ignore the width of a format.
        let [times, p50, p99] = ["times", "p50", "p99"].map(|key| entry[key].to_string());
        let _ = writeln!(out, "  {fault:<18} {times:>5} {p50:>7} {p99:>7}");
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fault(kind: FaultKind, begin: u64, led: usize, evidence: Option<&str>) -> Fault {
        let outcome =
            FaultOutcome { kind, victims: String::new(), groups_led: led, evidence: evidence.map(str::to_owned) };
        Fault { outcome, begin, end: begin + 1_000 }
    }

    fn verdict_of(
        faults: &[Fault],
        unsupported_faults: &[(FaultKind, &'static str)],
        stats: &ClientStats,
        is_fully_checked: bool,
    ) -> (Verdict, Vec<String>) {
        let profile =
            Profile { kinds: vec![FaultKind::KillLeader, FaultKind::Cut], ..Profile::named("short").unwrap() };
        let findings = Findings {
            profile: &profile,
            seed: 1,
            faults,
            unsupported_faults,
            stats,
            samples: (1, 0, 0),
            fault_phase: (0, 10_000),
            abort_reason: None,
            is_fully_checked,
        };
        let (result, reasons, _) = verdict(&findings);
        (result, reasons)
    }

    #[test]
    fn a_run_is_valid_only_with_evidence_of_every_fault_a_leader_hit_and_a_full_check() {
        let stats = ClientStats { reads: vec![1], acks: vec![1], ..ClientStats::default() };
        let all = [fault(FaultKind::KillLeader, 0, 2, Some("x")), fault(FaultKind::Cut, 2_000, 0, Some("y"))];
        assert_eq!(verdict_of(&all, &[], &stats, true), (Verdict::Valid, vec![]));
        assert_eq!(verdict_of(&all[..1], &[], &stats, true).0, Verdict::Unknown);
        assert_eq!(verdict_of(&all[..1], &[(FaultKind::Cut, "needs root")], &stats, true).0, Verdict::Valid);
        assert_eq!(verdict_of(&all[1..], &[(FaultKind::KillLeader, "")], &stats, true).1, ["no leader was hit"]);
        assert_eq!(verdict_of(&all, &[], &stats, false).0, Verdict::Unknown);
        let without_evidence = [all[0].clone(), fault(FaultKind::Cut, 2_000, 0, None)];
        assert_eq!(verdict_of(&without_evidence, &[], &stats, true).1, ["no evidence that cut took effect"]);
    }

    #[test]
    fn a_violation_makes_any_run_invalid() {
        let mut stats = ClientStats::default();
        stats.violation("lost".to_owned());
        assert_eq!(verdict_of(&[], &[], &stats, false), (Verdict::Invalid, vec!["lost".to_owned()]));
    }
}
