//! Steps that write, remove and bring back a tenant's data.

use std::collections::BTreeSet;

use axum::http::header::CONTENT_TYPE;
use serde_json::{Value, json};

use super::cluster::status;
use super::{Delete, require};
use crate::life::{Event, Life};
use crate::machine::{DAY, HOUR, MINUTE, SECOND, START_MS};
use crate::model::{Key, Kind, Reason, STALE, Series, State, TENANTS, Values};
use crate::views::{RECEIVERS, RULES, SILENCES, items};
use crate::wire::{self, escaped, request, seconds};

const SERIES: [Series; 6] = [('m', 0), ('m', 1), ('m', 2), ('n', 0), ('n', 1), ('h', 0)];

type Selector = (&'static str, fn(Series) -> bool);

/// They spare the writes in flight.
const SELECTORS: [Selector; 5] = [
    ("{__name__=~'h|m|n'}", |series| "hmn".contains(series.0)),
    ("m", |series| series.0 == 'm'),
    ("{i='0',__name__!='w'}", |series| series.1 == 0 && series.0 != 'w'),
    ("m{i='1'}", |series| series == ('m', 1)),
    ("{__name__=~'h|n'}", |series| "hn".contains(series.0)),
];

fn today(life: &Life) -> i64 {
    START_MS + life.notes.days_passed * 25 * HOUR
}

/// Writes recent, late and old samples, at so few timestamps that writes meet.
pub(super) fn write(life: &mut Life) -> Option<()> {
    let (dice, mut times) = (&life.dice, BTreeSet::new());
    for _ in 0..=dice.below(3) {
        let old = (START_MS - dice.among(&[2, 3, 9, 10, 20]) * DAY, 4 * MINUTE);
        let (newest, spacing) = dice.among(&[
            (today(life), MINUTE),
            (today(life), MINUTE),
            (today(life) - 2 * HOUR, 20 * MINUTE),
            old,
            old,
            old,
        ]);
        times.extend((0..3).map(|_| newest - dice.below(30) * spacing));
    }
    let series = SERIES.into_iter().filter(|_| dice.percent(60));
    let keys = Vec::from_iter(
        series.flat_map(|series| Vec::from_iter(times.iter().map(|at| Key::sample(life.tenant, series, *at)))),
    );
    send(life, &keys)
}

/// Writes into the range of the last delete: at its very timestamps, or between them.
pub(super) fn rewrite(life: &mut Life) -> Option<()> {
    let offset = life.dice.among(&[0, 0, SECOND]);
    let keys = Vec::from_iter(life.notes.last_deleted.iter().step_by(2).map(|key| Key { at: key.at + offset, ..*key }));
    send(life, &keys)
}

fn send(life: &mut Life, keys: &[Key]) -> Option<()> {
    let (tenant, mut values, recent_ms) = (keys.first()?.tenant, Values::new(), today(life) - 30 * MINUTE);
    for key in keys {
        let value = if key.series.0 == 'm' && life.dice.percent(8) { STALE } else { life.model.new_value() };
        values.insert(*key, value);
    }
    let conflicts = values.iter().any(|(key, value)| life.model.values.get(key).is_some_and(|stored| stored != value));
    life.sleep(1);
    if let Some(key) = keys.iter().find(|key| key.at > recent_ms && !conflicts) {
        values.insert(Key { kind: Kind::Exemplar, at: life.now(), ..*key }, life.model.new_value());
    }
    println!("  {values:?}");
    if life.has_mishap() || keys.iter().any(|key| life.model.values.contains_key(key)) {
        life.model.untidy.insert(tenant);
    }
    let sent_ms = life.now();
    let response = life.ask(life.any_member(), &wire::write(tenant, &values));
    // Without the bucket, or after a change of epochs, a second value may be acknowledged. The first still stays.
    let is_unchecked = response.status() == 204
        && (life.outage_end_ms > sent_ms || (conflicts && status(life)["epochs"].get(1).is_some()));
    if is_unchecked {
        life.model.ever.extend(values.clone());
    }
    assert!(
        is_unchecked || response.status() == if conflicts { 400 } else { 204 },
        "a write gets {}: {:?}",
        response.status(),
        response.body()
    );
    values.retain(|key, _| !life.model.values.contains_key(key));
    for (key, value) in values {
        life.model.set(key, Some(value));
        life.model.in_heads.extend((key.at > recent_ms).then_some((key, sent_ms)));
        let is_mirrored = tenant == "a" && key.kind == Kind::Sample && key.at > life.now() - 20 * HOUR;
        life.unsent.extend(is_mirrored.then_some((key, value)));
    }
    Some(())
}

/// Imports whole hours of which only rollups are kept.
pub(super) fn years(life: &mut Life) -> Option<()> {
    require(life.keeps_years())?;
    let (mut sums, mut text) = (Values::new(), String::new());
    for _ in 0..4 {
        let (hour, i) =
            (START_MS / HOUR - 24 * life.dice.among(&[40, 41, 50]) + life.dice.below(3), life.dice.among(&[0, 1]));
        let key = Key { tenant: life.tenant, kind: Kind::Hour, series: ('r', i), at: hour * HOUR + 30 * MINUTE };
        let value = life.model.new_value();
        if !life.model.values.contains_key(&key) && !sums.contains_key(&key) {
            text.extend(
                [-23, -8, 7, 27].map(|minutes| format!("r{{i=\"{i}\"}} {value} {}\n", key.at + minutes * MINUTE)),
            );
            sums.insert(key, 4 * value);
        }
    }
    require(!sums.is_empty())?;
    println!("  {sums:?}");
    life.call("POST /api/v1/import/prometheus", text);
    life.model.offer(&State::exactly(&sums));
    Some(())
}

pub(super) fn configure(life: &mut Life) -> Option<()> {
    let kinds = [Kind::Metadata, Kind::Rule, Kind::Silence, Kind::Limit, Kind::Receiver];
    for kind in Vec::from_iter(kinds.into_iter().filter(|_| life.dice.percent(60))) {
        let removed = life.dice.pick(&life.model.keys(life.tenant, kind));
        match removed.filter(|_| kind != Kind::Metadata && life.dice.percent(40)) {
            Some(key) => remove_setting(life, key),
            None => add_setting(life, kind),
        }
    }
    Some(())
}

fn add_setting(life: &mut Life, kind: Kind) {
    let (tenant, value) = (life.tenant, life.model.new_value());
    let mut key = Key::numbered(tenant, kind, 0);
    let with_json = |line: String, body: Value| {
        wire::with_header(request(&line, tenant, body.to_string()), CONTENT_TYPE, "application/json")
    };
    let request = match kind {
        Kind::Rule => {
            key.at = life.dice.below(2);
            let rules = json!([{"alert": "Never", "expr": format!("vector(0) > {value}")}]);
            with_json(format!("POST {RULES}/x{}", key.at), json!({"name": "g", "interval": "1h", "rules": rules}))
        }
        Kind::Silence => {
            key.at = value;
            with_json(
                format!("POST {SILENCES}"),
                json!({
                    "matchers": [{"name": "n", "value": "v", "isRegex": false}], "createdBy": "operator",
                    "comment": value.to_string(), "startsAt": "2020-01-01T00:00:00Z", "endsAt": "2030-01-01T00:00:00Z",
                }),
            )
        }
        Kind::Limit => with_json(
            format!("PUT /api/v1/admin/tenants/{tenant}/limits"),
            json!({"max_fetched_series_per_query": value}),
        ),
        Kind::Receiver => {
            let config =
                json!({"route": {"receiver": format!("team{value}")}, "receivers": [{"name": format!("team{value}")}]});
            with_json(format!("POST {RECEIVERS}"), json!({"alertmanager_config": config.to_string()}))
        }
        _ => {
            key.at = value;
            wire::write(tenant, &[(key, value)].into())
        }
    };
    println!("  {key:?} = {value}");
    life.call_on(life.any_member(), &request);
    life.model.set(key, Some(value));
}

fn remove_setting(life: &mut Life, key: Key) {
    println!("  {key:?} is removed");
    let paths = match key.kind {
        Kind::Rule => vec![format!("{RULES}/x{}", key.at)],
        Kind::Limit => vec![format!("/api/v1/admin/tenants/{}/limits", key.tenant)],
        Kind::Receiver => vec![RECEIVERS.to_owned()],
        _ => {
            // A repeated request has made several.
            let (all, comment) = (life.json(life.any_member(), key.tenant, SILENCES), key.at.to_string());
            let silences = items(&all).filter(|silence| silence["comment"] == comment);
            silences
                .map(|silence| format!("/alertmanager/api/v2/silence/{}", silence["id"].as_str().unwrap()))
                .collect()
        }
    };
    for path in paths {
        // A repeated request gets 404, so the views tell whether this has worked.
        life.ask(life.any_member(), &request(&format!("DELETE {path}"), key.tenant, ""));
    }
    life.model.set(key, (key.kind == Kind::Silence).then_some(STALE));
}

pub(super) fn flush(life: &mut Life) -> Option<()> {
    life.command("cluster flush --url $URL");
    life.model.flush();
    Some(())
}

pub(super) fn compact(life: &mut Life) -> Option<()> {
    life.call("POST /api/v1/admin/compact", "");
    Some(())
}

/// After this step, SQL must be exact.
pub(super) fn tidy(life: &mut Life) -> Option<()> {
    flush(life)?;
    for tenant in TENANTS {
        life.call_on(life.any_member(), &request("POST /api/v1/admin/tsdb/clean_tombstones", tenant, ""));
    }
    life.calm_down();
    compact(life)?;
    life.model.untidy.clear();
    Some(())
}

pub(super) fn delete(life: &mut Life) -> Option<()> {
    let (dice, now) = (&life.dice, life.now());
    let at = dice.pick(&life.model.keys(life.tenant, Kind::Sample))?.at;
    let mut selector = dice.among(&SELECTORS);
    let mut range = dice.among(&[0..=now, at - 20 * MINUTE..=at, at - DAY..=at + DAY, at..=now.max(at)]);
    if let Some(hour) = dice.pick(&life.model.keys(life.tenant, Kind::Hour)).filter(|_| dice.percent(50)) {
        let reach = dice.among(&[0, DAY]) + 29 * MINUTE;
        selector = ("r{i='1'}", |series| series == ('r', 1));
        range = hour.at - reach..=hour.at + reach;
    }
    println!("  {} from {} s to {} s", selector.0, seconds(range.start() - START_MS), seconds(range.end() - START_MS));
    let query =
        format!("match[]={}&start={}&end={}", escaped(selector.0), seconds(*range.start()), seconds(*range.end()));
    remove(life, &format!("POST /api/v1/admin/tsdb/delete_series?{query}"), |key| {
        selector.1(key.series) && range.contains(&key.at)
    });
    let hour = |at: i64| (at - 1).div_euclid(HOUR);
    let edges = [hour(*range.start()), hour(*range.end())];
    let mut spared = Vec::from_iter(life.model.ever.iter().map(|(key, _)| *key));
    spared.retain(|key| key.tenant == life.tenant && selector.1(key.series));
    spared.retain(|key| edges.contains(&hour(key.at)) && !range.contains(&key.at));
    life.notes.deletes.last_mut().unwrap().spared = spared;
    Some(())
}

pub(super) fn delete_tenant(life: &mut Life) -> Option<()> {
    require(!life.model.keys(life.tenant, Kind::Sample).is_empty())?;
    life.events.retain(|(_, event)| *event != Event::Write);
    remove(life, "POST /compactor/delete_tenant", |_| true);
    life.model.erase_metadata(life.tenant);
    Some(())
}

pub(super) fn remove(life: &mut Life, line: &str, covers: impl Fn(&Key) -> bool) {
    let (tenant, reason) = (life.tenant, Reason::Delete(life.age));
    life.sleep(1);
    let started_ms = life.now();
    life.call(line, "");
    life.calm_down();
    let covers = |key: &Key| key.tenant == tenant && key.kind.is_timed() && covers(key);
    life.notes.last_deleted = life.model.keys(tenant, Kind::Sample);
    life.notes.last_deleted.retain(|key| covers(key) && key.series.0 != 'w');
    life.model.delete(reason, covers);
    life.model.untidy.insert(tenant);
    let versions = life.within(MINUTE, |life| {
        let history =
            life.command(&format!("table history --bucket {} --tenant {tenant} --limit 30 --format json", life.bucket));
        let history: Value = serde_json::from_str(&history).unwrap();
        let rows = items(&history).filter(|row| row["cause"] == "delete" && row["time"].as_i64() >= Some(started_ms));
        let versions = Vec::from_iter(rows.map(|row| row["version"].as_u64().unwrap()));
        if versions.is_empty() { Err(format!("the history lacks a delete: {history}")) } else { Ok(versions) }
    });
    println!("  versions {versions:?}");
    life.notes.deletes.push(Delete { reason, tenant, versions, spared: Vec::new() });
}

pub(super) fn undo(life: &mut Life) -> Option<()> {
    undo_delete(life, life.dice.pick(&life.notes.deletes)?);
    Some(())
}

pub(super) fn undo_delete(life: &mut Life, Delete { reason, tenant, versions, spared }: Delete) {
    life.notes.deletes.retain(|delete| delete.reason != reason);
    for version in versions {
        life.command(&format!("table restore --tenant {tenant} --delete {version} --yes --url $URL"));
    }
    life.model.lift(reason);
    life.model.untidy.insert(tenant);
    // An hour whose raw samples have expired comes back whole, and the model does not follow samples into rollups.
    if spared.iter().any(|key| life.model.is_expired(key)) {
        unexpire(life);
    }
}

/// A wrong retention does its work, and is corrected.
pub(super) fn retention(life: &mut Life) -> Option<()> {
    let mut wrong = life.dice.among(&[
        json!({"retention": "8d"}),
        json!({"retention": "2y", "retention_rules": [{"match": "{i='0'}", "keep": "8d"}]}),
        json!({"retention": "8d", "retention_1h": "2y"}),
    ]);
    println!("  {wrong}");
    wrong["out_of_order_time_window"] = "1y".into();
    let right = std::mem::replace(&mut life.settings["limits"], wrong.clone());
    life.reload();
    compact(life)?;
    life.settings["limits"] = right;
    life.reload();
    let is_old = |key: &Key| key.kind.is_timed() && key.at < life.now() - 8 * DAY;
    let expired = life.model.state.only(|key| is_old(key) && (key.series.1 == 0 || wrong["retention"] == "8d"));
    expired.0.keys().for_each(|key| _ = life.model.state.options(*key).insert(None));
    life.model.set_aside(expired, Reason::Retention);
    // The model does not follow samples into rollups.
    if wrong.get("retention_1h").is_some() {
        unexpire(life);
    }
    Some(())
}

pub(super) fn unexpire(life: &mut Life) -> Option<()> {
    require(life.model.has(Reason::Retention))?;
    life.command("table restore --yes --url $URL");
    life.model.lift(Reason::Retention);
    life.model.untidy.extend(TENANTS);
    Some(())
}

pub(super) fn export(life: &mut Life) -> Option<()> {
    let (tenant, is_exported) = (life.tenant, |key: &Key| key.kind.is_timed() && key.series.0 != 'w');
    let state = life.model.state.only(|key| key.tenant == tenant && is_exported(key));
    require(!state.0.is_empty())?;
    let (path, start) =
        (life.home.join(format!("export{}", life.age)).display().to_string(), seconds(START_MS - 60 * DAY));
    let line =
        format!("export --url $URL --tenant {tenant} --start {start} --format table -o {path} {{__name__=~'h|m|n|r'}}");
    life.within(MINUTE, |life| {
        life.try_command(&line).map_err(|e| {
            // The command does not write into what a killed one has left, and says so.
            if e.contains("is not empty: remove it") {
                std::fs::remove_dir_all(&path).unwrap();
            }
            format!("`export` fails: {e}")
        })
    });
    life.notes.exports.push((path, state));
    Some(())
}

pub(super) fn import_export(life: &mut Life) -> Option<()> {
    let (path, state) = life.dice.pick(&life.notes.exports)?;
    life.command(&format!("import --url $URL --tenant {} --again {path}", life.tenant));
    life.model.offer(&state.as_tenant(life.tenant));
    Some(())
}
