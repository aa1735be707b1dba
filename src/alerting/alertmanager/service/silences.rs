//! Creates, updates and expires silences.
//!
//! *Invariants:* this node chooses the id and names the version that it changes, so a proposal that commits late or twice
//! neither makes a second silence nor revives one. Nothing is proposed before a majority has answered. A client gets
//! the same for its requests if it names the version that it has seen, and gives an idempotency key.
//!
//! *Not here:* the rules of an update (`alertmanager::silence`).

use super::handle::{Service, compute};
use super::majority::REQUEST_WAIT;
use super::rates::BYTES_PER_ALERT;
use crate::alertmanager::messages::PutSilences;
use crate::alertmanager::state::TenantState;
use crate::replicated::state::CommandRejection;
use metrolith_env::rng::random_u64;
use metrolith_model::TenantId;
use metrolith_model::error::{Error, Kind};
use metrolith_model::time::format_timestamp;
use metrolith_rules::alertmanager::silence::{PostedSilence, Silence, SilenceChange, SilenceId, SilenceState};
use xxhash_rust::xxh3::xxh3_128;

/// How often a change is decided anew because another one came first.
const MAX_CONFLICTS: usize = 8;
/// For all of a tenant's silences. It counts the cache of every pattern as full, so they usually take far less.
const MAX_COMPILED_BYTES: u64 = 2 << 30;

/// Why a change was refused: the stored silences are not as the client has seen them.
#[derive(Debug, thiserror::Error)]
pub enum SilenceConflict {
    #[error("the silence was changed in the meantime, at {}: open it again", format_timestamp(*.0))]
    Changed(i64),
    #[error("the silence was expired or replaced in the meantime, at {}", format_timestamp(*.0))]
    Ended(i64),
    #[error("an earlier attempt has saved the silence {0}, with other values: check whether you still need it")]
    KeyUsed(SilenceId),
}

/// Decides a change from the tenant's silences and the one that the request names. Also returns the resulting id.
type Decide<'a> =
    &'a (dyn Fn(&TenantState, Option<&Silence>) -> Result<(SilenceChange, SilenceId), SilenceConflict> + Sync);

fn decide_update(
    state: &TenantState,
    old: Option<&Silence>,
    new: &Silence,
    seen: Option<i64>,
) -> Result<(SilenceChange, SilenceId), SilenceConflict> {
    let already_done = |id| Ok((SilenceChange::default(), id));
    if let Some(created) = state.silences.get(&new.id) {
        return if created.fulfils(new) { already_done(new.id) } else { Err(SilenceConflict::KeyUsed(new.id)) };
    }
    if let Some(old) = old
        && let Err(conflict) = check_version(old, seen, new.updated_at)
    {
        return if old.fulfils(new) { already_done(old.id) } else { Err(conflict) };
    }
    let change = new.clone().replacing(old);
    let id = old.filter(|_| change.created.is_none()).map_or(new.id, |old| old.id);
    Ok((change, id))
}

fn check_version(old: &Silence, seen: Option<i64>, now: i64) -> Result<(), SilenceConflict> {
    match old.state(now) {
        _ if seen.is_none_or(|seen| seen == old.updated_at) => Ok(()),
        SilenceState::Expired => Err(SilenceConflict::Ended(old.ends_at)),
        _ => Err(SilenceConflict::Changed(old.updated_at)),
    }
}

impl Service {
    /// Returns the id, which is new unless the silence could be updated in place.
    #[metrolith_macros::boxed]
    pub async fn set_silence(
        &self,
        tenant: &TenantId,
        posted: PostedSilence,
    ) -> Result<Result<SilenceId, SilenceConflict>, Error> {
        let (bytes, limit) = (posted.bytes(), self.settings.limits_of(tenant).alertmanager_max_silence_size_bytes.0);
        if limit > 0 && bytes as u64 > limit {
            let message = format!(
                "silence exceeded maximum size: {bytes} bytes (limit: {limit} bytes): shorten it, or raise \
                 limits.alertmanager_max_silence_size_bytes"
            );
            return Err(Error::new(Kind::Invalid, message));
        }
        self.admit(tenant, bytes.div_ceil(BYTES_PER_ALERT))?;
        let bits = match &posted.idempotency_key {
            Some(key) => xxh3_128(key.as_bytes()),
            None => u128::from(random_u64()) << 64 | u128::from(random_u64()),
        };
        let new_id = uuid::Builder::from_random_bytes(bits.to_le_bytes()).into_uuid();
        let (old_id, seen, now) = (posted.id, posted.if_version, self.now_ms());
        let new = match posted.matchers.iter().any(|matcher| matcher.is_regex) {
            true => compute("validating a silence", move || posted.into_silence(new_id, now)).await?,
            false => posted.into_silence(new_id, now),
        };
        let new = new.map_err(|reason| Error::new(Kind::Invalid, reason))?;
        if new.is_acknowledgement() {
            self.check_acknowledgement(tenant, Silence { starts_at: now, ..new.clone() }).await?;
        }
        self.change_silence(tenant, old_id, &|state, old| decide_update(state, old, &new, seen)).await
    }

    async fn check_acknowledgement(&self, tenant: &TenantId, silence: Silence) -> Result<(), Error> {
        let (state, now) = (self.read(tenant).await?, self.now_ms());
        let search = move || silence.acknowledged(state.alerts.values().map(AsRef::as_ref), now).map(drop);
        let message = "there is nothing to acknowledge: no firing alert matches this silence";
        compute("matching a silence", search).await?.ok_or_else(|| Error::new(Kind::Invalid, message))
    }

    /// Succeeds also if the silence has expired already, unless the client has `seen` another version of it.
    #[metrolith_macros::boxed]
    pub async fn expire_silence(
        &self,
        tenant: &TenantId,
        id: SilenceId,
        seen: Option<i64>,
    ) -> Result<Result<SilenceId, SilenceConflict>, Error> {
        let expire = |_: &TenantState, old: Option<&Silence>| {
            let now = self.now_ms();
            old.map_or(Ok(()), |old| check_version(old, seen, now))?;
            Ok((SilenceChange { changed: old.and_then(|old| old.expired(now)), created: None }, id))
        };
        self.change_silence(tenant, Some(id), &expire).await
    }

    /// Commits what `decide` makes of the silence `id`.
    async fn change_silence(
        &self,
        tenant: &TenantId,
        id: Option<SilenceId>,
        decide: Decide<'_>,
    ) -> Result<Result<SilenceId, SilenceConflict>, Error> {
        for _ in 0..MAX_CONFLICTS {
            self.majority.catch_up(REQUEST_WAIT).await?;
            let state = self.state().tenant(tenant);
            let old = id.and_then(|id| state.silences.get(&id).cloned());
            if id.is_some() && old.is_none() {
                return Err(Error::new(Kind::NotFound, "silence not found"));
            }
            let (SilenceChange { changed, created }, result) = match decide(&state, old.as_deref()) {
                Ok(decided) => decided,
                Err(conflict) => return Ok(Err(conflict)),
            };
            if changed.is_none() && created.is_none() {
                return Ok(Ok(result));
            }
            // Applying the command would have to copy a state that is still held.
            drop(state);
            let command = PutSilences {
                tenant: tenant.as_str().into(),
                changed: changed.map(Into::into),
                based_on: old.map_or(0, |old| old.updated_at),
                created: created.map(Into::into),
                max_count: self.settings.limits_of(tenant).alertmanager_max_silences_count,
                max_compiled_bytes: MAX_COMPILED_BYTES,
            };
            match self.majority.propose(&command, REQUEST_WAIT).await? {
                Ok(()) => return Ok(Ok(result)),
                Err(CommandRejection::Stale) => {}
                Err(rejection) => return Err(Error::new(Kind::Invalid, rejection.to_string())),
            }
        }
        Err(Error::new(Kind::Unavailable, "other requests keep changing this silence: retry"))
    }
}
