//! Backups, drills, and the losses of `docs/backup.md` with their remedies.

use serde_json::json;

use super::cluster::{add_members, remove, settle, status};
use super::{Backup, data, require};
use crate::life::Life;
use crate::machine::{DAY, HOUR, MINUTE, SECOND, START_MS};
use crate::model::{Key, Kind, Reason, State, TENANTS, Values};
use crate::nodes::http;
use crate::{receivers, wire};

const OWNER: &str = "_metrolith/cluster";
const BACKUPS: &str = "s3://backups";

fn owner(life: &Life) -> String {
    let marker = life.world.bucket(&life.bucket).read(OWNER).expect("the bucket has no owner");
    String::from_utf8_lossy(&marker).trim().to_owned()
}

fn words_after<'a>(output: &'a str, text: &str) -> Vec<&'a str> {
    output
        .split_once(text)
        .unwrap_or_else(|| panic!("{text:?} is not printed: {output}"))
        .1
        .split_whitespace()
        .collect()
}

pub(super) fn backup(life: &mut Life) -> Option<()> {
    let mut line = format!("backup --to {BACKUPS} --url $URL {}", life.dice.among(&["", "--verify"]));
    if let Some(last) = life.notes.backups.last().filter(|last| last.bucket != life.bucket) {
        line += &format!(" --take-over {}", last.cluster);
    }
    if life.dice.percent(25) {
        line += " --keep 1 --yes";
        life.notes.backups.clear();
    }
    // `--at` tells backups apart by their second.
    life.sleep(life.notes.last_backup_ms + SECOND - life.now());
    let mut state = life.model.state.clone();
    let time = words_after(&life.command(&line), "backup of ")[..2].join("T");
    state.widen(&life.model.state);
    life.model.flush();
    life.notes.last_backup_ms = life.now();
    let members = life.members.clone();
    life.within(MINUTE, |life| {
        let has_age = |node| {
            let metrics = life.call_on(node, &wire::request("GET /metrics", "a", ""));
            String::from_utf8_lossy(&metrics).contains("\nmetrolith_backup_age_seconds")
        };
        require(members.iter().copied().any(has_age)).ok_or("no node has the age of the backup".into())
    });
    life.notes.backups.push(Backup { time, cluster: owner(life), bucket: life.bucket.clone(), state, is_past: true });
    Some(())
}

pub(super) fn restore_tenant(life: &mut Life) -> Option<()> {
    let (backup, tenant) = (life.dice.pick(&life.notes.backups)?, life.tenant);
    let (target, with_settings) = (life.dice.among(&[tenant, tenant, "b"]), life.dice.percent(60));
    let saved = backup.state.only(|key| key.tenant == tenant && (with_settings || !key.kind.is_setting()));
    require(saved.0.values().any(|options| !options.contains(&None)))?;
    let name = if target == tenant { String::new() } else { format!("--as {target}") };
    let settings = if with_settings { "" } else { "--without-settings" };
    life.command(&format!(
        "restore --from {BACKUPS} --at {} --tenant {tenant} {name} {settings} --replace-production --yes --url $URL",
        backup.time
    ));
    let restored = saved.as_tenant(target);
    life.model.erased.retain(|key| !restored.0.contains_key(key));
    life.model.offer(&restored);
    Some(())
}

/// One series comes back to a tenant that nearly fills its `retention_size`. The tenant exists only in this step,
/// because it needs a megabyte, the smallest such size.
pub(super) fn tight_restore(life: &mut Life) -> Option<()> {
    const TENANT: &str = "sized";
    require(life.settings.get("overrides").is_none())?;
    life.calm_down();
    life.tenant = TENANT;
    let (mut values, mut text) = (Values::new(), String::new());
    for i in 0..60 {
        let ballast = String::from_iter((0..1000).map(|_| format!("{:x}", life.dice.below(i64::MAX))));
        for at in [START_MS - 20 * DAY, START_MS - 2 * DAY] {
            text += &format!("n{{i=\"{i}\",z=\"{ballast}\"}} 1 {at}\n");
            values.insert(Key::sample(TENANT, ('n', i), at), 1);
        }
    }
    life.call("POST /api/v1/import/prometheus", text);
    data::compact(life)?;
    backup(life)?;
    let bucket = life.world.bucket(&life.bucket);
    let bytes: usize = life.table_files(TENANT).iter().map(|file| bucket.read(file).unwrap().len()).sum();
    life.settings["overrides"] = json!({TENANT: {"retention_size": bytes * 3 / 2}});
    life.reload();
    data::remove(life, &format!("POST /api/v1/admin/tsdb/delete_series?match[]={}", wire::escaped("{i='0'}")), |_| {
        false
    });
    life.call("POST /api/v1/admin/tsdb/clean_tombstones", "");
    match life.notes.deletes.pop().filter(|_| life.dice.percent(50)) {
        Some(delete) => data::undo_delete(life, delete),
        None => drop(life.command(&format!("restore --from {BACKUPS} --tenant {TENANT} --yes --url $URL"))),
    }
    data::compact(life)?;
    let left = Values::from_iter(life.read(life.any_member(), TENANT, &wire::read(TENANT, life.now())));
    assert!(left == values, "a restore costs samples: {} of {} are left", left.len(), values.len());
    life.call("POST /compactor/delete_tenant", "");
    Some(())
}

/// Fills an empty bucket, at times with another backup first. Returns the id that takes it over.
fn restore_copy(life: &mut Life, backup: &Backup, target: &str) -> String {
    let line = |backup: &Backup| format!("restore --from {BACKUPS} --at {} --to {target} --yes", backup.time);
    if life.dice.percent(40) {
        life.command(&line(&life.dice.among(&life.notes.backups)));
    }
    words_after(&life.command(&line(backup)), "--take-over-bucket ")[0].to_owned()
}

/// The shards of an ended epoch take writes until they flush, which they do unasked.
fn note_flushes(life: &mut Life) {
    let bucket = life.world.bucket(&life.bucket);
    life.model.in_heads.retain(|key, sent_ms| {
        let (table, window) = (format!("tables/{}/", key.tenant), format!("-{}-", key.at - key.at % (2 * HOUR)));
        !bucket.written_since(*sent_ms).iter().any(|file| file.starts_with(&table) && file.contains(&window))
    });
}

/// Kills the cluster, and keeps the data directories of `nodes` for an import.
fn abandon(life: &mut Life, nodes: Vec<usize>) {
    life.kill(&life.members.clone());
    note_flushes(life);
    let (reason, model) = (Reason::Directories(life.age), &mut life.model);
    model.offer(&std::mem::take(&mut life.notes.handed_over));
    let mut held = model.state.only(|key| !key.kind.is_setting());
    for (key, options) in &mut held.0 {
        if nodes != life.members || !model.in_heads.contains_key(key) {
            options.insert(None);
        }
    }
    model.set_aside(held, reason);
    model.in_heads.clear();
    model.untidy.extend(TENANTS);
    life.notes.directories.push((reason, nodes));
}

/// After the tables have gone back to a backup, nothing can be undone.
fn forget_the_logs(life: &mut Life) {
    life.notes.deletes.clear();
    life.model.forget_deletes();
    life.model.give_up(Reason::Retention);
    life.model.untidy.extend(TENANTS);
}

fn go_back_to(life: &mut Life, backup: &Backup, state: State) {
    life.notes.backups.iter_mut().for_each(|other| other.is_past = other.time == backup.time);
    abandon(life, life.members.clone());
    life.model.state = state;
    life.model.unflushed.clear();
    life.model.unarchived.clear();
    life.unsent.clear();
    life.forget_incident();
    forget_the_logs(life);
}

/// The bucket and every disk are lost. The read-only node keeps running.
pub(super) fn restore_all(life: &mut Life) -> Option<()> {
    let backup = life.dice.pick(&life.notes.backups)?;
    go_back_to(life, &backup, backup.state.clone());
    life.world.bucket(&life.bucket).lose_all();
    let id = restore_copy(life, &backup, &format!("{} --replace-production", life.bucket));
    life.found(life.dice.among(&[1, 1, 1, 3]), &id);
    life.await_read_only_node();
    Some(())
}

/// A cluster runs on a copy, beside production. At times production is then lost, and the copy is promoted.
pub(super) fn drill(life: &mut Life) -> Option<()> {
    let (backup, bucket) = (life.dice.pick(&life.notes.backups)?, format!("s3://copy{}", life.age));
    let id = restore_copy(life, &backup, &format!("{bucket} --drill"));
    // The operator first forgets to name the copy.
    let stray = life.add_node(json!({"bucket": life.bucket, "take_over_bucket": id}));
    life.launch(stray);
    let stray = life.nodes[stray].host.take().unwrap();
    life.run_until("a node that has a copy's id and production's bucket", |_| require(!stray.is_running()));
    let node = life.add_node(json!({"bucket": bucket, "take_over_bucket": id}));
    life.start(&[node]);
    // Long enough for a scrape, and for the alert to fire.
    life.sleep(20 * SECOND);
    let seen = life.expect_on(node, "a drill", &backup.state);
    let host = life.nodes[node].host.unwrap();
    assert!(!host.dialled.lock().contains(receivers::ADDRESS), "a drill is not silent");
    if life.dice.percent(60) {
        life.kill(&[node]);
        return Some(());
    }
    life.calm_down();
    go_back_to(life, &backup, State::exactly(&seen));
    life.kill(&[life.readers.node]);
    life.nodes[life.readers.node].settings["bucket"] = json!(bucket);
    (life.members, life.copies, life.bucket) = (vec![node], 3, bucket);
    life.command(&format!("cluster promote --yes --url {}", http(node)));
    life.start(&[life.readers.node]);
    Some(())
}

/// All files are lost under the running cluster.
pub(super) fn lose_bucket(life: &mut Life) -> Option<()> {
    let backup = life.notes.backups.last().filter(|last| last.is_past)?.clone();
    // A node that starts marks the empty bucket as its own, which then takes no backup of a predecessor.
    let may_be_marked = life.has_mishap() && backup.cluster != owner(life);
    note_flushes(life);
    life.world.bucket(&life.bucket).lose_all();
    let needs_tenants = life.within(MINUTE, |life| {
        match life.try_command(&format!("restore --from {BACKUPS} --to {} --replace-production --yes", life.bucket)) {
            Ok(_) => Ok(false),
            Err(advice) if advice.contains("incomplete") => Ok(true),
            Err(advice) if may_be_marked && advice.contains("use --tenant") => Ok(true),
            Err(advice) => Err(format!("`restore` fails: {advice}")),
        }
    });
    life.command("table accept-loss --yes --url $URL");
    for tenant in TENANTS.into_iter().filter(|tenant| {
        needs_tenants && backup.state.0.iter().any(|(key, options)| key.tenant == *tenant && !options.contains(&None))
    }) {
        life.command(&format!("restore --from {BACKUPS} --tenant {tenant} --without-settings --yes --url $URL"));
        life.model.offer(&backup.state.only(|key| key.tenant == tenant && key.kind == Kind::Metadata));
    }
    life.calm_down();
    let model = &mut life.model;
    let kept = model
        .state
        .only(|key| !key.kind.is_timed() || model.in_heads.contains_key(key) && !backup.state.0.contains_key(key));
    model.state.widen(&backup.state.only(|key| key.kind.is_timed()));
    model.state.0.extend(kept.0);
    forget_the_logs(life);
    data::flush(life)?;
    life.await_read_only_node();
    Some(())
}

/// A file is lost right after a backup, perhaps of a block that was compacted since.
pub(super) fn lose_file(life: &mut Life) -> Option<()> {
    require(!life.model.keys(life.tenant, Kind::Sample).is_empty())?;
    life.calm_down();
    backup(life)?;
    if life.dice.percent(60) {
        data::compact(life)?;
        data::flush(life)?;
    }
    // Of every kind and resolution. Some are of blocks that a compaction has replaced.
    let objects = life.world.bucket(&life.bucket).tags(&format!("tables/{}", life.tenant));
    let files = Vec::from_iter(objects.into_iter().map(|(key, _)| key).filter(|key| key.contains("/resolution=")));
    require(!files.is_empty())?;
    let lost = life.dice.among(&files);
    println!("  {lost}");
    life.world.bucket(&life.bucket).lose(&lost);
    let refilled = life.try_command(&format!("restore --from {BACKUPS} --to {} --yes", life.bucket));
    if refilled.is_err() {
        life.command("table accept-loss --yes --url $URL");
        life.command(&format!("restore --from {BACKUPS} --tenant {} --yes --url $URL", life.tenant));
        life.model.untidy.insert(life.tenant);
    }
    life.await_read_only_node();
    Some(())
}

/// Another Delta tool takes a file out of a table.
pub(super) fn foreign_commit(life: &mut Life) -> Option<()> {
    require(!life.model.keys(life.tenant, Kind::Sample).is_empty())?;
    data::flush(life)?;
    let (bucket, dir) = (life.world.bucket(&life.bucket), format!("tables/{}/", life.tenant));
    let file = life.within(MINUTE, |life| life.table_files(life.tenant).pop().ok_or("the table has no file".into()));
    let log = format!("{dir}_delta_log/");
    let version_of = |key: &str| key.strip_prefix(&log)?.strip_suffix(".json")?.parse::<u64>().ok();
    let version = bucket.tags(&log).iter().filter_map(|(key, _)| version_of(key)).max().unwrap() + 1;
    let about = json!({"commitInfo": {"engineInfo": "another", "operation": "DELETE"}});
    let removal = json!({"remove": {"path": file[dir.len()..], "deletionTimestamp": life.now(), "dataChange": true}});
    bucket.write(&format!("{log}{version:020}.json"), &format!("{about}\n{removal}\n"));
    life.sleep(life.dice.among(&[0, 12 * SECOND]));
    life.command(&format!("table repair --bucket {} --tenant {} --yes", life.bucket, life.tenant));
    life.await_read_only_node();
    Some(())
}

/// No earlier step may have left a table damaged.
pub(super) fn verify(life: &mut Life) -> Option<()> {
    require(!life.world.bucket(&life.bucket).tags("tables/a/_delta_log").is_empty())?;
    life.command(&format!("table verify --bucket {}", life.bucket));
    Some(())
}

/// A machine is lost with the only copy of its shards.
pub(super) fn lose_shards(life: &mut Life) -> Option<()> {
    require(life.members.len() >= 3 && life.copies == 1)?;
    settle(life);
    let node = life.dice.among(&life.members);
    life.kill(&[node]);
    // Another node may still be passing on the dead one's last acknowledgement.
    life.sleep(100);
    life.model.lose_unarchived();
    life.model.in_heads.clear();
    life.model.untidy.extend(TENANTS);
    life.unsent.clear();
    // The dead node stays until the other shards of its epoch have sent everything.
    life.receivers.lock().is_mirror_down = false;
    remove(life, node, "--force --lose-data");
    add_members(life, 1);
    // The cluster imports the archive of those shards "in about a minute".
    life.sleep(90 * SECOND);
    Some(())
}

/// Every disk is lost, at times after the archive has caught up.
pub(super) fn take_over(life: &mut Life) -> Option<()> {
    let mut must_report = false;
    if life.archive_interval_ms < MINUTE && life.dice.percent(60) {
        life.calm_down();
        life.sleep(life.archive_interval_ms + 5 * SECOND);
        life.model.unarchived.clear();
        must_report = life.receivers.lock().is_mirror_down && !life.unsent.is_empty();
    }
    abandon(life, life.members.clone());
    life.model.lose_unarchived();
    life.unsent.clear();
    life.forget_incident();
    life.found(life.dice.among(&[1, 1, 1, 3]), &owner(life));
    if must_report {
        let is_reported = |life: &mut Life| status(life).to_string().contains("lost_in_recovery");
        life.within(2 * MINUTE, |life| {
            require(is_reported(life)).ok_or("no finding tells of the unsent samples".into())
        });
    }
    Some(())
}

/// All disks but one are lost. Meanwhile the alert's condition may change.
pub(super) fn recover(life: &mut Life) -> Option<()> {
    recover_after(life, |_| ())
}

/// The operator comes a day later. The cluster must have a backup, and nothing to undo.
pub(super) fn late_recover(life: &mut Life) -> Option<()> {
    recover_after(life, |life| {
        life.kill(&[life.readers.node]);
        life.world.pass(DAY + MINUTE);
        life.unsent.clear();
        life.forget_incident();
    })?;
    let metrics = life.call_on(life.members[0], &wire::request("GET /metrics", "a", ""));
    assert!(String::from_utf8_lossy(&metrics).contains("\nmetrolith_backup_age_seconds"), "no age after the start");
    life.start(&[life.readers.node]);
    Some(())
}

fn recover_after(life: &mut Life, outage: fn(&mut Life)) -> Option<()> {
    require(life.members.len() > 1)?;
    let (survivor, toggles) = (life.dice.among(&life.members), life.dice.percent(40));
    // The survivor must have caught up, so the step's events wait until the disks are lost.
    let events = life.suspend_events();
    settle(life);
    life.await_pager();
    life.sleep(2 * SECOND);
    life.resume_events(events);
    abandon(life, life.members.iter().copied().filter(|node| *node != survivor).collect());
    if (life.members.len(), life.copies) != (3, 3) {
        life.model.lose_unarchived();
        life.unsent.clear();
    }
    life.model.revive_unarchived_metadata();
    outage(life);
    if toggles {
        life.incident.toggle(life.now());
    }
    life.members = vec![survivor];
    life.command(&format!("cluster recover --data-dir {} --yes", life.data_dir(survivor).display()));
    life.start(&[survivor]);
    add_members(life, life.dice.among(&[0, 2]));
    Some(())
}

pub(super) fn import_directories(life: &mut Life) -> Option<()> {
    let (reason, nodes) = life.dice.pick(&life.notes.directories)?;
    life.notes.directories.retain(|(other, _)| *other != reason);
    for node in nodes {
        let mut line = format!("import --url $URL {}", life.data_dir(node).display());
        life.within(MINUTE, |life| {
            let Err(advice) = life.try_command(&line) else { return Ok(()) };
            if advice.contains("--with-deleted") {
                line += " --with-deleted";
                life.model.forget_deletes();
            }
            Err(format!("`import` fails: {advice}"))
        });
    }
    life.model.lift(reason);
    Some(())
}
