//! Creates, updates and expires silences.
//!
//! *Invariants:* this node chooses the id and names the version that it changes, so a proposal that commits late or twice
//! neither makes a second silence nor revives one. Nothing is proposed before a majority has answered.
//!
//! *Not here:* the rules of an update (`alertmanager::silence`).

use super::handle::{Service, compute};
use super::majority::REQUEST_WAIT;
use super::rates::BYTES_PER_ALERT;
use crate::alertmanager::messages::PutSilences;
use crate::replicated::state::CommandRejection;
use metrolith_env::rng::random_u64;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};
use metrolith_rules::alertmanager::silence::{PostedSilence, Silence, SilenceChange, SilenceId};

/// How often a change is decided anew because another one came first.
const MAX_CONFLICTS: usize = 8;
/// For all of a tenant's silences. It counts the cache of every pattern as full, so they usually take far less.
const MAX_COMPILED_BYTES: u64 = 2 << 30;

impl Service {
    /// Returns the id, which is new unless the silence could be updated in place.
    #[metrolith_macros::boxed]
    pub async fn set_silence(&self, tenant: &TenantId, posted: PostedSilence) -> Result<SilenceId, Error> {
        let (bytes, limit) = (posted.bytes(), self.settings.limits_of(tenant).alertmanager_max_silence_size_bytes.0);
        if limit > 0 && bytes as u64 > limit {
            let message = format!(
                "silence exceeded maximum size: {bytes} bytes (limit: {limit} bytes): shorten it, or raise \
                 limits.alertmanager_max_silence_size_bytes"
            );
            return Err(Error::new(Kind::Invalid, message));
        }
        self.admit(tenant, bytes.div_ceil(BYTES_PER_ALERT))?;
        let random = u128::from(random_u64()) << 64 | u128::from(random_u64());
        let new_id = uuid::Builder::from_random_bytes(random.to_le_bytes()).into_uuid();
        let (old_id, now) = (posted.id, self.now_ms());
        let new = match posted.matchers.iter().any(|matcher| matcher.is_regex) {
            true => compute("validating a silence", move || posted.into_silence(new_id, now)).await?,
            false => posted.into_silence(new_id, now),
        };
        let new = new.map_err(|reason| Error::new(Kind::Invalid, reason))?;
        if new.is_acknowledgement() {
            self.check_acknowledgement(tenant, Silence { starts_at: now, ..new.clone() }).await?;
        }
        let is_created = self.change_silence(tenant, old_id, &|old| new.clone().replacing(old)).await?;
        Ok(old_id.filter(|_| !is_created).unwrap_or(new_id))
    }

    async fn check_acknowledgement(&self, tenant: &TenantId, silence: Silence) -> Result<(), Error> {
        let (state, now) = (self.read(tenant).await?, self.now_ms());
        let search = move || silence.acknowledged(state.alerts.values().map(AsRef::as_ref), now).map(drop);
        let message = "there is nothing to acknowledge: no firing alert matches this silence";
        compute("matching a silence", search).await?.ok_or_else(|| Error::new(Kind::Invalid, message))
    }

    /// Succeeds also if the silence has expired already.
    #[metrolith_macros::boxed]
    pub async fn expire_silence(&self, tenant: &TenantId, id: SilenceId) -> Result<(), Error> {
        let expire = |old: Option<&Silence>| SilenceChange {
            changed: old.and_then(|old| old.expired(self.now_ms())),
            created: None,
        };
        self.change_silence(tenant, Some(id), &expire).await.map(drop)
    }

    /// Commits what `decide` makes of the silence `id`. Returns whether that created one.
    async fn change_silence(
        &self,
        tenant: &TenantId,
        id: Option<SilenceId>,
        decide: &(dyn Fn(Option<&Silence>) -> SilenceChange + Sync),
    ) -> Result<bool, Error> {
        for _ in 0..MAX_CONFLICTS {
            self.majority.catch_up(REQUEST_WAIT).await?;
            let old = id.and_then(|id| self.state().tenant(tenant).silences.get(&id).cloned());
            if id.is_some() && old.is_none() {
                return Err(Error::new(Kind::NotFound, "silence not found"));
            }
            let SilenceChange { changed, created } = decide(old.as_deref());
            if changed.is_none() && created.is_none() {
                return Ok(false);
            }
            let command = PutSilences {
                tenant: tenant.as_str().into(),
                changed: changed.map(Into::into),
                based_on: old.map_or(0, |old| old.updated_at),
                created: created.map(Into::into),
                max_count: self.settings.limits_of(tenant).alertmanager_max_silences_count,
                max_compiled_bytes: MAX_COMPILED_BYTES,
            };
            match self.majority.propose(&command, REQUEST_WAIT).await? {
                Ok(()) => return Ok(command.created.is_some()),
                Err(CommandRejection::Stale) => {}
                Err(rejection) => return Err(Error::new(Kind::Invalid, rejection.to_string())),
            }
        }
        Err(Error::new(Kind::Unavailable, "other requests keep changing this silence: retry"))
    }
}
