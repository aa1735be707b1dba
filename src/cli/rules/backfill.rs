//! `rules backfill`: starts a backfill of recording rules and shows its progress.
//!
//! *Invariants:* the job runs on the node that received the request, and continues if this command exits.
//!
//! *Not here:* the job itself (`metrolith_alerting::ruler::backfill`).

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Method;
use serde_json::Value;

use super::BackfillArgs;
use super::server::{exit_code, run_async};
use crate::cli::columns::printable;
use crate::cli::query::time;
use crate::cli::server::{client, send};
use metrolith_env::{Clock, SystemClock};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the job and waits for it to finish.
pub(super) fn backfill(args: &BackfillArgs) -> ExitCode {
    exit_code(run_async(async {
        let now_ms = SystemClock::new().now_ms();
        let parse_time = |flag: &str, text: &String| {
            time::parse_ms(text, now_ms).map(time::seconds).with_context(|| format!("--{flag}"))
        };
        let parameters = [
            ("start", Some(parse_time("start", &args.start)?)),
            ("end", args.end.as_ref().map(|end| parse_time("end", end)).transpose()?),
            ("namespace", args.namespace.clone()),
            ("group", args.group.clone()),
        ];
        let pairs = parameters.into_iter().filter_map(|(name, value)| Some((name, value?)));
        let pairs = pairs.map(|(name, value)| format!("{name}={}", utf8_percent_encode(&value, NON_ALPHANUMERIC)));
        let path = if args.replace { "admin/backfills" } else { "backfills" };
        let new_job = send_request(args, Method::POST, &format!("{path}?{}", Vec::from_iter(pairs).join("&"))).await?;
        let (id, mut last_line) = (new_job["id"].clone(), String::new());
        eprintln!("job {} backfills {} rules; it continues if this command exits", text(&id), new_job["rules"]);
        loop {
            let jobs = send_request(args, Method::GET, "backfills").await?;
            let job = jobs.as_array().and_then(|jobs| jobs.iter().find(|job| job["id"] == id));
            let job = job.context("the node restarted and lost the job: run this command again")?;
            if !matches!(text(&job["state"]), "waiting" | "running") {
                print_undo(args, job);
            }
            match text(&job["state"]) {
                "waiting" | "running" => {}
                "done" => {
                    let existing =
                        job["existing"].as_u64().filter(|n| *n > 0).map(|n| format!(", {n} existed already"));
                    println!(
                        "{} samples stored, {} refused{}",
                        job["samples"],
                        job["refused"],
                        existing.unwrap_or_default()
                    );
                    if job["estimated"] == true {
                        eprintln!("some results are estimated from rollups, because raw samples have expired");
                    }
                    if let Some(reason) = job["failure"].as_str() {
                        eprintln!(
                            "{} evaluations failed and produced no samples; last error: {}",
                            job["failed"],
                            printable(reason)
                        );
                    }
                    return Ok(ExitCode::SUCCESS);
                }
                state => bail!(
                    "the job is {state} with {} samples stored: {}",
                    job["samples"],
                    printable(text(&job["error"]))
                ),
            }
            let (done, rules, evaluated_to) = (&job["rulesDone"], &job["rules"], text(&job["evaluatedTo"]));
            let line =
                format!("{done} of {rules} rules done, current rule at {evaluated_to}; {} samples", job["samples"]);
            if line != last_line && !evaluated_to.is_empty() {
                eprintln!("{line}");
                last_line = line;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }))
}

fn print_undo(args: &BackfillArgs, job: &Value) {
    let Some(deletes) = job["deletes"].as_array().filter(|deletes| !deletes.is_empty()) else { return };
    let tenant = printable(args.server.tenant.as_deref().unwrap_or("anonymous")).replace('\'', r"'\''");
    let versions = Vec::from_iter(deletes.iter().map(Value::to_string)).join(" ");
    eprintln!("stored results were replaced. To undo that:");
    eprintln!(
        "  for v in {versions}; do metrolith table restore --tenant '{tenant}' --delete $v --overwrite --yes; done"
    );
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

async fn send_request(args: &BackfillArgs, method: Method, path: &str) -> anyhow::Result<Value> {
    let url = format!("{}/api/v1/{path}", args.server.url.trim_end_matches('/'));
    let mut request = client(&args.server.url)?.build()?.request(method, &url);
    if let Some(tenant) = &args.server.tenant {
        request = request.header("X-Scope-OrgID", tenant);
    }
    let response = send(request).await.with_context(|| format!("requesting {url}"))?;
    let (status, body) = (response.status(), response.text().await?);
    let mut response: Value = serde_json::from_str(&body).unwrap_or_default();
    if !status.is_success() {
        bail!("{url} returned {status}: {}", printable(response["error"].as_str().unwrap_or(&body)));
    }
    Ok(response["data"].take())
}
