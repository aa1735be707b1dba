//! Decides whether a restored copy is silent or pages.
//!
//! *Invariants:* a copy pages only if the operator has said that it replaces production. A tenant that is in use is
//! never silenced. Where both answers could do harm and no flag gives one, the restore is refused.
//!
//! *Not here:* what a drill is (`meta::drill`), which tenants can become one (`recovery::drills`).

use anyhow::{anyhow, bail};

use metrolith_recovery::drills::RestoreTarget;

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(super) struct Purpose {
    /// The copy runs beside production: it notifies and sends nothing until `metrolith cluster promote`
    #[arg(long)]
    pub drill: bool,
    /// The copy takes production's place: it pages the real receivers and sends samples at once
    #[arg(long, conflicts_with = "drill")]
    pub replace_production: bool,
}

/// How the restored tenant relates to the one in the backup.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TenantCopy {
    pub is_renamed: bool,
    /// It was a drill when the backup was taken.
    pub was_drill: bool,
    /// The cluster is neither the backup's nor a successor.
    pub is_elsewhere: bool,
    /// It gets rules, receivers or silences that it lacks.
    pub gets_alerting: bool,
}

/// The refusal of a restore into a bucket that no cluster owns.
pub(super) fn bucket_needs_purpose(url: &str) -> anyhow::Error {
    anyhow!(
        "a cluster on {url} would have production's rules and receivers, so say what the copy is for. Nothing was \
         changed. Add one of:\n\
         - --drill: it runs beside production, and notifies, sends and scrapes nothing until \
         `metrolith cluster promote`\n\
         - --replace-production: production or its bucket is lost: it pages the real receivers, sends and scrapes at once"
    )
}

impl Purpose {
    pub(super) fn is_given(self) -> bool {
        self.drill || self.replace_production
    }

    /// Whether `tenant` is to be a drill after the restore.
    pub(super) fn silences(self, tenant: &str, copy: TenantCopy, target: &RestoreTarget) -> anyhow::Result<bool> {
        const OTHER_WAYS: &str = "- --replace-production: the original no longer notifies: the settings take effect at \
            once\n- --without-settings: only the samples come back";
        if target.is_drill && self.replace_production {
            bail!(
                "--replace-production: tenant {tenant} is a drill. Restore without that flag, and then run \
                 `metrolith cluster promote --tenant {tenant}`"
            );
        }
        if target.is_drill || self.replace_production {
            return Ok(target.is_drill);
        }
        let may_page = copy.gets_alerting && (copy.is_renamed || (copy.is_elsewhere && !target.is_cluster_drill));
        match &target.obstacle {
            None if self.drill || copy.is_renamed || copy.was_drill => Ok(true),
            Some(obstacle) if self.drill => bail!("--drill: tenant {tenant} cannot become a drill: {obstacle}"),
            None if may_page => bail!(
                "the backup is of another cluster, whose receivers the copy would page. Nothing was changed. Add one \
                 of:\n- --drill: tenant {tenant} notifies and sends nothing until it is promoted\n\
                 {OTHER_WAYS}"
            ),
            Some(obstacle) if may_page => bail!(
                "the copy would page the original's receivers, and tenant {tenant} cannot become a drill: {obstacle}. \
                 Nothing was changed. Choose an unused name with --as, or add one of:\n{OTHER_WAYS}"
            ),
            _ => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word that occurs in `case` sets one input.
    fn outcome(case: &str) -> &'static str {
        let has = |word| case.split(' ').any(|other| other == word);
        let purpose = Purpose { drill: has("--drill"), replace_production: has("--replace-production") };
        let copy = TenantCopy {
            is_renamed: has("--as"),
            was_drill: has("was-drill"),
            is_elsewhere: has("elsewhere"),
            gets_alerting: !has("--without-settings"),
        };
        let target = RestoreTarget {
            is_cluster_drill: has("standby"),
            is_drill: has("is-drill"),
            obstacle: (has("in-use") || has("is-drill")).then(String::new),
            ..RestoreTarget::default()
        };
        purpose.silences("t", copy, &target).map_or("refused", |is_silent| if is_silent { "silent" } else { "live" })
    }

    #[test]
    fn a_copy_never_pages_and_a_recovery_is_never_silent_by_accident() {
        for (case, expected) in [
            ("", "live"),
            ("in-use", "live"),
            ("in-use was-drill", "live"),
            ("in-use --drill", "refused"),
            ("was-drill", "silent"),
            ("--as", "silent"),
            ("--as --without-settings", "silent"),
            ("--as standby", "silent"),
            ("--as is-drill", "silent"),
            ("--as is-drill --replace-production", "refused"),
            ("--as --replace-production", "live"),
            ("--as in-use", "refused"),
            ("--as in-use --without-settings", "live"),
            ("--as in-use --replace-production", "live"),
            ("elsewhere", "refused"),
            ("elsewhere in-use", "refused"),
            ("elsewhere --drill", "silent"),
            ("elsewhere --replace-production", "live"),
            ("elsewhere --without-settings", "live"),
            ("elsewhere standby", "live"),
        ] {
            assert_eq!(outcome(case), expected, "{case}");
        }
    }
}
