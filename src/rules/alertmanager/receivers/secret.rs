//! Secrets, given inline or as a file.
//!
//! *Invariants:* a file is read at each attempt, so a rotated secret needs no reload.
//!
//! *Not here:* which files a configuration may name (`alertmanager::section`).

use std::path::Path;
use std::sync::Arc;

use super::render::Rendering;
use crate::alertmanager::section::SecretSource;
use crate::alertmanager::template::{Data, Renderer, Templates};
use metrolith_env::work::offload;
use metrolith_net::http_client::read_file;

type Expand = fn(&Renderer, &str) -> Result<String, String>;

#[derive(Clone)]
pub(super) enum Secret {
    Inline(Arc<str>),
    File(Arc<Path>),
    /// A file whose content is a template.
    TemplateFile(Arc<Path>, Expand, Templates, Data),
}

impl From<SecretSource> for Secret {
    fn from(source: SecretSource) -> Self {
        match source {
            // A block scalar ends in a line break, which no key or URL contains.
            SecretSource::Text(text) => Self::Inline(text.0.trim().into()),
            SecretSource::File(path) => Self::File(path.into()),
        }
    }
}

impl Secret {
    pub(super) fn inline(&self) -> Option<&str> {
        if let Self::Inline(text) = self { Some(text) } else { None }
    }

    /// Treats the secret as a template.
    pub(super) fn expanded(&self, rendering: &Rendering) -> Result<Self, String> {
        self.expanded_by(rendering, |renderer, source| renderer.text(source, None))
    }

    pub(super) fn expanded_by(&self, rendering: &Rendering, expand: Expand) -> Result<Self, String> {
        let (templates, data) = (rendering.templates, rendering.data);
        Ok(match self {
            Self::Inline(text) if text.contains("{{") => {
                Self::Inline(hide_error(expand(&rendering.renderer, text))?.into())
            }
            Self::File(path) => Self::TemplateFile(Arc::clone(path), expand, templates.clone(), data.clone()),
            other => other.clone(),
        })
    }

    pub(super) async fn read(&self) -> Result<String, String> {
        let path = match self {
            Self::Inline(text) => return Ok(text.to_string()),
            Self::File(path) | Self::TemplateFile(path, ..) => path,
        };
        let text = read_file(path).await?;
        match self.clone() {
            _ if text.is_empty() => Err(format!("{} is empty", path.display())),
            Self::TemplateFile(_, expand, templates, data) if text.contains("{{") => {
                let expanded = offload(async move { expand(&templates.renderer(&data), &text) }).await;
                hide_error(expanded.map_err(|e| e.to_string())?)
            }
            _ => Ok(text),
        }
    }
}

/// The error of a template quotes its text.
fn hide_error(expanded: Result<String, String>) -> Result<String, String> {
    match expanded.as_deref().map(str::trim) {
        Ok("") => Err("the template of the key or URL gives an empty text for these alerts".into()),
        Ok(text) => Ok(text.to_owned()),
        Err(_) => Err("the template of the key or URL fails; the reason is hidden, as it may quote a secret".into()),
    }
}

/// The current value of a password.
pub(super) async fn read(source: &SecretSource) -> Result<String, String> {
    match source {
        SecretSource::Text(text) => Ok(text.0.clone()),
        SecretSource::File(path) => read_file(path).await,
    }
}
