//! The `metrolith` program: see `metrolith --help`.

use std::process::ExitCode;

// Memory limits rely on jemalloc, which returns pages to the OS on demand and reports allocated bytes.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's options; the environment variable `_RJEM_MALLOC_CONF` overrides them. An arena cannot reuse the memory
/// that another has freed, so with the default of four arenas per core, repeating a query multiplies its peak. With the
/// default number of slots, each thread that has run a query also keeps a megabyte of large objects in its cache.
/// Chunks grow through the size classes together, and each that stays behind pins a slab, so slabs have one page where
/// that wastes little. `cache_oblivious` would add a page to every large object. Transparent huge pages would make
/// memory resident that was never used, or was given back. Freed neighbours merge, and by default serve no object below
/// 1/64 of their size, so a query that begins again in smaller pieces would take new pages beside those it has freed.
const OPTIONS: &[u8] = {
    let all = b"thp:never,narenas_ratio:0.5,tcache_nslots_small_min:4,tcache_nslots_large:2,\
        slab_sizes:1-256:1|448-448:1,cache_oblivious:false,lg_extent_max_active_fit:20\0";
    // On a system without such pages, jemalloc would complain about the option at every start.
    all.split_at(if cfg!(target_os = "linux") { 0 } else { "thp:never,".len() }).1
};

// SAFETY: jemalloc reads this symbol as a pointer to a C string. Its own definition is weak, and there is no other.
#[allow(unsafe_code, reason = "jemalloc reads its options before `main`, and only from this symbol")]
#[unsafe(export_name = "_rjem_malloc_conf")]
static ALLOCATOR_OPTIONS: Option<&[u8; OPTIONS.len()]> = OPTIONS.first_chunk();

fn main() -> ExitCode {
    metrolith::cli::run()
}
