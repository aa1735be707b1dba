//! Keeps each exemplar in the head until a flush has written it.
//!
//! *Terms:* an exemplar's *carrier* is the window generation whose flush writes it: that of its own time if it is open,
//! or else that of its series' newest sample. Its own time opens no window, because it can be anything.
//!
//! *Invariants:* once a head carries exemplars, a carrier is open when its exemplar arrives. Until it is flushed, the
//! carrier and the exemplar's series stay in the head, even without samples. Earlier releases drop both, so an entry in
//! the shard's log turns this on.
//!
//! *Not here:* the limit on exemplars (`exemplars`), writing them (`flush`).

use super::core::Head;
use super::exemplars::ExemplarEntry;
use super::window::window_of;

impl Head {
    pub fn carries_exemplars(&self) -> bool {
        self.carries_exemplars
    }

    /// Starts carrying exemplars, and finds carriers for those whose generation no sample has opened.
    pub fn start_carrying_exemplars(&mut self) {
        self.carries_exemplars = true;
        for at in 0..self.tenants.len() {
            let mut exemplars = std::mem::take(&mut self.tenants[at].exemplars);
            for entry in exemplars.iter_mut() {
                let (window, generation) = entry.carrier();
                if !self.windows.was_opened(window, generation) {
                    entry.adopted_by = self.adopter_for(entry.series).inspect(|(window, _)| {
                        self.windows.open(*window);
                    });
                }
            }
            self.tenants[at].exemplars = exemplars;
        }
    }

    /// The carrier for an exemplar of this series whose own window is not open. The caller opens it.
    pub(super) fn adopter_for(&self, series: u32) -> Option<(i32, u32)> {
        let window = window_of(self.series_by_id(series)?.floats.last_t())?;
        self.windows.admits(window).then(|| (window, self.windows.generation(window)))
    }

    /// The exemplars that keep their series and their carrier in the head.
    pub(super) fn carried_exemplars(&self) -> impl Iterator<Item = &ExemplarEntry> {
        let tenants = self.tenants.iter().filter(|_| self.carries_exemplars);
        tenants.flat_map(|tenant| tenant.exemplars.iter()).filter(|entry| {
            let (window, generation) = entry.carrier();
            self.windows.contains(window, generation)
        })
    }
}
