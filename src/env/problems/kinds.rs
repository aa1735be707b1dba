//! The kinds of problem, and which of them page.
//!
//! *Invariants:* each kind has a rule in `deploy/compose`, which `tests` generates, and an entry in `docs/runbook.md`.
//! Names never change, because alerts and routes select them. Every critical kind pages.
//!
//! *Not here:* when a kind applies (whoever reports it).

use std::time::Duration;

use metrolith_formats::proto::v1::HealthFinding;

pub const CRITICAL: &str = "critical";
const WARNING: &str = "warning";

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Kind {
    pub name: &'static str,
    pub page: Page,
    pub severity: &'static str,
    pub alert: &'static str,
    /// What the operator should do.
    pub action: &'static str,
}

/// The built-in alert of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Page {
    Never,
    /// The cluster's finding goes to the operator, once it has lasted for this long and for `builtin_alerts_for`.
    Finding(Duration),
    /// Problems have alerts of their own, so that an old one hides no new one.
    Each {
        alert: &'static str,
        summary: &'static str,
        route: Route,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Route {
    /// Only this node sees the problem. It tells the problem's tenant, with the label `node`.
    Node,
    /// All rulers see it, and one tells the problem's tenant.
    Tenant,
    /// All rulers see it, and one tells the operator.
    Operator,
}

impl Kind {
    /// Orders findings by severity, and then causes before their effects. A newer node may report an unknown kind.
    pub fn rank(finding: &HealthFinding) -> (bool, usize) {
        (finding.severity != CRITICAL, ALL.iter().position(|kind| kind.name == finding.kind).unwrap_or(ALL.len()))
    }

    /// Its entry in the runbook of the node at `node_url`.
    pub fn runbook_url(&self, node_url: &str) -> String {
        format!("{node_url}/runbook#{}", self.alert.to_lowercase())
    }

    pub fn finding(&self, node: &str, summary: String) -> HealthFinding {
        let [kind, severity, node, action, alert] =
            [self.name, self.severity, node, self.action, self.alert].map(Into::into);
        HealthFinding { kind, severity, node, summary, action, alert }
    }
}

/// `pages N` is [`Page::Finding`] with minutes. Each `=>` adds a variant of the kind with [`Page::Each`].
macro_rules! kinds {
    (@page) => { Page::Never };
    (@page $minutes:literal) => { Page::Finding(Duration::from_mins($minutes)) };
    ($($constant:ident: $name:literal, $severity:ident, $alert:literal, $(pages $minutes:literal,)? $action:literal
        $(=> $variant:ident: $own:literal, $route:ident, $summary:literal)*;)*) => {
        $(pub const $constant: Kind =
            Kind { name: $name, page: kinds!(@page $($minutes)?), severity: $severity, alert: $alert, action: $action };
        $(pub const $variant: Kind =
            Kind { page: Page::Each { alert: $own, summary: $summary, route: Route::$route }, ..$constant };)*)*
        pub const ALL: &[Kind] = &[$($constant),*];
        #[cfg(test)]
        pub(super) const VARIANTS: &[Kind] = &[$($($variant,)*)*];
    };
}

kinds! {
    MAJORITY_LOST: "majority_lost", CRITICAL, "MetrolithMajorityLost", pages 0,
        "Start the unreachable nodes or repair the network. Do not remove them or empty their disks.";
    LEADER_MISSING: "leader_missing", CRITICAL, "MetrolithLeaderMissing", pages 0,
        "Send requests to a node that does not report this. Check the network between the group's nodes, their disks \
         and their logs.";
    NODE_UNREACHABLE: "node_unreachable", WARNING, "MetrolithNodeUnreachable", pages 30,
        "Start the node or repair its network. If it is gone for good and the majority is not lost, first start a node \
         with a new name. Once that has joined, run `metrolith cluster remove --force` for the dead one. If only its \
         disk is lost and the majority is not, start it with the same name on an empty disk.";
    REPLICAS_MISSING: "replicas_missing", WARNING, "MetrolithReplicasMissing",
        "Stop no further node. Start the unreachable ones, or add nodes until there are as many as `replication`.";
    REPLICATION_LOW: "replication_low", WARNING, "MetrolithReplicationLow",
        "Run `metrolith cluster replication` with the wanted number, or lower the setting `replication`.";
    ZONE_HOLDS_MAJORITY: "zone_holds_majority", WARNING, "MetrolithZoneHoldsMajority",
        "Spread the nodes evenly over at least three zones.";
    NETWORK_DEGRADED: "network_degraded", WARNING, "MetrolithNetworkDegraded",
        "Check the network between these nodes, and whether one of them is short of CPU.";
    ROLE_MISSING: "role_missing", WARNING, "MetrolithRoleMissing",
        "Start a node that has the role, or add it to `roles`.";
    WORK_UNSHARED: "work_unshared", WARNING, "MetrolithWorkUnshared",
        "Give all nodes with the role `rule` the same configuration file, and reload or restart them.";
    WORK_STOPPED: "work_stopped", CRITICAL, "MetrolithWorkStopped", pages 0,
        "Start the node, or give its configuration file to the other nodes and reload them.";
    RELEASES_DIFFER: "releases_differ", WARNING, "MetrolithReleasesDiffer",
        "Finish the upgrade, one node at a time.";
    SETTINGS_DIFFER: "settings_differ", WARNING, "MetrolithSettingsDiffer",
        "Give all nodes the same values, and reload or restart them.";
    CONFIGURATION_REJECTED: "configuration_rejected", WARNING, "MetrolithConfigurationRejected",
        "Correct the error that the node's log names, and reload."
        => RULE_FILES_REJECTED: "MetrolithRuleFilesRejected", Node,
            "Rule files were rejected. Correct them and reload."
        => ALERTMANAGER_CONFIG_REJECTED: "MetrolithAlertmanagerConfigRejected", Node,
            "A node cannot use an Alertmanager configuration. Correct it.";
    NODES_UNAUTHENTICATED: "nodes_unauthenticated", WARNING, "MetrolithNodesUnauthenticated",
        "Give all nodes the same `cluster_secret_file`, and restart them one at a time.";
    CLOCK_WRONG: "clock_wrong", WARNING, "MetrolithClockWrong",
        "Repair the time synchronisation of the machine.";
    CERTIFICATE_EXPIRING: "certificate_expiring", WARNING, "MetrolithCertificateExpiring",
        "Renew the certificate. If its file is new already, the node's log says why it is not used."
        => CERTIFICATE_ENDING: "MetrolithCertificateExpiring", Node, "A certificate is about to expire.";
    CERTIFICATE_EXPIRED: "certificate_expired", CRITICAL, "MetrolithCertificateExpired", pages 0,
        "Replace the certificate and its key. The node needs no restart.";
    DISK_FULL: "disk_full", CRITICAL, "MetrolithLogStalled", pages 0,
        "Enlarge the volume or free space on it. Never delete files of the write-ahead log.";
    DISK_HUNG: "disk_hung", CRITICAL, "MetrolithDiskHung", pages 0,
        "Stop no other node. Repair the volume of `data_dir`, or replace the node.";
    DISK_LOW: "disk_low", WARNING, "MetrolithDiskLow",
        "Enlarge the volume, or lower `store.cache_disk_bytes`."
        => DISK_ENDING: "MetrolithDiskLow", Node, "A disk is almost full.";
    DISK_SLOW: "disk_slow", WARNING, "MetrolithFsyncSlow",
        "Give `data_dir` a faster disk, or move other load off it.";
    SNAPSHOTS_FAILING: "snapshots_failing", WARNING, "MetrolithSnapshotsFail",
        "Check the space and the permissions of `data_dir`. The node's log has the error.";
    WRITES_REFUSED: "writes_refused", WARNING, "MetrolithWritesRefused", pages 10,
        "Repair the bucket if flushes fail. Otherwise limit the tenant that grew, or add memory, cores or nodes.";
    QUERIES_QUEUED: "queries_queued", WARNING, "MetrolithQueriesQueued",
        "Cancel or limit the costly queries, or add nodes with the role `query`.";
    BUCKET_UNAVAILABLE: "bucket_unavailable", WARNING, "MetrolithBucketAway", pages 15,
        "Check the object store, the network to it and the credentials. Keep the nodes' disks: recent samples wait \
         there.";
    BUCKET_DEGRADED: "bucket_degraded", WARNING, "MetrolithBucketDegraded",
        "Check the load and the request limits of the object store, and the network to it.";
    BUCKET_AT_RISK: "bucket_at_risk", WARNING, "MetrolithBucketAtRisk", pages 30,
        "Make a backup. Then move the bucket to storage of its own, or remove the rule that expires its objects.";
    BUCKET_VERSIONED: "bucket_versioned", WARNING, "MetrolithBucketVersioned",
        "Add a lifecycle rule that removes noncurrent versions and delete markers (docs/buckets.md). If there is one, \
         set `store.old_versions_expire`.";
    FLUSH_BACKLOG: "flush_backlog", WARNING, "MetrolithFlushesFail", pages 30,
        "Check that the nodes can write to the bucket. Writes fail once the backlog reaches `flush.max_backlog_bytes`.";
    CATALOG_BACKLOG: "catalog_backlog", WARNING, "MetrolithCatalogBacklog",
        "Check that the nodes can write to the bucket, and that no other tool writes to the tables.";
    COMPACTION_BACKLOG: "compaction_backlog", WARNING, "MetrolithCompactionBacklog",
        "Look for failed compactions in the log. If there are none, add nodes with the role `compact`.";
    BLOCK_UNREADABLE: "block_unreadable", CRITICAL, "MetrolithBlockUnreadable", pages 0,
        "Run `metrolith table verify`. Copy the block back with `metrolith restore`, or give it up with \
         `metrolith table accept-loss`.";
    TABLE_UNREADABLE: "table_unreadable", CRITICAL, "MetrolithTableUnreadable", pages 0,
        "Copy the missing files back, then give up the rest with `metrolith table accept-loss`.";
    HISTORY_REMOVED: "history_removed", WARNING, "MetrolithHistoryRemoved", pages 0,
        "If that is a mistake, correct the retention on all nodes, and run `metrolith table restore` before that time.";
    IMPORT_INCOMPLETE: "import_incomplete", WARNING, "MetrolithImportIncomplete",
        "Keep Prometheus' files until this ends. If the import has failed, correct the error in the log and restart."
        => IMPORT_FAILED: "MetrolithImportFailed", Node, "Rules and queries lack a part of Prometheus' history.";
    LOST_IN_RECOVERY: "lost_in_recovery", WARNING, "MetrolithLostInRecovery",
        "Close ended incidents at your receivers, and fill gaps at destinations of `remote_write`. This ends after a day.";
    ARCHIVE_INCOMPLETE: "archive_incomplete", WARNING, "MetrolithArchiveIncomplete",
        "Check that the nodes can write to the bucket, and that all have the same `archive.key_file`.";
    RESTORE_INCOMPLETE: "restore_incomplete", CRITICAL, "MetrolithRestoreIncomplete", pages 0,
        "Correct the cause: the cluster keeps trying. To give that part up, delete its directory from the bucket.";
    TENANT_SILENT: "tenant_silent", WARNING, "MetrolithTenantSilent",
        "If the copy replaces its original, run `metrolith cluster promote --tenant`. Otherwise delete its rules when \
         you are done.";
    BACKUPS_STOPPED: "backups_stopped", WARNING, "MetrolithBackupsStopped", pages 30,
        "Repair the job that runs `metrolith backup`. If you want no more backups, run `metrolith backup --stopped`.";
    RULES_FAILING: "rules_failing", WARNING, "MetrolithRuleEvaluationsFail",
        "Read the errors in `/api/v1/rules` or the web UI, and correct the rule, limit or server that they name."
        => RULE_FAILING: "MetrolithRuleFailing", Tenant, "Rules fail to evaluate.";
    RULES_BEHIND: "rules_behind", WARNING, "MetrolithRuleEvaluationsLate",
        "Split the groups, raise their intervals, or add nodes with the role `rule`."
        => RULE_GROUP_BEHIND: "MetrolithRuleGroupBehind", Tenant, "A rule group is behind, so its alerts are late.";
    RULES_MISPLACED: "rules_misplaced", CRITICAL, "MetrolithRulesMisplaced",
        "Set `rule_files_tenant` to the tenant of the metrics and restart, or correct the senders' `X-Scope-OrgID`."
        => RULE_FILES_MISPLACED: "MetrolithRulesMisplaced", Operator, "The rule files see none of their metrics.";
    RESULTS_INCOMPLETE: "results_incomplete", WARNING, "MetrolithResultsIncomplete",
        "Run the command in the finding. It needs `enable_admin_api`, and can be undone.";
    NOTIFICATIONS_FAILING: "notifications_failing", CRITICAL, "MetrolithAlertsUndelivered",
        "Check the address and the credentials of each destination. The node's log has its answer."
        => ALERTMANAGER_FAILING: "MetrolithNotificationsFailing", Node, "Alerts do not reach an Alertmanager."
        => RECEIVER_FAILING: "MetrolithReceiverFailing", Node, "Notifications do not reach a receiver.";
    TEMPLATES_FAILING: "templates_failing", WARNING, "MetrolithTemplatesFail",
        "Correct the template. The node's log has the error, and so has the page of an affected alert."
        => TEMPLATE_FAILING: "MetrolithTemplateFailing", Node, "A template fails, so a receiver gets default texts.";
    SCRAPING_IMPAIRED: "scraping_impaired", WARNING, "MetrolithScrapingImpaired",
        "Correct the problem that the page Targets or the node's log names."
        => SCRAPE_LIMITED: "MetrolithScrapeLimited", Node,
            "Scraped samples are refused. Raise the limit, or drop series."
        => JOB_DIFFERS: "MetrolithJobDiffers", Tenant,
            "A job differs between nodes, so some of its targets may not be scraped.";
    OBJECTS_REJECTED: "objects_rejected", WARNING, "MetrolithObjectsRejected",
        "The page Targets or the node's log names the cause: an object, a permission, or the API server."
        => OBJECT_REJECTED: "MetrolithObjectsRejected", Operator, "An object of the Prometheus Operator is not in effect.";
    SENDING_IMPAIRED: "sending_impaired", WARNING, "MetrolithSendingImpaired",
        "Repair the receiver, or correct its entry of `remote_write` and reload. Samples wait for `sending.max_backlog`."
        => REMOTE_WRITE_FAILING: "MetrolithRemoteWriteFailing", Node,
            "Samples do not reach a destination of remote_write.";
    SAMPLES_REFUSED: "samples_refused", WARNING, "MetrolithSamplesRefused", pages 0,
        "The sender's log has the node's answer. Correct the sender's clock or labels, or raise the limit.";
    SERIES_REFUSED: "series_refused", WARNING, "MetrolithSeriesRefused",
        "Remove the label at its source, drop the metric with `metric_relabel_configs`, or raise the limit.";
    SERIES_MERGED: "series_merged", WARNING, "MetrolithSeriesMerged",
        "Keep a label that tells the series apart: correct the tenant's `metric_relabel_configs` or `drop_labels`.";
    TARGETS_DOWN: "targets_down", WARNING, "MetrolithTargetsDown",
        "Read the errors on the page Targets, and repair the targets or remove them from the job.";
}
