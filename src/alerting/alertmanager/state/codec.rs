//! Converts alerts, silences, configurations and objects to and from their messages.
//!
//! *Invariants:* decoding checks no configuration or object, so replicas of different releases agree.
//!
//! *Not here:* commands (`commands`), snapshots (`snapshot`).

use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::data::StoredConfig;
use crate::alertmanager::messages as proto;
use metrolith_model::Labels;
use metrolith_rules::alertmanager::alert::{Alert, Annotations};
use metrolith_rules::alertmanager::config::{Object, Rights, Source};
use metrolith_rules::alertmanager::silence::{Silence, SilenceId, SilenceMatcher};

fn texts_digest(alert: &Alert) -> u64 {
    let texts = [alert.labels.canonical(), alert.annotations.canonical(), &alert.generator_url];
    texts.iter().fold(0, |seed, text| xxh3_64_with_seed(text.as_bytes(), seed))
}

/// Leaves out the texts if they are those of `stored`.
pub(crate) fn encode_alert(alert: &Alert, stored: Option<&Alert>) -> proto::Alert {
    let &Alert { fingerprint, starts_at, ends_at, lapses_at, updated_at, is_timeout, received_at, version, .. } = alert;
    let times = proto::Alert {
        fingerprint,
        starts_at,
        ends_at,
        lapses_at,
        updated_at,
        is_timeout,
        received_at,
        version,
        ..proto::Alert::default()
    };
    if stored.is_some_and(|stored| stored.has_texts_of(alert)) {
        return proto::Alert { texts_digest: texts_digest(alert), ..times };
    }
    proto::Alert {
        labels: alert.labels.canonical().into(),
        annotations: alert.annotations.canonical().into(),
        generator_url: alert.generator_url.as_ref().into(),
        ..times
    }
}

/// Decodes alerts so that they share equal texts: those of one rule have one URL, and often the same annotations.
#[derive(Default)]
pub(super) struct AlertDecoder(hashbrown::HashSet<Arc<str>>);

impl AlertDecoder {
    /// Returns `None` if the texts are malformed, or left out and not those of `stored`.
    pub(super) fn decode(&mut self, alert: &proto::Alert, stored: Option<&Alert>) -> Option<Alert> {
        let (labels, annotations, generator_url) = if alert.labels.is_empty() {
            let stored = stored.filter(|stored| texts_digest(stored) == alert.texts_digest)?;
            (stored.labels.clone(), stored.annotations.clone(), Arc::clone(&stored.generator_url))
        } else {
            let known = stored.map(|stored| &stored.labels).filter(|labels| labels.canonical() == alert.labels);
            let labels = known.cloned().or_else(|| Labels::from_canonical(&alert.labels))?;
            (labels, Annotations::from_canonical(self.share(&alert.annotations))?, self.share(&alert.generator_url))
        };
        let &proto::Alert {
            fingerprint,
            starts_at,
            ends_at,
            lapses_at,
            updated_at,
            is_timeout,
            received_at,
            version,
            ..
        } = alert;
        Some(Alert {
            fingerprint,
            labels,
            annotations,
            generator_url,
            starts_at,
            ends_at,
            lapses_at,
            updated_at,
            is_timeout,
            received_at,
            version,
        })
    }

    fn share(&mut self, text: &str) -> Arc<str> {
        Arc::clone(self.0.get_or_insert_with(text, |text| text.into()))
    }
}

impl From<Silence> for proto::Silence {
    fn from(silence: Silence) -> Self {
        let Silence { id, matchers, starts_at, ends_at, updated_at, created_by, comment, annotations, compiled_bytes } =
            silence;
        let matcher =
            |SilenceMatcher { name, value, is_regex, is_equal }| proto::Matcher { name, value, is_regex, is_equal };
        let (id, annotations) = (id.as_bytes().into(), annotations.canonical().into());
        let matchers = matchers.into_iter().map(matcher).collect();
        Self { id, matchers, starts_at, ends_at, updated_at, created_by, comment, annotations, compiled_bytes }
    }
}

pub(super) fn decode_silence(silence: proto::Silence) -> Option<Silence> {
    let proto::Silence {
        id,
        matchers,
        starts_at,
        ends_at,
        updated_at,
        created_by,
        comment,
        annotations,
        compiled_bytes,
    } = silence;
    let matcher =
        |proto::Matcher { name, value, is_regex, is_equal }| SilenceMatcher { name, value, is_regex, is_equal };
    let (id, annotations) = (SilenceId::from_slice(&id).ok()?, Annotations::from_canonical(annotations.into())?);
    let mut matchers: Vec<_> = matchers.into_iter().map(matcher).collect();
    matchers.shrink_to_fit();
    Some(Silence { id, matchers, starts_at, ends_at, updated_at, created_by, comment, annotations, compiled_bytes })
}

impl From<&StoredConfig> for proto::Config {
    fn from(config: &StoredConfig) -> Self {
        encode_texts(&config.text, &config.templates)
    }
}

pub(super) fn decode_config(config: proto::Config) -> Arc<StoredConfig> {
    let Source { text, templates } = decode_texts(config);
    Arc::new(StoredConfig::new(text, templates))
}

pub(crate) fn encode_object(name: &str, Object { source, rights }: &Object) -> proto::Object {
    let &Rights { is_trusted, is_cluster_wide, is_root } = rights;
    let config = Some(encode_texts(&source.text, &source.templates));
    proto::Object { name: name.to_owned(), config, is_trusted, is_cluster_wide, is_root }
}

pub(super) fn decode_object(object: proto::Object) -> (String, Object) {
    let proto::Object { name, config, is_trusted, is_cluster_wide, is_root } = object;
    let source = Arc::new(decode_texts(config.unwrap_or_default()));
    (name, Object { source, rights: Rights { is_trusted, is_cluster_wide, is_root } })
}

fn encode_texts(text: &str, templates: &[(String, String)]) -> proto::Config {
    let templates = templates.iter().cloned().map(|(name, text)| proto::Template { name, text }).collect();
    proto::Config { text: text.to_owned(), templates }
}

fn decode_texts(config: proto::Config) -> Source {
    Source { text: config.text, templates: config.templates.into_iter().map(|file| (file.name, file.text)).collect() }
}
