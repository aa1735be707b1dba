//! `metrolith cluster recover`: shows the plan of a recovery, and runs it.
//!
//! *Not here:* its steps (`node::survivor`).

use std::path::PathBuf;

use anyhow::ensure;

use crate::cli::log::format_losses;
use crate::cli::ownership;
use crate::cli::serve::restrict_umask;
use crate::cli::table::print;
use crate::node::survivor::{Survivor, finish_recovery, is_recovery_prepared};
use metrolith_catalog::store::Bucket;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Data directory of the surviving node. Run this as that node's user or as root, with its credentials for the bucket
    #[arg(long, env = "METROLITH_DATA_DIR", default_value = "./data")]
    data_dir: PathBuf,
    /// Recover; without this flag nothing is changed
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(Args { data_dir, yes }: &Args) -> anyhow::Result<()> {
    restrict_umask();
    ownership::write_to_data_dir(data_dir)?;
    if !is_recovery_prepared(data_dir) {
        let mut survivor = Survivor::open(data_dir)?;
        if survivor.state().has_single_stateful_node() {
            return print("nothing to do: this node is the only member of its cluster, so just start it\n");
        }
        ownership::write_to_bucket(&survivor.identity.bucket)?;
        let bucket = survivor.if_owned(Bucket::open_for_command(&survivor.identity.bucket)?).await?;
        let running = survivor.running_members().await?;
        let remedy = "If they and this node are a majority, start this node. Otherwise stop them, and run this again";
        ensure!(running.is_empty(), "other members are running: {}. {remedy}", running.join(", "));
        print(&plan(&mut survivor)?)?;
        if *yes {
            survivor
                .prepare_recovery(&bucket, &mut |saved| eprint!("saved {}\n{}", saved.group, format_losses(saved)))
                .await?;
        }
    }
    if !yes {
        return print("nothing was changed: recover with --yes\n");
    }
    let former = finish_recovery(data_dir).await?;
    print(&format!(
        "recovered. Start this node, and the others with empty data directories. The former log is in {}: remove it \
         once the cluster has no finding\n",
        former.display()
    ))
}

fn plan(survivor: &mut Survivor) -> anyhow::Result<String> {
    let tenants = survivor.settings()?.tenants.len();
    let (state, me) = (survivor.state(), &survivor.identity);
    let others = Vec::from_iter(state.stateful_nodes().filter(|node| node.id != me.node()).map(|node| &*node.name));
    let held = survivor.shards().into_iter().filter(|shard| state.has_group(*shard)).count();
    Ok(format!(
        "{} becomes a new cluster, which takes over bucket {}\n\
         it has {held} of {} shards and the settings of {tenants} tenants; the archive in the bucket adds what it lacks\n\
         it keeps its alerts, and the samples that wait for remote write\n\
         {} can never start on their data directories again; `metrolith import` still reads them\n",
        state.name_of(me.node()),
        me.bucket,
        state.epochs.iter().map(|map| map.shards).sum::<u32>(),
        others.join(", ")
    ))
}
