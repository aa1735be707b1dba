//! Raises `MetrolithNoMajority` while this node is alone. No rule can, because rules need a majority.
//!
//! *Invariants:* the alert takes the way of any other that is posted meanwhile, so the cluster learns of it afterwards
//! and sends its resolution. Until then a file keeps the notifications, so that a restart leaves no incident open.
//!
//! *Not here:* when a node is alone (`standing`), the ruler's built-in alerts (`alerting::notify`).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tokio::time::{Instant, sleep, timeout};

use super::context::Context;
use super::standing::{ALONE_AFTER, Mode};
use crate::alertmanager::alert::{Annotations, PostedAlert, fingerprint};
use crate::env::disk::{Disk, blocking};
use crate::model::{Labels, TenantId};
use crate::proto::alertmanager::OpenIncident;
use crate::rules::alert::ALERT_NAME;

const FILE_NAME: &str = "no_majority";
pub(super) const SAVE_INTERVAL: Duration = Duration::from_millis(100);
const RESEND_INTERVAL: Duration = Duration::from_secs(60);
const VALIDITY_MS: i64 = 4 * RESEND_INTERVAL.as_millis() as i64;

const ANNOTATIONS: [(&str, &str); 2] = [
    ("summary", "A node reaches no majority of its cluster."),
    ("description", "Unless the other nodes have a majority, no rule is evaluated. Check them and the network."),
];

/// Runs until dropped.
pub(super) async fn run(context: &Context, disk: &Arc<dyn Disk>) {
    let mut standing = context.standing.subscribe();
    if let Some(incident) = with_file(context, disk, read).await
        && let Some((tenant, _)) = identity(context)
    {
        incident.notified.iter().for_each(|update| context.recorder.record(&tenant, update.clone(), true));
        follow(context, disk, incident).await;
    }
    while standing.wait_for(|standing| standing.mode == Mode::Alone).await.is_ok() {
        tracing::warn!("no majority: this node notifies by itself, so receivers may get duplicates");
        let starts_at = context.clock.now_ms() - ALONE_AFTER.as_millis() as i64;
        follow(context, disk, OpenIncident { starts_at, notified: Vec::new() }).await;
    }
}

/// Keeps the alert firing until there is a majority, and then resolves it.
async fn follow(context: &Context, disk: &Arc<dyn Disk>, mut incident: OpenIncident) {
    let (mode, mut resend_at) = (|| context.standing.borrow().mode, Instant::now());
    let notified = || {
        identity(context)
            .map_or_else(Vec::new, |(tenant, labels)| context.recorder.unrecorded_of(&tenant, fingerprint(&labels)))
    };
    // A node that has just started waits too, but for its first majority.
    let was_alone = mode() == Mode::Alone;
    while mode() != Mode::Majority && !(was_alone && mode() == Mode::Waiting) {
        if Instant::now() >= resend_at {
            raise(context, incident.starts_at, VALIDITY_MS);
            resend_at = Instant::now() + RESEND_INTERVAL;
        }
        let notified = notified();
        if !notified.is_empty() && notified != incident.notified {
            incident.notified = notified;
            let bytes = incident.encode_to_vec();
            with_file(context, disk, move |disk, path| write(disk, path, &bytes)).await;
        }
        sleep(SAVE_INTERVAL).await;
    }
    tracing::info!("this node has a majority again");
    raise(context, incident.starts_at, 0);
    let is_held = || {
        identity(context).is_some_and(|(tenant, labels)| {
            context.service.view(&tenant).alert(fingerprint(&labels)).is_some_and(|alert| alert.version == 0)
        })
    };
    while is_held() || !notified().is_empty() {
        if mode() == Mode::Alone {
            return;
        }
        sleep(SAVE_INTERVAL).await;
    }
    with_file(context, disk, |disk, path| disk.remove(path)).await;
}

/// A missing file is no error. A disk that hangs must not hold up the alert.
async fn with_file<T: Send + 'static>(
    context: &Context,
    disk: &Arc<dyn Disk>,
    work: impl FnOnce(&dyn Disk, &Path) -> io::Result<T> + Send + 'static,
) -> Option<T> {
    let (shared, path) = (Arc::clone(disk), context.config.data_dir.join(FILE_NAME));
    let result = timeout(ALONE_AFTER, blocking(&**disk, move || work(&*shared, &path))).await;
    match result.map_err(io::Error::from).flatten().flatten() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(%error, file = FILE_NAME, "a restart may leave MetrolithNoMajority open at its receivers");
            None
        }
        result => result.ok(),
    }
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<OpenIncident> {
    let file = disk.open(path)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_exact_at(0, &mut bytes)?;
    Ok(OpenIncident::decode(&*bytes)?)
}

fn write(disk: &dyn Disk, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let file = disk.create(&temporary)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    disk.rename(&temporary, path)?;
    path.parent().map_or(Ok(()), |dir| disk.sync_dir(dir))
}

/// The alert's tenant and labels, unless it is turned off or dropped.
fn identity(context: &Context) -> Option<(TenantId, Labels)> {
    let tenant = context.notifier.operator()?;
    let labels = [(ALERT_NAME, "MetrolithNoMajority"), ("node", &context.config.node_name), ("severity", "critical")];
    context.notifier.built_in_labels(&tenant, &Labels::from_pairs(labels)).map(|labels| (tenant, labels))
}

fn raise(context: &Context, starts_at: i64, valid_ms: i64) {
    let Some((tenant, labels)) = identity(context) else { return };
    let now = context.clock.now_ms();
    let alert = PostedAlert {
        labels,
        annotations: Annotations::from_pairs(ANNOTATIONS),
        generator_url: format!("{}/", context.node_url).into(),
        starts_at: Some(starts_at.min(now)),
        ends_at: Some(now + valid_ms),
    };
    match alert.into_alert(now, 0) {
        Ok(alert) => context.service.hold_alerts(&tenant, &[alert]),
        Err(error) => tracing::error!(error, "cannot raise MetrolithNoMajority: check alerting.alert_relabel_configs"),
    }
}
