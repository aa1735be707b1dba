//! What a configuration may reach on a node: files, networks and proxies.
//!
//! *Not here:* refusing connections (`http_client`).

use std::path::{Component, Path, PathBuf};

use ipnet::IpNet;

use metrolith_config::Limits;
use metrolith_model::TenantId;

#[derive(Debug, Clone, PartialEq)]
pub enum Trust {
    /// The operator's file, whose relative paths start at `directory`.
    Operator { directory: PathBuf },
    /// An uploaded configuration.
    Tenant { secrets_directory: Option<PathBuf>, networks: Vec<IpNet>, allows_proxies: bool },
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

    pub(crate) fn is_operator(&self) -> bool {
        matches!(self, Self::Operator { .. })
    }

    /// The private networks that receivers may reach. `None` allows all.
    pub fn allowed_networks(&self) -> Option<&[IpNet]> {
        match self {
            Self::Operator { .. } => None,
            Self::Tenant { networks, .. } => Some(networks),
        }
    }

    pub(super) fn allows_proxies(&self) -> bool {
        !matches!(self, Self::Tenant { allows_proxies: false, .. })
    }

    /// Resolves a path without touching the disk. The error says what to do instead.
    pub(super) fn resolve(&self, path: &Path) -> Result<PathBuf, &'static str> {
        match self {
            Self::Operator { directory } => Ok(directory.join(path)),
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
