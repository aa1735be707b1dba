//! What the pager and the mirror must get, and must not get.

use serde_json::Value;

use crate::life::Life;
use crate::machine::MINUTE;
use crate::nodes::OPERATIONS;

/// Less than the four minutes after which an alert would expire by itself.
const DELAY: i64 = 3 * MINUTE;

/// The condition of the only alert that ever fires.
#[derive(Default)]
pub(crate) struct Incident {
    pub(crate) is_open: bool,
    changed_ms: i64,
    /// Whether the pager has yet to hear of the change.
    is_news: bool,
    /// The alert's `activeAt`, once it has paged.
    active_at: Option<Value>,
}

impl Incident {
    pub(crate) fn toggle(&mut self, now_ms: i64) {
        *self = Self { is_open: !self.is_open, changed_ms: now_ms, is_news: true, active_at: None };
    }
}

impl Life {
    /// A cluster that has lost its alerts must page again, but cannot resolve anything.
    pub(crate) fn forget_incident(&mut self) {
        self.read_pages();
        let is_open = self.incident.is_open;
        self.incident = Incident { is_open, changed_ms: self.now(), is_news: is_open, active_at: None };
    }

    /// After a long outage a page is repeated, and a resolution that was due is still due.
    pub(crate) fn resume_incident(&mut self) {
        self.read_pages();
        let was_news = self.incident.is_news;
        self.forget_incident();
        self.incident.is_news |= was_news;
    }

    fn read_pages(&mut self) {
        for fires in self.receivers.lock().pages.drain(..) {
            let is_true = fires == self.incident.is_open;
            assert!(is_true || self.incident.is_news, "the pager is misled: firing is {fires}");
            self.incident.is_news &= !is_true;
        }
    }

    pub(super) fn compare_pager(&mut self) {
        self.read_pages();
        if self.incident.is_news {
            assert!(
                self.now() - self.incident.changed_ms < DELAY,
                "the pager is not told: firing is {}",
                self.incident.is_open
            );
        } else if self.incident.is_open {
            let alerts = self.json(self.any_member(), OPERATIONS, "/api/v1/alerts");
            let alert = &alerts["data"]["alerts"][0];
            let active_at = self.incident.active_at.get_or_insert_with(|| alert["activeAt"].clone());
            assert!(alert["state"] == "firing" && alert["activeAt"] == *active_at, "the alert begins anew: {alerts}");
        }
    }

    pub(crate) fn await_pager(&mut self) {
        self.within(DELAY, |life| {
            life.read_pages();
            if life.incident.is_news {
                Err(format!("the pager is not told: firing is {}", life.incident.is_open))
            } else {
                Ok(())
            }
        });
    }

    pub(super) fn compare_mirror(&mut self) {
        for sample in std::mem::take(&mut self.receivers.lock().mirrored) {
            assert!(self.model.ever.contains(&sample), "the mirror gets what was never stored: {sample:?}");
            self.unsent.remove(&sample);
        }
    }

    /// Ends the mirror's outage, if any.
    pub(crate) fn await_mirror(&mut self) {
        self.receivers.lock().is_mirror_down = false;
        self.calm_down();
        self.within(DELAY, |life| {
            life.compare_mirror();
            life.unsent.first().map_or(Ok(()), |sample| Err(format!("the mirror lacks a sample: {sample:?}")))
        });
    }
}
