//! A gateway in front of Alertmanager, which requires client certificates and can refuse a tenant.
//!
//! *Invariants:* a renewal replaces the CA and both certificates, and closes all connections, so only a node that has
//! read the new files gets through. The files change together, by a symbolic link, as those of a Kubernetes Secret do.
//!
//! *Not here:* Alertmanager itself (`receiver`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use hyper::body::Bytes;
use hyper::{Request, Response, StatusCode};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{RootCertStore, ServerConfig, crypto};

use super::HOST;
use crate::api::TENANT_HEADER;
use crate::server;

/// The link to the directory with the nodes' current files.
const CURRENT: &str = "current";

pub struct Gateway {
    address: SocketAddr,
    dir: PathBuf,
    renewals: usize,
    shared: Arc<Shared>,
}

struct Shared {
    alertmanager_url: String,
    client: reqwest::Client,
    tls: watch::Sender<TlsAcceptor>,
    refused_tenant: watch::Sender<Option<String>>,
    refusals: AtomicU64,
    handshakes: AtomicU64,
}

impl Gateway {
    /// Starts the gateway, with the nodes' certificates in `dir`.
    pub async fn start(dir: PathBuf, alertmanager_url: String) -> Result<Self> {
        let shared = Arc::new(Shared {
            alertmanager_url,
            client: reqwest::Client::builder().no_proxy().build()?,
            tls: watch::Sender::new(issue_certificates(&dir, 0)?),
            refused_tenant: watch::Sender::default(),
            refusals: AtomicU64::default(),
            handshakes: AtomicU64::default(),
        });
        let serving = Arc::clone(&shared);
        let address = server::listen(HOST, move |stream| Arc::clone(&serving).serve(stream)).await?;
        Ok(Self { address, dir, renewals: 0, shared })
    }

    /// The nodes' entry in `alerting.alertmanagers`.
    pub fn target(&self) -> Value {
        let file = |name| self.dir.join(CURRENT).join(name);
        let tls = json!({"ca_file": file("ca.crt"), "cert_file": file("tls.crt"), "key_file": file("tls.key")});
        json!({"scheme": "https", "tls_config": tls, "static_configs": [{"targets": [self.address]}]})
    }

    pub fn renew_certificates(&mut self) -> Result<()> {
        self.renewals += 1;
        self.shared.tls.send_replace(issue_certificates(&self.dir, self.renewals)?);
        self.shared.handshakes.store(0, Ordering::Relaxed);
        Ok(())
    }

    /// The number of connections that were made with the current certificates.
    pub fn handshakes(&self) -> u64 {
        self.shared.handshakes.load(Ordering::Relaxed)
    }

    /// Sets or clears the tenant whose requests get 429.
    pub fn refuse(&self, tenant: Option<String>) {
        self.shared.refused_tenant.send_replace(tenant);
        self.shared.refusals.store(0, Ordering::Relaxed);
    }

    /// The number of requests that the refused tenant has made.
    pub fn refusals(&self) -> u64 {
        self.shared.refusals.load(Ordering::Relaxed)
    }
}

impl Shared {
    async fn serve(self: Arc<Self>, stream: TcpStream) {
        let mut tls = self.tls.subscribe();
        let handshake = tls.borrow().accept(stream);
        let connection = async {
            // The node logs why a handshake failed.
            let Ok(stream) = handshake.await else { return };
            self.handshakes.fetch_add(1, Ordering::Relaxed);
            server::serve(stream, |request| self.forward(request)).await;
        };
        tokio::select! {
            biased;
            _ = tls.changed() => {}
            () = connection => {}
        }
    }

    async fn forward(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let is_sender = |tenant: &String| request.headers().get(TENANT_HEADER).is_some_and(|sender| sender == tenant);
        if self.refused_tenant.borrow().as_ref().is_some_and(is_sender) {
            self.refusals.fetch_add(1, Ordering::Relaxed);
            return Ok(server::response(StatusCode::TOO_MANY_REQUESTS, "the tenant is over its limit"));
        }
        let post = self.client.post(format!("{}{}", self.alertmanager_url, request.uri().path()));
        let response = post.header("Content-Type", "application/json").body(request.into_body()).send().await?;
        Ok(server::response(response.status(), response.bytes().await?))
    }
}

/// Creates a CA, writes the nodes' files, and returns a server that trusts only this CA.
fn issue_certificates(dir: &Path, generation: usize) -> Result<TlsAcceptor> {
    let (ca_key, mut ca_params) = (KeyPair::generate()?, CertificateParams::default());
    ca_params.distinguished_name.push(DnType::CommonName, format!("CA {generation}"));
    ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = ca_params.self_signed(&ca_key)?;
    let issuer = Issuer::new(ca_params, ca_key);
    let issue = || {
        let key = KeyPair::generate()?;
        anyhow::Ok((CertificateParams::new([HOST.to_owned()])?.signed_by(&key, &issuer)?, key))
    };
    let ((client, client_key), (server, server_key)) = (issue()?, issue()?);

    let files = dir.join(generation.to_string());
    std::fs::create_dir_all(&files)?;
    for (name, pem) in [("ca.crt", ca.pem()), ("tls.crt", client.pem()), ("tls.key", client_key.serialize_pem())] {
        std::fs::write(files.join(name), pem)?;
    }
    std::os::unix::fs::symlink(files, dir.join("next"))?;
    std::fs::rename(dir.join("next"), dir.join(CURRENT))?;

    let (provider, mut roots) = (Arc::new(crypto::aws_lc_rs::default_provider()), RootCertStore::empty());
    roots.add(ca.der().clone())?;
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(&provider)).build()?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![server.der().clone()], PrivatePkcs8KeyDer::from(server_key.serialize_der()).into())?;
    Ok(Arc::new(config).into())
}
