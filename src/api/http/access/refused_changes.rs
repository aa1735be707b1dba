//! Writes the lines of the audit log for changes that were refused before they reached their handler.
//!
//! *Invariants:* each refused change has a line, or is counted in a line at the end of the [`WINDOW`]. Each caller and
//! kind has its own allowance, so nobody can hide another's attempt, nor a delete behind imports. Callers come from the
//! file and strangers count as one, which bounds lines, memory and tasks.
//!
//! *Not here:* the changes that were let through (`api::http::audit`).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use parking_lot::Mutex;

use super::refusals::{Attempt, MAX_FIELD_BYTES, WINDOW};
use crate::http::audit::{Audited, kind_of_path, shortened};

const MAX_LINES: u64 = 10;

/// The authenticated caller, and the kind of change.
type Source = (Option<String>, &'static str);

#[derive(Default)]
pub(super) struct RefusedChanges(Arc<Mutex<BTreeMap<Source, Tally>>>);

impl RefusedChanges {
    /// Has no effect unless `response` refuses a change. `caller` has proved its name, unlike that of `attempt`.
    pub(super) fn record(&self, attempt: &Attempt, caller: Option<&str>, response: &Response) {
        let status = response.status();
        // A disabled admin API answers 500, and a node that is starting 503.
        let is_refusal = status.is_server_error()
            || matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN | StatusCode::TOO_MANY_REQUESTS);
        if !is_refusal || response.extensions().get::<Audited>().is_some() {
            return;
        }
        let Some((method, uri)) = &attempt.request else { return };
        let Some(kind) = kind_of_path(method, uri.path()) else { return };
        if self.count((caller.map(str::to_owned), kind)) > MAX_LINES {
            return;
        }
        tracing::info!(
            target: "metrolith::audit",
            kind,
            caller,
            client = attempt.client.map(|client| client.to_string()),
            tenant = attempt.tenant(),
            method = shortened(method.as_str(), MAX_FIELD_BYTES),
            path = shortened(uri.path(), MAX_FIELD_BYTES),
            status = status.as_u16(),
            outcome = "refused",
            "change"
        );
    }

    /// Counts a refusal, and returns its number in the window of its source.
    fn count(&self, source: Source) -> u64 {
        let mut tallies = self.0.lock();
        let tally = tallies.entry(source.clone()).or_insert_with(|| Tally { source: source.clone(), count: 0 });
        tally.count += 1;
        let count = tally.count;
        drop(tallies);
        if count == 1 {
            let tallies = Arc::clone(&self.0);
            tokio::spawn(async move {
                tokio::time::sleep(WINDOW).await;
                let ended = tallies.lock().remove(&source);
                drop(ended);
            });
        }
        count
    }
}

/// The refusals of one window. Those without a line are reported when this is dropped.
struct Tally {
    source: Source,
    count: u64,
}

impl Drop for Tally {
    fn drop(&mut self) {
        let ((caller, kind), unlogged) = (&self.source, self.count.saturating_sub(MAX_LINES));
        if unlogged > 0 {
            tracing::info!(target: "metrolith::audit", kind, caller, unlogged, outcome = "refused", "change");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};

    use axum::extract::Request;
    use axum::response::IntoResponse;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_is_summed_up_and_hides_no_other_caller_or_kind() {
        let mut file = tempfile::tempfile().unwrap();
        let log = tracing_subscriber::fmt().with_writer(Arc::new(file.try_clone().unwrap())).json().finish();
        let (_log, changes) = (tracing::subscriber::set_default(log), RefusedChanges::default());
        let refuse = |caller, path: &str| {
            let request = Request::post(path).body(axum::body::Body::empty()).unwrap();
            changes.record(&Attempt::of(&request, None), Some(caller), &StatusCode::FORBIDDEN.into_response());
        };
        (0..100).for_each(|_| refuse("bob", "/api/v1/import"));
        refuse("bob", "/api/v1/admin/deletes");
        refuse("ada", "/api/v1/import");
        tokio::time::sleep(2 * WINDOW).await;
        assert!(changes.0.lock().is_empty());

        let mut text = String::new();
        file.rewind().unwrap();
        file.read_to_string(&mut text).unwrap();
        let rest: Vec<&str> = text.lines().skip(MAX_LINES as usize).collect();
        let expected = [r#""kind":"delete""#, r#""caller":"ada""#, r#""caller":"bob","unlogged":90"#];
        assert!(rest.len() == 3 && rest.iter().zip(expected).all(|(line, part)| line.contains(part)), "{text}");
    }
}
