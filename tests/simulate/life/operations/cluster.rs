//! Steps that change the cluster or its surroundings, and must lose nothing.

use serde_json::{Value, json};

use super::require;
use crate::life::Life;
use crate::machine::{HOUR, MINUTE, SECOND};
use crate::model::{Kind, Reason};
use crate::views::items;

pub(super) fn status(life: &mut Life) -> Value {
    life.json(life.any_member(), "a", "/api/v1/cluster?members=all")["data"].take()
}

/// Waits until all replicas are where they should be.
pub(super) fn settle(life: &mut Life) {
    life.within(5 * MINUTE, |life| {
        let status = status(life);
        require(status["settled"] == true).ok_or_else(|| format!("the cluster does not settle: {status}"))
    });
}

/// The alert's condition begins or ends.
pub(super) fn incident(life: &mut Life) -> Option<()> {
    life.await_pager();
    life.incident.toggle(life.now());
    life.reload();
    Some(())
}

/// The mirror goes down, or comes back.
pub(super) fn mirror(life: &mut Life) -> Option<()> {
    let was_down = std::mem::replace(&mut life.receivers.lock().is_mirror_down, true);
    if was_down {
        life.await_mirror();
    }
    Some(())
}

pub(super) fn reshard(life: &mut Life) -> Option<()> {
    life.notes.handed_over.widen(&life.model.state.only(|key| key.kind == Kind::Metadata));
    // Old shards stay until they have sent everything.
    let wait = if life.dice.percent(30) && !life.receivers.lock().is_mirror_down { "--wait" } else { "" };
    // It is refused if nothing would change, or while an earlier one is under way.
    drop(life.try_command(&format!("cluster reshard --url $URL {} {wait}", 1 + life.dice.below(3))));
    Some(())
}

pub(super) fn add_members(life: &mut Life, count: usize) {
    let new = Vec::from_iter((0..count).map(|_| life.add_node(json!({"bucket": life.bucket}))));
    life.members.extend(&new);
    life.start(&new);
}

pub(super) fn grow(life: &mut Life) -> Option<()> {
    require(life.members.len() < 4)?;
    add_members(life, if life.members.len() == 1 { 2 } else { 1 });
    Some(())
}

pub(super) fn shrink(life: &mut Life) -> Option<()> {
    require(life.members.len() > 1)?;
    let is_calm = !life.has_mishap();
    for _ in 0..if life.members.len() == 3 { 2 } else { 1 } {
        let node = life.dice.among(&life.members);
        life.command(&format!("cluster drain --url $URL n{node} --fewer-copies --wait"));
        // It may exit once it is removed.
        let host = life.nodes[node].host.take().unwrap();
        let attempts = remove(life, node, "");
        assert!(attempts == 1 || !is_calm, "`drain --wait` ends before the node can be removed");
        life.scheduler.kill(host);
    }
    Some(())
}

/// A drain is called off, at times while replicas move.
pub(super) fn activate(life: &mut Life) -> Option<()> {
    require(life.members.len() > 1)?;
    let node = life.dice.among(&life.members);
    life.command(&format!("cluster drain --url $URL n{node} --fewer-copies"));
    life.sleep(life.dice.below(3 * SECOND));
    life.command(&format!("cluster activate --url $URL n{node} --wait"));
    Some(())
}

/// Returns the number of attempts.
pub(super) fn remove(life: &mut Life, node: usize, flags: &str) -> usize {
    life.members.retain(|member| *member != node);
    let mut attempts = 0;
    life.within(MINUTE, |life| {
        attempts += 1;
        let name = format!("n{node}");
        let outcome = life.try_command(&format!("cluster remove --url $URL {name} {flags}"));
        let is_gone = outcome.is_ok() || items(&status(life)["nodes"]).all(|node| node["name"] != name);
        require(is_gone).ok_or_else(|| format!("`cluster remove` fails: {outcome:?}"))
    });
    attempts
}

/// A machine is lost for good, and another takes its place.
pub(super) fn lose_node(life: &mut Life) -> Option<()> {
    require(life.members.len() >= 3 && life.copies == 3)?;
    settle(life);
    let node = life.dice.among(&life.members);
    life.kill(&[node]);
    remove(life, node, "--force --fewer-copies");
    add_members(life, 1);
    Some(())
}

pub(super) fn replication(life: &mut Life) -> Option<()> {
    require(life.members.len() > 1)?;
    life.copies = 4 - life.copies;
    life.command(&format!("cluster replication --url $URL {} --yes --wait", life.copies));
    Some(())
}

pub(super) fn crash(life: &mut Life) -> Option<()> {
    let victims = life.dice.among(&[life.members.clone(), vec![life.dice.among(&life.members)]]);
    life.kill(&victims);
    life.sleep(life.dice.among(&[0, 3 * SECOND]));
    life.command(&format!("log check --data-dir {}", life.data_dir(victims[0]).display()));
    life.start(&victims);
    Some(())
}

pub(super) fn restart(life: &mut Life) -> Option<()> {
    let node = life.dice.among(&life.members);
    let host = life.nodes[node].host.take()?;
    host.sigterm.notify_one();
    let exit = life.run_until("a shutdown", |_| host.exit.lock().clone());
    assert!(exit.is_ok(), "a shutdown fails: {exit:?}");
    life.start(&[node]);
    Some(())
}

pub(super) fn replace_disk(life: &mut Life) -> Option<()> {
    require(life.members.len() >= 3 && life.copies == 3)?;
    settle(life);
    let node = life.dice.among(&life.members);
    life.kill(&[node]);
    std::fs::remove_dir_all(life.data_dir(node)).unwrap();
    life.start(&[node]);
    Some(())
}

/// All nodes are off for 25 hours. Deletes become final, and their files may be swept.
pub(super) fn day(life: &mut Life) -> Option<()> {
    require(life.notes.days_passed < 3)?;
    life.calm_down();
    life.await_mirror();
    let nodes = [&life.members[..], &[life.readers.node]].concat();
    life.kill(&nodes);
    life.world.pass(25 * HOUR);
    life.notes.days_passed += 1;
    life.model.end_day();
    life.notes.deletes.clear();
    life.model.give_up(Reason::Retention);
    life.model.in_heads.clear();
    life.resume_incident();
    life.start(&nodes);
    Some(())
}
