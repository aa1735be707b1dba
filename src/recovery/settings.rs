//! Collects and restores what tenants have stored apart from samples.
//!
//! *Invariants:* restoring adds only what the cluster lacks, so it never reverts a later change. Rule groups from files
//! and the state of alerts are left out. A tenant that was a drill is one again before it gets anything else.
//!
//! *Not here:* when settings are archived (`archiver`).

use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use prost::Message;
use sha2::{Digest, Sha256};
use xxhash_rust::xxh3::xxh3_64;

use crate::Recovery;
use crate::key::Key;
use crate::messages::tenant_settings::Receivers;
use crate::messages::{Metadata, Settings, TenantSettings};
use crate::objects::{Object, Source};
use metrolith_alerting::alertmanager::messages::{PutSilences, SetConfig};
use metrolith_alerting::messages::{ChangePushed, PushAction};
use metrolith_alerting::replicated::command::{Command, SetGroup};
use metrolith_alerting::{AlertingStateHandle, Definition, GroupKey, GroupOrigin};
use metrolith_catalog::meta::{self, editor::to_error, tenant_limits};
use metrolith_model::codec::{ByteReader, Malformed};
use metrolith_model::cold::CollectTree;
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::format_time;
use metrolith_model::{Batch, Labels, TenantId};
use metrolith_raft::GroupId;

const TENANTS_IN_FLIGHT: usize = 32;

impl Settings {
    /// Everything but metadata, with receivers in plain text.
    pub fn of(meta: &meta::State, alerting: &AlertingStateHandle) -> Self {
        let mut all = Self::default();
        let (groups, pushed) = {
            let state = alerting.read();
            (state.groups.clone(), state.pushed.tenants.clone())
        };
        for (key, group) in groups.iter().filter(|(key, _)| key.origin == GroupOrigin::Api) {
            let mut encoded = Vec::new();
            key.put(&mut encoded);
            group.definition.put(&mut encoded);
            all.tenant(&key.tenant).rule_groups.push(encoded.into());
        }
        for (tenant, groups) in pushed {
            let groups = groups.by_key.iter().map(|(key, group)| (key.canonical().to_owned(), (**group).clone()));
            all.tenant(&tenant).pushed = groups.collect_tree();
        }
        for tenant in alerting.alertmanager.tenants() {
            let (state, settings) = (alerting.alertmanager.tenant(&tenant), all.tenant(&tenant));
            settings.silences = state.silences.values().map(|silence| (**silence).clone().into()).collect();
            settings.receivers = state.config.as_deref().map(|config| Receivers::Plain(config.into()));
        }
        meta.limits.iter().for_each(|(tenant, limits)| all.tenant(tenant).limits.clone_from(limits));
        meta.drill_tenants().iter().for_each(|tenant| all.tenant(tenant).drill = true);
        all.tenants.retain(|_, settings| *settings != TenantSettings::default());
        all
    }

    /// The newest settings in a source, with the metadata of all its shards.
    pub(crate) async fn read(source: &Source) -> Result<Self, Error> {
        let objects = Vec::from_iter(source.list().await?.objects());
        let mut all = match objects.iter().rfind(|(_, object)| matches!(object, Object::Settings { .. })) {
            Some((group, object)) => source.read(*group, *object).await?,
            None => Self::default(),
        };
        for (group, object) in objects {
            if let Object::Metadata { .. } = object {
                for (tenant, part) in source.read::<Self>(group, object).await?.tenants {
                    all.tenants.entry(tenant).or_default().metadata.extend(part.metadata);
                }
            }
        }
        Ok(all)
    }

    /// Stores the settings as of `index`, with their receivers encrypted or else left out.
    pub async fn write(mut self, source: &Source, index: u64, key: Option<&Key>) -> Result<Object, Error> {
        let object = Object::Settings { index, hash: self.fingerprint(key) };
        self.encrypt(key)?;
        source.write(GroupId::ALERTING, object, self).await.map(|()| object)
    }

    fn encrypt(&mut self, key: Option<&Key>) -> Result<(), Error> {
        for (tenant, settings) in &mut self.tenants {
            if let Some(Receivers::Plain(config)) = &settings.receivers {
                let encrypted = key.map(|key| key.encrypt(tenant, config)).transpose()?;
                settings.receivers = Some(Receivers::Encrypted(encrypted.unwrap_or_default()));
            }
        }
        Ok(())
    }

    /// Changes with whatever would be stored. Readers of the bucket cannot test a guessed secret against it.
    pub(crate) fn fingerprint(&self, key: Option<&Key>) -> u64 {
        let mut hasher = Sha256::new_with_prefix(key.map_or([0; 32], |key| key.id));
        for (tenant, settings) in &self.tenants {
            let receivers =
                settings.receivers.clone().map(|all| key.map_or(Receivers::Encrypted([].as_slice().into()), |_| all));
            hasher.update(tenant);
            hasher.update(TenantSettings { receivers, ..settings.clone() }.encode_length_delimited_to_vec());
        }
        xxh3_64(&hasher.finalize())
    }

    /// The rule groups of all tenants.
    pub fn definitions(&self) -> Result<Vec<(GroupKey, Definition)>, Malformed> {
        let encoded = self.tenants.values().flat_map(|settings| &settings.rule_groups);
        encoded.map(|encoded| read_group(encoded).map(|group| (group.key, group.definition))).collect()
    }

    pub fn only_receivers(&self) -> Self {
        let with_receivers = self.tenants.iter().filter(|(_, settings)| settings.receivers.is_some());
        let only =
            |settings: &TenantSettings| TenantSettings { receivers: settings.receivers.clone(), ..Default::default() };
        Self { tenants: with_receivers.map(|(tenant, settings)| (tenant.clone(), only(settings))).collect_tree() }
    }

    fn tenant(&mut self, tenant: &TenantId) -> &mut TenantSettings {
        self.tenants.entry(tenant.to_string()).or_default()
    }
}

impl Recovery {
    /// Makes the settings of one tenant those of `tenant`.
    pub fn settings_as(&self, tenant: &TenantId, mut all: Settings) -> Result<Settings, Error> {
        let Some((name, mut settings)) = all.tenants.pop_first() else { return Ok(all) };
        if !all.tenants.is_empty() {
            return Err(Error::new(Kind::Invalid, "expected the settings of one tenant"));
        }
        for encoded in &mut settings.rule_groups {
            let (group, mut renamed) = (group_of(tenant, encoded)?, Vec::new());
            GroupKey { tenant: tenant.clone(), ..group.key }.put(&mut renamed);
            group.definition.put(&mut renamed);
            *encoded = renamed.into();
        }
        // The encryption is bound to the name.
        if let Some(Receivers::Encrypted(encrypted)) = &settings.receivers
            && let Some(config) = self.key()?.and_then(|key| key.decrypt(&name, encrypted))
        {
            settings.receivers = Some(Receivers::Plain(config));
        }
        *all.tenant(tenant) = settings;
        Ok(all)
    }

    /// Describes each setting of `tenant` that [`Self::restore_settings`] would put into effect.
    #[metrolith_macros::boxed]
    pub async fn missing_settings(&self, tenant: &TenantId, mut saved: Settings) -> Result<Vec<String>, Error> {
        self.alerting.wait_for_replica().await?;
        self.alerting.barrier().await?;
        self.meta().barrier().await.map_err(to_error)?;
        let mut present = Settings::of(&self.meta().views.current(), &self.alerting.state);
        let (saved, present, mut missing) = (saved.tenant(tenant), present.tenant(tenant), Vec::new());
        for encoded in &saved.rule_groups {
            let key = group_of(tenant, encoded)?.key;
            if self.alerting.state.group(&key).is_none() {
                missing.push(format!("rule group {}/{}", key.namespace, key.name));
            }
        }
        if saved.receivers.is_some() && present.receivers.is_none() {
            missing.push("the Alertmanager configuration, with its receivers".to_owned());
        }
        for silence in saved.silences.iter().filter(|silence| silence.ends_at > self.meta().clock.now_ms()) {
            if present.silences.iter().all(|other| other.id != silence.id) {
                let end = format_time(silence.ends_at);
                missing.push(format!("silence {:?} by {} until {end}", silence.comment, silence.created_by));
            }
        }
        let limits = saved.limits.iter().filter(|_| present.limits.is_empty());
        missing.extend(limits.map(|(name, value)| format!("limit {name}: {value}")));
        let pushed = saved.pushed.keys().filter(|key| !present.pushed.contains_key(*key));
        missing
            .extend(pushed.filter_map(|key| Labels::from_canonical(key)).map(|key| format!("Pushgateway group {key}")));
        Ok(missing)
    }

    /// Returns the receivers that the cluster lacks and cannot decrypt.
    #[metrolith_macros::boxed]
    pub async fn restore_settings(&self, settings: Settings) -> Result<Settings, Error> {
        if settings.tenants.is_empty() {
            return Ok(settings);
        }
        self.alerting.wait_for_replica().await?;
        self.alerting.barrier().await?;
        self.meta().barrier().await.map_err(to_error)?;
        let (key, mut left) = (&self.key()?, settings.only_receivers());
        let restore = |(name, settings): (String, TenantSettings)| async move {
            let tenant = TenantId::new(&name).map_err(|reason| Error::new(Kind::Invalid, reason))?;
            if settings.drill {
                self.restore_drill(&tenant).await?;
            }
            let is_complete = self.restore_receivers(&tenant, &settings, key.as_ref()).await?;
            self.restore_tenant(&tenant, settings).await.map(|()| (name, is_complete))
        };
        let mut restored = stream::iter(settings.tenants).map(restore).buffer_unordered(TENANTS_IN_FLIGHT).boxed();
        while let Some((name, is_complete)) = restored.try_next().await? {
            if is_complete {
                left.tenants.remove(&name);
            }
        }
        Ok(left)
    }

    /// Silences go first, so that nobody is paged for what they mute.
    async fn restore_receivers(
        &self,
        tenant: &TenantId,
        settings: &TenantSettings,
        key: Option<&Key>,
    ) -> Result<bool, Error> {
        for silence in &settings.silences {
            let created = Some(silence.clone());
            self.propose(&PutSilences { tenant: tenant.to_string(), created, ..Default::default() }).await?;
        }
        let config = match &settings.receivers {
            Some(_) if self.alerting.state.alertmanager.tenant(tenant).config.is_some() => return Ok(true),
            Some(Receivers::Plain(config)) => Some(config.clone()),
            Some(Receivers::Encrypted(encrypted)) => key.and_then(|key| key.decrypt(tenant.as_str(), encrypted)),
            None => return Ok(true),
        };
        if config.is_none() {
            return Ok(false);
        }
        self.propose(&SetConfig { tenant: tenant.to_string(), config, clears_state: false }).await.map(|()| true)
    }

    async fn restore_tenant(&self, tenant: &TenantId, settings: TenantSettings) -> Result<(), Error> {
        if !settings.limits.is_empty() && !self.meta().views.current().limits.contains_key(tenant) {
            tenant_limits::set(self.meta(), &self.config, (tenant.clone(), settings.limits), None).await?;
        }
        let (mut pushed, present) = (settings.pushed, self.alerting.state.read().pushed.tenants.get(tenant).cloned());
        present.unwrap_or_default().by_key.keys().for_each(|key| drop(pushed.remove(key.canonical())));
        for (key, group) in pushed {
            let change = ChangePushed {
                tenant: tenant.to_string(),
                action: PushAction::Replace.into(),
                now_ms: group.pushed_ms,
                key: key.clone(),
                families: group.families,
                max_tenant_bytes: u64::MAX,
                max_total_bytes: u64::MAX,
                ..ChangePushed::default()
            };
            self.propose(&change).await?;
            if group.failed_ms != 0 {
                let (tenant, action, now_ms) = (change.tenant, PushAction::Fail.into(), group.failed_ms);
                self.propose(&ChangePushed { tenant, action, now_ms, key, ..ChangePushed::default() }).await?;
            }
        }
        for encoded in settings.rule_groups {
            let group = group_of(tenant, &encoded)?;
            if self.alerting.state.group(&group.key).is_none() {
                self.propose(&group).await?;
            }
        }
        let mut batch = Batch { metadata: settings.metadata.iter().map(Metadata::row).collect(), ..Batch::default() };
        if !batch.metadata.is_empty() {
            self.ingest.store(tenant, &mut batch, Default::default()).boxed().await.map_err(to_error)?;
        }
        Ok(())
    }

    async fn propose(&self, command: &(impl Command + Sync)) -> Result<(), Error> {
        let reply = self.alerting.propose(command).await?;
        reply.map(drop).map_err(|rejection| Error::new(Kind::Invalid, format!("restore a setting: {rejection}")))
    }
}

fn group_of(tenant: &TenantId, encoded: &[u8]) -> Result<SetGroup, Error> {
    read_group(encoded).map_err(|e| Error::new(Kind::Invalid, format!("a rule group of tenant {tenant}: {e}")))
}

pub(crate) fn read_group(encoded: &[u8]) -> Result<SetGroup, Malformed> {
    let mut reader = ByteReader::new(encoded);
    Ok(SetGroup { key: GroupKey::read(&mut reader)?, definition: Definition::read(&mut reader)? })
}
