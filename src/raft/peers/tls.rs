//! How nodes authenticate each other: mutual TLS with certificates, with a shared secret, or not at all.
//!
//! *Flow:* [`Tls::open`] loads the files; [`Tls::watch`] polls them and swaps in new keys when they change.
//!
//! *Invariants:* every new connection is fully verified with the current files; open connections survive a reload. An
//! invalid or inconsistent set of files is ignored, and the previous set stays in use. A node with certificates never
//! allows plain text.
//!
//! *Not here:* validating the files (`keys`, `secret`), connections (`handshake`), when a node with a secret allows
//! plain text (`node::trust`), checking a request's recipient (`peers`).

mod connection;
mod handshake;
mod keys;
mod secret;
mod validity;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use tokio_rustls::rustls::pki_types::ServerName;

pub use connection::PeerConnection;
pub use keys::TlsError;
use keys::{TlsFiles, TlsKeys};
use metrolith_config::GrpcTls;
use metrolith_env::Clock;
use secret::SecretKeys;
pub use validity::Validity;

/// How often the files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// This node's credentials and what it asks of other nodes; clones share them. The default is plain text.
#[derive(Clone, Default)]
pub struct Tls(Arc<TlsState>);

#[derive(Default)]
struct TlsState {
    certificates: Option<Certificates>,
    /// Empty if the node has no secret, or one that only it knows.
    secret_file: String,
    secret: ArcSwapOption<SecretKeys>,
    requires_tls: Arc<AtomicBool>,
    authenticates_clients: AtomicBool,
    failures: Mutex<HandshakeFailures>,
    /// The addresses at which the last handshake has met another secret.
    strangers: Mutex<BTreeSet<String>>,
}

struct Certificates {
    settings: GrpcTls,
    /// The name for which every node's certificate must be valid.
    name: ServerName<'static>,
    clock: Arc<dyn Clock>,
    keys: ArcSwap<TlsKeys>,
    expiry: Gauge,
}

/// The handshakes that failed since the last warning.
#[derive(Default)]
struct HandshakeFailures {
    count: u64,
    last: String,
}

impl Tls {
    /// Loads the files that are named. With any, the node requires TLS.
    pub async fn open(
        settings: &GrpcTls,
        secret_file: &str,
        clock: Arc<dyn Clock>,
        registry: &mut Registry,
    ) -> Result<Self, TlsError> {
        let mut state = TlsState { secret_file: secret_file.to_owned(), ..TlsState::default() };
        if *settings != GrpcTls::default() {
            state.certificates = Some(Certificates::open(settings, clock, registry).await?);
        }
        if !secret_file.is_empty() {
            state.secret.store(Some(Arc::new(SecretKeys::read(secret_file).await?)));
        }
        let tls = Self(Arc::new(state));
        tls.0.requires_tls.store(tls.has_credentials(), Ordering::Relaxed);
        Ok(tls)
    }

    /// Whether the node has a secret or certificates that other nodes can have too.
    pub fn has_credentials(&self) -> bool {
        self.0.certificates.is_some() || !self.0.secret_file.is_empty()
    }

    pub fn allows_plain(&self) -> bool {
        !self.0.requires_tls.load(Ordering::Relaxed)
    }

    /// Lets a node with a secret talk to nodes that have none yet. Returns false if it has certificates.
    pub fn allow_plain(&self) -> bool {
        self.0.requires_tls.store(self.0.certificates.is_some(), Ordering::Relaxed);
        self.allows_plain()
    }

    /// Ends all plain connections. A node without credentials can then only connect to itself.
    pub fn require(&self) -> Result<(), String> {
        if !self.has_credentials() && self.allows_plain() {
            self.0.secret.store(Some(Arc::new(SecretKeys::unshared()?)));
        }
        self.0.requires_tls.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Whether this node's clients need a login or a certificate, which a new node must not undo.
    pub fn authenticates_clients(&self) -> bool {
        self.0.authenticates_clients.load(Ordering::Relaxed)
    }

    pub fn set_authenticates_clients(&self, authenticates: bool) {
        self.0.authenticates_clients.store(authenticates, Ordering::Relaxed);
    }

    /// Whether the node at `address` had none of this node's secrets when it was last dialled.
    pub fn has_other_secret(&self, address: &str) -> bool {
        self.0.strangers.lock().contains(address)
    }

    /// What a new node needs: `none`, `secret` or `tls`. With `closed`, this node must get one of the last two first.
    pub fn method(&self) -> &'static str {
        match self.0.certificates {
            Some(_) => "tls",
            None if self.has_credentials() => "secret",
            None if self.allows_plain() && !self.authenticates_clients() => "none",
            None => "closed",
        }
    }

    /// Periodically reloads the files and logs failures. Never returns.
    #[metrolith_macros::boxed]
    pub async fn watch(self) {
        let mut previous_failure = None;
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let failure = self.reload().await.err();
            if let Some(e) = failure.as_ref().filter(|_| failure != previous_failure) {
                tracing::warn!(error = %e, "new certificates or secrets cannot be used, keeping the previous ones");
            }
            previous_failure = failure;
            let HandshakeFailures { count, last } = std::mem::take(&mut *self.0.failures.lock());
            if count > 0 {
                tracing::warn!(count, last, "TLS handshakes with other nodes failed");
            }
        }
    }

    /// Rereads the files. If they have changed and are valid, new connections use them.
    pub async fn reload(&self) -> Result<(), TlsError> {
        let secret = self.reload_secret().await;
        match &self.0.certificates {
            Some(certificates) => certificates.reload().await.and(secret),
            None => secret,
        }
    }

    async fn reload_secret(&self) -> Result<(), TlsError> {
        if self.0.secret_file.is_empty() {
            return Ok(());
        }
        let keys = SecretKeys::read(&self.0.secret_file).await?;
        if self.0.secret.load().as_ref().is_none_or(|current| current.secrets != keys.secrets) {
            tracing::info!(secrets = keys.secrets.len(), "new connections between nodes use the new secrets");
            self.0.secret.store(Some(Arc::new(keys)));
        }
        Ok(())
    }

    pub(super) fn validity(&self) -> Option<Validity> {
        self.0.certificates.as_ref()?.keys.load().validity
    }
}

impl Certificates {
    async fn open(settings: &GrpcTls, clock: Arc<dyn Clock>, registry: &mut Registry) -> Result<Self, TlsError> {
        let value = settings.server_name.clone();
        let invalid = |reason| TlsError { setting: "grpc_tls.server_name", value: value.clone(), reason };
        let name = ServerName::try_from(value.clone()).map_err(|e| invalid(e.to_string()))?;
        let keys = TlsKeys::new(TlsFiles::read(settings).await?, &name, &clock)?;
        let expiry = Gauge::default();
        expiry.set(keys.expires());
        let help = "Expiry time of the certificate that this node presents to other nodes";
        registry.register("grpc_certificate_expiry_timestamp_seconds", help, expiry.clone());
        Ok(Self { settings: settings.clone(), name, clock, keys: ArcSwap::from_pointee(keys), expiry })
    }

    async fn reload(&self) -> Result<(), TlsError> {
        let files = TlsFiles::read(&self.settings).await?;
        if files == self.keys.load().files {
            return Ok(());
        }
        let keys = TlsKeys::new(files, &self.name, &self.clock)?;
        tracing::info!(expires = keys.expires(), "new connections between nodes use the new certificates");
        self.expiry.set(keys.expires());
        self.keys.store(Arc::new(keys));
        Ok(())
    }
}
