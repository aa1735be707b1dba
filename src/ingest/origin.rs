//! Where a batch comes from, and which stages of the write path it therefore passes.
//!
//! *Not here:* running the stages (`write`), the checks that are the same for every origin (`pipeline`).

use crate::shard::entry::RowKind;
pub(crate) use metrolith_formats::proto::v1::append_request::Priority;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    RemoteWrite,
    /// Remote write from a mirror, for a tenant that has one too. A series with changed labels would return as a second.
    MutualMirror,
    Otlp,
    Influx,
    Scrape,
    /// The report of a scrape that met a limit, or the stale markers of a target. The tenant's limits do not apply.
    TargetState,
    /// A dump sent to an import path.
    Import,
    Rule,
    /// A recording rule evaluated over past data.
    Backfill,
    SelfMonitoring,
}

/// What the leaders of shards know of an origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RowClass {
    pub(crate) kind: RowKind,
    pub(crate) priority: Priority,
}

impl RowClass {
    pub(crate) fn pushed(kind: RowKind) -> Self {
        Self { kind, priority: Priority::Push }
    }
}

/// The stages that only some origins pass.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Stage {
    /// The node's limits of memory and flush backlog.
    Gate,
    RequestRate,
    /// Renames a label that names another tenant.
    TenantLabel,
    /// Compares the sender's clock with the node's.
    SenderClock,
    HaPairs,
    /// The tenant's relabelling. An import, which stores a batch again, asks for it by itself.
    Shaping,
    SampleRate,
}

/// What becomes of samples that are far behind their tenant's newest.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LateSamples {
    Rejected,
    /// They go into the tenant's table, within its limits, unless the table holds their timestamps.
    Imported,
    /// They go into the table, unless it holds their timestamps. No limit applies.
    Computed,
}

impl Origin {
    /// Rules and self-monitoring pass none of these stages: they must go on while a node or tenant is overloaded.
    pub(crate) fn passes(self, stage: Stage) -> bool {
        match self {
            Self::RemoteWrite | Self::Otlp | Self::Influx => true,
            Self::MutualMirror => !matches!(stage, Stage::HaPairs | Stage::Shaping),
            Self::Scrape => matches!(stage, Stage::Gate | Stage::TenantLabel | Stage::SampleRate),
            Self::TargetState => matches!(stage, Stage::Gate | Stage::TenantLabel),
            Self::Import => matches!(stage, Stage::Gate | Stage::RequestRate | Stage::SampleRate),
            Self::Rule | Self::Backfill | Self::SelfMonitoring => false,
        }
    }

    pub(crate) fn priority(self) -> Priority {
        match self {
            Self::RemoteWrite | Self::MutualMirror | Self::Otlp | Self::Influx | Self::Import | Self::Backfill => {
                Priority::Push
            }
            Self::Scrape => Priority::Scrape,
            Self::TargetState | Self::SelfMonitoring => Priority::Report,
            Self::Rule => Priority::Rule,
        }
    }

    pub(crate) fn late_samples(self) -> LateSamples {
        match self {
            Self::Import => LateSamples::Imported,
            Self::Backfill => LateSamples::Computed,
            Self::RemoteWrite
            | Self::Otlp
            | Self::Influx
            | Self::MutualMirror
            | Self::Scrape
            | Self::TargetState
            | Self::Rule
            | Self::SelfMonitoring => LateSamples::Rejected,
        }
    }
}
