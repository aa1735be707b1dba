//! What a configuration may reach on a node: files, networks and proxies.
//!
//! *Not here:* refusing connections (`http_client`).

use std::path::{Component, Path, PathBuf};

use ipnet::IpNet;

use metrolith_config::Limits;
use metrolith_model::TenantId;
use metrolith_net::http_client::AddressGuard;

#[derive(Debug, Clone, PartialEq)]
pub enum Trust {
    /// The operator's file, whose relative paths start at `directory`.
    Operator { directory: PathBuf },
    /// An uploaded configuration.
    Tenant { secrets_directory: Option<PathBuf>, networks: Vec<IpNet>, allows_proxies: bool },
    /// An AlertmanagerConfig outside the trusted namespaces. Namespaces may share a tenant, so it reads no file.
    Object { networks: Vec<IpNet>, allows_proxies: bool },
}

impl Trust {
    pub fn operator(config_file: Option<&Path>) -> Self {
        Self::Operator { directory: config_file.and_then(Path::parent).map(Path::to_owned).unwrap_or_default() }
    }

    pub fn tenant(tenant: &TenantId, limits: &Limits) -> Self {
        let secrets = &limits.alertmanager_secrets_dir;
        Self::Tenant {
            // Tenants that share the default limits must not share their secrets.
            secrets_directory: (!secrets.is_empty()).then(|| Path::new(secrets).join(tenant.as_str())),
            networks: limits.alertmanager_allowed_networks.0.clone(),
            allows_proxies: limits.alertmanager_allow_proxies,
        }
    }

    pub fn object(limits: &Limits) -> Self {
        let networks = limits.alertmanager_allowed_networks.0.clone();
        Self::Object { networks, allows_proxies: limits.alertmanager_allow_proxies }
    }

    pub(crate) fn is_operator(&self) -> bool {
        matches!(self, Self::Operator { .. })
    }

    /// Restricts the addresses that receivers may reach. `None` allows all.
    pub(crate) fn guard(&self) -> Option<AddressGuard> {
        match self {
            Self::Operator { .. } => None,
            Self::Tenant { networks, .. } | Self::Object { networks, .. } => Some(AddressGuard::new(networks)),
        }
    }

    pub(crate) fn allows_proxies(&self) -> bool {
        match self {
            Self::Operator { .. } => true,
            Self::Tenant { allows_proxies, .. } | Self::Object { allows_proxies, .. } => *allows_proxies,
        }
    }

    /// Limits what a short text can compile to: regular expressions, and copies of inherited settings. The objects of
    /// a namespace share theirs.
    pub(super) fn max_bytes(&self) -> usize {
        match self {
            Self::Operator { .. } => usize::MAX,
            Self::Tenant { .. } => 128 << 20,
            Self::Object { .. } => 32 << 20,
        }
    }

    /// Resolves a path without touching the disk. The error says what to do instead.
    pub(super) fn resolve(&self, path: &Path) -> Result<PathBuf, &'static str> {
        match self {
            Self::Operator { directory } => Ok(directory.join(path)),
            Self::Object { .. } => Err("name a Secret: only objects in operator.trusted_namespaces may read a file"),
            Self::Tenant { secrets_directory: None, .. } => {
                Err("give the value inline, or ask the operator to set alertmanager_secrets_dir")
            }
            Self::Tenant { secrets_directory: Some(directory), .. } => {
                let relative = path.strip_prefix(directory).unwrap_or(path);
                match relative.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
                    true => Ok(directory.join(relative)),
                    false => Err("name a file in the tenant's directory of secrets, without `..`"),
                }
            }
        }
    }
}
