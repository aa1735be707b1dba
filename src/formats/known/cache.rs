//! The labels of the series that pushed and imported lines have spelled, shared by all requests.
//!
//! *Terms:*
//! - scope: all that decides the labels of a text and holds for a whole request: its format and options.
//! - context: the same for one line, such as the type of its metric.
//! - run: the series that one request was the first to bring, in its order.
//!
//! *Invariants:*
//! - Labels are given only for an equal tenant, scope, context and text. Hashes never decide.
//! - The runs stay within the limit. Beyond it, a request holds two runs of about [`RUN_BYTES`].
//! - A full cache makes room for a tenant only at the cost of one that has more. So each can get an equal share.
//! - A tenant keeps its oldest runs. Evicting those would give no hit at all to senders that take turns.
//! - A line that comes in the remembered order takes no lock.
//!
//! *Not here:* choosing the limit (`ingest::pipeline`).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use hashbrown::HashMap;
use parking_lot::RwLock;

use super::list::{TextHash, TextIndex, TextList};
use metrolith_model::{Labels, TenantId, prefetch};

/// A request shares its new series once they take this much.
const RUN_BYTES: usize = 64 << 10;
/// A tenant starts afresh once the cache has refused this many times what the tenant has in it. Its series may have
/// ended, and learning them again adds at most a quarter to the parsing that was needed anyway.
const MAX_REFUSED_RATIO: usize = 4;
/// Any tenant starts afresh at this age, which frees the series of senders that have gone.
const MAX_AGE: Duration = Duration::from_mins(15);
/// For the cache of a single file: enough for about 70,000 interleaved series of usual size.
const DEFAULT_LIMIT: usize = 32 << 20;
/// How many lines ahead labels are prefetched. Each set has an allocation of its own.
const PREFETCH_DISTANCE: usize = 2;

type Scope = Arc<[String]>;

struct Line {
    labels: Labels,
    hash: TextHash,
    context: u8,
}

struct Run {
    scope: Scope,
    lines: TextList<Line>,
    /// Of the labels.
    heap_bytes: usize,
}

impl Run {
    fn new(scope: &Scope) -> Self {
        Self { scope: Arc::clone(scope), lines: TextList::new(), heap_bytes: 0 }
    }

    #[inline]
    fn has(&self, at: usize, text: &[u8], context: u8) -> bool {
        at < self.lines.len() && self.lines.text(at) == text && self.lines.value(at).context == context
    }

    /// What the run takes in the cache. The scope and the tenant count in each of their runs.
    fn bytes(&self) -> usize {
        let settings: usize = self.scope.iter().map(|setting| size_of::<String>() + setting.len()).sum();
        let fixed = 2 * (size_of::<Self>() + size_of::<(TenantId, Contents)>()) + settings;
        fixed + self.lines.bytes() + self.heap_bytes + self.lines.len() * TextIndex::<Place>::PLACE_BYTES
    }
}

#[derive(Clone, Copy)]
struct Place {
    run: u32,
    line: u32,
}

/// The series of one tenant.
#[derive(Default)]
struct Contents {
    runs: Vec<Arc<Run>>,
    index: TextIndex<Place>,
    bytes: usize,
    refused_bytes: usize,
    /// When [`SeriesCache::maintain`] first saw these contents.
    born_at: Option<Duration>,
}

impl Contents {
    fn find(&self, scope: &Scope, hash: TextHash, text: &[u8], context: u8) -> Option<Place> {
        self.index.find(hash, |place| {
            let run = &self.runs[place.run as usize];
            run.has(place.line as usize, text, context) && run.scope == *scope
        })
    }

    fn add(&mut self, run: Arc<Run>) {
        let number = self.runs.len() as u32;
        self.bytes += run.bytes();
        self.runs.push(Arc::clone(&run));
        for at in 0..run.lines.len() {
            let Line { hash, context, .. } = *run.lines.value(at);
            // A concurrent request may have brought the same series.
            if self.find(&run.scope, hash, run.lines.text(at), context).is_none() {
                self.index.insert(hash, Place { run: number, line: at as u32 });
            }
        }
    }

    fn remove_newest(&mut self) {
        let Some(run) = self.runs.pop() else { return };
        self.bytes -= run.bytes();
        for at in 0..run.lines.len() {
            self.index.remove(run.lines.value(at).hash, |place| place.run as usize == self.runs.len());
        }
        self.index.shrink_to_fit();
    }
}

#[derive(Default)]
struct State {
    limit: usize,
    tenants: HashMap<TenantId, Contents>,
}

impl State {
    fn bytes(&self) -> usize {
        self.tenants.values().map(|contents| contents.bytes).sum()
    }

    /// Returns whether a tenant has room for so many more bytes, after taking it from those that would still have more.
    fn make_room(&mut self, tenant: &TenantId, bytes: usize) -> bool {
        let wanted = bytes + self.tenants.get(tenant).map_or(0, |own| own.bytes);
        while self.bytes() + bytes > self.limit {
            match self.tenants.values_mut().max_by_key(|contents| contents.bytes) {
                Some(largest) if largest.bytes > wanted => largest.remove_newest(),
                _ => return false,
            }
        }
        true
    }
}

/// A handle to a cache. The default has no room until [`Self::maintain`] sets a limit.
#[derive(Clone, Default)]
pub struct SeriesCache(Arc<RwLock<State>>);

impl SeriesCache {
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(RwLock::new(State { limit, tenants: HashMap::new() })))
    }

    pub fn of(&self, tenant: &TenantId) -> TenantCache {
        TenantCache { cache: self.clone(), tenant: tenant.clone() }
    }

    /// Sets the limit, and forgets what is too old, or everything if it is too large. Returns the bytes that remain.
    /// `now` is monotonic.
    pub fn maintain(&self, limit: usize, now: Duration) -> usize {
        let mut state = self.0.write();
        state.limit = limit;
        let is_too_large = state.bytes() > limit;
        let is_too_old = |contents: &mut Contents| now.saturating_sub(*contents.born_at.get_or_insert(now)) >= MAX_AGE;
        let _freed_after_the_lock = Vec::from_iter(state.tenants.extract_if(|_, own| is_too_large || is_too_old(own)));
        let bytes = state.bytes();
        drop(state);
        bytes
    }
}

/// The part of a cache that one tenant's requests use. The default is a new cache, for reading a single file.
#[derive(Clone)]
pub struct TenantCache {
    cache: SeriesCache,
    tenant: TenantId,
}

impl Default for TenantCache {
    fn default() -> Self {
        SeriesCache::new(DEFAULT_LIMIT).of(&TenantId::anonymous())
    }
}

impl fmt::Debug for TenantCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the series cache of {}", self.tenant)
    }
}

impl TenantCache {
    /// Begins a body. `settings` must name its format, and every option that can change the labels of a text.
    pub fn begin<'a>(&self, settings: impl IntoIterator<Item = &'a str>) -> KnownSeries {
        let scope: Scope = settings.into_iter().map(str::to_owned).collect();
        KnownSeries {
            cache: self.clone(),
            scope_hash: TextHash::of(&scope),
            own: Run::new(&scope),
            own_index: TextIndex::default(),
            shared: None,
            at: 0,
        }
    }

    /// Returns the run of a text, and its place in it.
    fn find(&self, scope: &Scope, hash: TextHash, text: &[u8], context: u8) -> Option<(Arc<Run>, usize)> {
        let state = self.cache.0.read();
        let contents = state.tenants.get(&self.tenant)?;
        let place = contents.find(scope, hash, text, context)?;
        Some((Arc::clone(&contents.runs[place.run as usize]), place.line as usize))
    }

    fn offer(&self, run: Arc<Run>) {
        let bytes = run.bytes();
        let mut state = self.cache.0.write();
        let has_room = state.make_room(&self.tenant, bytes);
        let contents = state.tenants.entry(self.tenant.clone()).or_default();
        if has_room {
            return contents.add(run);
        }
        contents.refused_bytes += bytes;
        if contents.refused_bytes / MAX_REFUSED_RATIO > contents.bytes {
            let _freed_after_the_lock = state.tenants.remove(&self.tenant);
            drop(state);
        }
    }
}

/// One body's way through the cache. It shares its last new series when it is dropped.
pub struct KnownSeries {
    cache: TenantCache,
    scope_hash: TextHash,
    /// The new series that are not shared yet.
    own: Run,
    own_index: TextIndex<u32>,
    /// The run of the previous line, unless that is `own`.
    shared: Option<Arc<Run>>,
    /// The place of the previous line in its run.
    at: usize,
}

impl KnownSeries {
    /// The length of the series at the start of `input`, if it is the expected one or the previous one. It spares the
    /// search for the series' end, but the caller must check that the text cannot go on in `input`.
    #[inline]
    pub fn expected_length(&self, input: &[u8]) -> Option<usize> {
        let texts = [self.at + 1, self.at].map(|at| self.run().lines.text(at));
        texts.into_iter().find(|text| !text.is_empty() && input.starts_with(text)).map(<[u8]>::len)
    }

    /// The labels of the series `text`. Calls `parse` only if they are not known, and does not remember its errors.
    #[inline]
    pub fn labels<E>(
        &mut self,
        text: &[u8],
        context: u8,
        parse: impl FnOnce() -> Result<Labels, E>,
    ) -> Result<&Labels, E> {
        if self.run().has(self.at + 1, text, context) {
            self.at += 1;
        } else if !self.run().has(self.at, text, context) {
            let hash = TextHash::of((self.scope_hash, context, text));
            if !self.seek(hash, text, context) {
                self.learn(text, Line { labels: parse()?, hash, context });
            }
        }
        let lines = &self.run().lines;
        if self.at + PREFETCH_DISTANCE < lines.len() {
            prefetch(lines.value(self.at + PREFETCH_DISTANCE).labels.canonical());
        }
        Ok(&lines.value(self.at).labels)
    }

    #[inline]
    fn run(&self) -> &Run {
        self.shared.as_deref().unwrap_or(&self.own)
    }

    /// Moves to a series, if it is known.
    fn seek(&mut self, hash: TextHash, text: &[u8], context: u8) -> bool {
        if let Some(at) = self.own_index.find(hash, |at| self.own.has(at as usize, text, context)) {
            self.shared = None;
            self.at = at as usize;
            return true;
        }
        let Some((run, at)) = self.cache.find(&self.own.scope, hash, text, context) else { return false };
        self.shared = Some(run);
        self.at = at;
        true
    }

    fn learn(&mut self, text: &[u8], line: Line) {
        if self.own.lines.bytes() + self.own.heap_bytes >= RUN_BYTES {
            self.share();
        }
        self.shared = None;
        self.at = self.own.lines.len();
        self.own_index.insert(line.hash, self.at as u32);
        self.own.heap_bytes += line.labels.heap_bytes();
        self.own.lines.push(text, line);
    }

    fn share(&mut self) {
        let empty = Run::new(&self.own.scope);
        let mut run = std::mem::replace(&mut self.own, empty);
        run.lines.shrink_to_fit();
        self.own_index.clear();
        self.cache.offer(Arc::new(run));
    }
}

impl Drop for KnownSeries {
    fn drop(&mut self) {
        if !self.own.lines.is_empty() {
            self.share();
        }
    }
}
