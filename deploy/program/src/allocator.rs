//! jemalloc as the allocator, and its defaults: few arenas, since each keeps memory of its own, and freed memory is returned to the system within a
//! second. The variable `MALLOC_CONF` overrides them when a program starts.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc reads a C string from the symbol of this name before anything else runs.
#[expect(unsafe_code, reason = "an exported name; nothing else in the program has it")]
#[used]
#[unsafe(export_name = "malloc_conf")]
static DEFAULTS: &[u8; 30] = b"narenas:2,dirty_decay_ms:1000\0";
