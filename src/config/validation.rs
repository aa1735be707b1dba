//! Checks the ranges of settings, and the constraints between them.

use crate::{Config, Error, GrpcTls, check_bounds, settings};
use metrolith_model::TenantId;
use metrolith_model::regexp::Pattern;

fn invalid(key: &str, message: &str) -> Result<(), Error> {
    Err(Error::InvalidSetting { key: key.to_owned(), message: message.to_owned() })
}

impl Config {
    /// Checks all ranges and the constraints between settings.
    pub fn validate(&mut self) -> Result<(), Error> {
        check_bounds(self, "")?;
        for (tenant, limits) in &mut self.overrides {
            check_bounds(limits, &format!("overrides.{tenant}."))?;
        }
        self.check_retention()?;
        let has_port = |peer: &str| peer.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if let Some(peer) = self.join.split_terminator(',').find(|peer| peer.contains('/') || !has_port(peer.trim())) {
            return invalid("join", &format!("expected a gRPC address such as node-1:9095, got {peer:?}"));
        }
        if self.grpc == self.http && self.grpc.port() != 0 {
            return invalid("grpc", "must differ from the address of http");
        }
        self.validate_memory()?;
        if self.raft.segment_bytes > self.raft.snapshot_log_bytes {
            return invalid("raft.segment_bytes", "a segment may not be larger than raft.snapshot_log_bytes");
        }
        if self.route_prefix.contains([':', '?', '#']) {
            return invalid("route_prefix", &format!("expected a path such as /prom, got {:?}", self.route_prefix));
        }
        let is_path = self.external_url.starts_with('/') && !self.external_url.starts_with("//");
        if !self.external_url.is_empty() && !is_path && !settings::is_http_url(&self.external_url) {
            let message = format!("expected a URL such as https://metrics.example.com/, got {:?}", self.external_url);
            return invalid("external_url", &message);
        }
        if let Err(e) = Pattern::new(&self.cors_origin) {
            return invalid("cors_origin", &format!("expected a regular expression, such as .* for all origins: {e}"));
        }
        if !self.tenant_header.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c)) {
            return invalid("tenant_header", &format!("expected a header name, got {:?}", self.tenant_header));
        }
        if let Some((key, message)) = self.ui.validation_error() {
            return invalid(key, &message);
        }
        if let Some(message) = self.alerting.validation_error() {
            return invalid("alerting", &message);
        }
        if let Some(message) = self.otlp.validation_error() {
            return invalid("otlp", &message);
        }
        if self.external_labels.contains_key("") {
            return invalid("external_labels", "a label name may not be empty");
        }
        for (key, tenant) in [
            ("rule_files_tenant", &self.rule_files_tenant),
            ("scrape_tenant", &self.scrape_tenant),
            ("builtin_alerts_tenant", &self.builtin_alerts_tenant),
            ("self_monitoring.tenant", &self.self_monitoring.tenant),
        ] {
            if let (false, Err(message)) = (tenant.is_empty(), TenantId::new(tenant)) {
                return invalid(key, &message);
            }
        }
        self.check_grpc_tls()
    }

    fn check_grpc_tls(&self) -> Result<(), Error> {
        let tls = &self.grpc_tls;
        let files = [("cert_file", &tls.cert_file), ("key_file", &tls.key_file), ("ca_file", &tls.ca_file)];
        let missing = files.iter().find(|(_, file)| file.is_empty());
        if let (Some((name, _)), true) = (missing, *tls != GrpcTls::default()) {
            return invalid(
                &format!("grpc_tls.{name}"),
                "is empty: TLS between nodes needs cert_file, key_file and ca_file",
            );
        }
        if !tls.ca_file.is_empty() && tls.server_name.is_empty() {
            return invalid(
                "grpc_tls.server_name",
                "is empty, so any certificate of the CA would pass for a node: give the certificates of all nodes, and no \
                 others, one shared name in subjectAltName. Then write it here, as in `server_name: metrolith.internal`",
            );
        }
        Ok(())
    }

    fn check_retention(&self) -> Result<(), Error> {
        let tenants = self.overrides.iter().map(|(tenant, limits)| (format!("overrides.{tenant}."), limits));
        std::iter::once(("limits.".to_owned(), &self.limits)).chain(tenants).try_for_each(|(prefix, limits)| {
            let invalid = |(name, reason): (_, &str)| Error::InvalidSetting {
                key: format!("{prefix}{name}"),
                message: reason.into(),
            };
            limits.check_retention().map_err(invalid)
        })
    }
}
