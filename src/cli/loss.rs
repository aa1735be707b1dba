//! The exit code of an import or export that leaves data out.

use anyhow::ensure;

use super::columns::printable;

#[derive(Debug, clap::Args)]
pub(super) struct LossArgs {
    /// Exit with 0 even if data is left out; a warning still names it
    #[arg(long)]
    pub accept_loss: bool,
}

impl LossArgs {
    /// Fails if there are `losses` that the user has not accepted, because a script may go on to remove the source.
    pub(super) fn check(&self, losses: &[String]) -> anyhow::Result<()> {
        ensure!(self.accept_loss || losses.is_empty(), "{}. To accept this, use --accept-loss", losses.join("; "));
        losses.iter().for_each(|loss| eprintln!("warning: {}", printable(loss)));
        Ok(())
    }
}
