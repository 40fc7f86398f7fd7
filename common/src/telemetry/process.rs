//! Resource usage of this process. `None` where the operating system does not report it.

/// Resident memory in bytes. The second field of `/proc/self/statm` is the resident set size in pages.
pub(super) fn resident() -> Option<i64> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: i64 = statm.split(' ').nth(1)?.parse().ok()?;
    Some(pages * i64::try_from(rustix::param::page_size()).ok()?)
}

pub(super) fn open_files() -> Option<i64> {
    i64::try_from(std::fs::read_dir("/proc/self/fd").ok()?.count()).ok()
}
