//! Steps that mend a gap: in a node's log, or in the past of a recording rule.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::cluster::status;
use super::require;
use crate::life::Life;
use crate::machine::{DAY, HOUR, MINUTE, SECOND, START_MS};
use crate::model::{Key, Kind, STALE, TENANTS, Values};
use crate::views::items;
use crate::wire::{self, seconds};

/// Flips a bit of the first entry that has `text`. Returns `None` if a snapshot has replaced it.
fn damage_log(data_dir: &Path, text: &str) -> Option<()> {
    let mut files = Vec::from_iter(fs::read_dir(data_dir.join("raft/log")).unwrap().map(|file| file.unwrap().path()));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "log"));
    files.sort();
    files.iter().find_map(|file| {
        let mut bytes = fs::read(file).unwrap();
        let at = bytes.windows(text.len()).position(|window| window == text.as_bytes())?;
        bytes[at] ^= 1;
        fs::write(file, bytes).unwrap();
        Some(())
    })
}

/// An entry in the log of a single node rots. Only it and later writes may be lost, and their sender repeats them.
pub(super) fn repair_log(life: &mut Life) -> Option<()> {
    require(life.members.len() == 1)?;
    let (node, tenant, events) = (life.members[0], life.tenant, life.suspend_events());
    require(items(&status(life)["nodes"]).count() == 1)?;
    life.sleep(2);
    let (row, now) = (life.model.new_value(), life.now() - 1);
    let writes = [
        Values::from([(Key::numbered(tenant, Kind::Metadata, row), row)]),
        Values::from([0, 1].map(|i| (Key::sample(tenant, ('w', i), now), life.model.new_value()))),
    ];
    for values in &writes {
        values.iter().for_each(|(key, value)| life.model.attempt(*key, Some(*value)));
        life.call_on(node, &wire::write(tenant, values));
    }
    life.kill(&[node]);
    let dir = life.data_dir(node);
    let is_archived = life.world.bucket(&life.bucket).written_since(now).iter().any(|key| key.ends_with(".log"));
    if damage_log(&dir, &format!("x{row}")).is_some() {
        let checked = life.try_command(&format!("log check --data-dir {}", dir.display()));
        assert!(checked.is_err_and(|advice| advice.contains("log repair")), "`log check` does not advise a repair");
    }
    life.resume_events(events);
    life.command(&format!("log repair --data-dir {}", dir.display()));
    life.start(&[node]);
    life.calm_down();
    life.expect_on(node, "a repaired node", &life.model.state.clone());
    for values in &writes {
        life.call_on(node, &wire::write(tenant, values));
        values.iter().for_each(|(key, value)| life.model.set(*key, Some(*value)));
    }
    if is_archived {
        // The node may find the archive ahead of its log, and then imports it.
        life.sleep(life.archive_interval_ms + 90 * SECOND);
    }
    life.model.untidy.extend(TENANTS);
    Some(())
}

fn sync_rules(life: &mut Life, groups: &[Value]) {
    let file = life.home.join("past.yml");
    fs::write(&file, json!({"groups": groups}).to_string()).unwrap();
    life.command(&format!("rules sync --url $URL --tenant {} {}", life.tenant, file.display()));
}

/// A rule counts the samples of `m` in some past hours. It records into a series that may have samples there.
pub(super) fn backfill(life: &mut Life) -> Option<()> {
    let (tenant, i, base) = (life.tenant, life.dice.among(&[0_u8, 1]), 1000 * life.model.new_value());
    let last = START_MS / HOUR * HOUR + HOUR - life.dice.among(&[2, 3, 9, 20]) * DAY;
    let slots = [3, 2, 1, 0].map(|hours| last - hours * HOUR);
    let (start, end) = (seconds(slots[0]), seconds(last));
    // It has no result at present, so the model need not follow its live evaluation.
    let expr = format!("{base} + (sum(count_over_time(m[1h])) or vector(0)) and vector(time()) <= {end}");
    let group = json!({
        "name": "g", "interval": "1h", "query_offset": "0s", "align_evaluation_time_on_interval": true,
        "rules": [{"record": "n", "labels": {"i": i.to_string()}, "expr": expr}],
    });
    if life.has_mishap() {
        life.model.untidy.insert(tenant);
    }
    sync_rules(life, &[group]);
    life.command(&format!("rules backfill --url $URL --tenant {tenant} --namespace past --start {start} --end {end}"));
    sync_rules(life, &[]);
    life.calm_down();
    // The job of a killed command goes on.
    for node in life.members.clone() {
        life.within(MINUTE, |life| {
            let jobs = life.json(node, tenant, "/api/v1/backfills");
            let is_busy = items(&jobs["data"]).any(|job| job["state"] == "waiting" || job["state"] == "running");
            require(!is_busy).ok_or_else(|| format!("a backfill does not end: {jobs}"))
        });
    }
    for slot in slots {
        let mut in_hour = life.model.keys(tenant, Kind::Sample);
        in_hour.retain(|key| (slot - HOUR + 1..=slot).contains(&key.at) && life.model.values[key] != STALE);
        if in_hour.iter().all(|key| key.series != ('n', i)) {
            let count = in_hour.iter().filter(|key| key.series.0 == 'm').count();
            life.model.set(Key::sample(tenant, ('n', i), slot), Some(base + count as i64));
        }
    }
    Some(())
}
