//! Sets jemalloc as the global allocator, tuned for low memory use. It has only two arenas, because each retains memory of its own, and
//! it returns freed memory to the system within a second. The environment variable `MALLOC_CONF` overrides these defaults.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc reads a C string from the symbol of this name before anything else runs.
#[expect(unsafe_code, reason = "an exported name; nothing else in the program has it")]
#[used]
#[unsafe(export_name = "malloc_conf")]
static DEFAULTS: &[u8; 30] = b"narenas:2,dirty_decay_ms:1000\0";
