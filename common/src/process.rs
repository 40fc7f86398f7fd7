//! The start of a daemon's process, and the limits that its platform sets.

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::path::Path;
use std::time::Duration;

/// How long the exit waits for background disk work, which may take minutes and is safe to interrupt.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a daemon on a new runtime, with private files and as many of them open as the platform allows.
pub fn run_daemon<T>(daemon: impl Future<Output = T>) -> io::Result<T> {
    crate::file::set_private_umask();
    raise_open_file_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_keep_alive(Duration::from_mins(1))
        .build()?;
    let result = runtime.block_on(daemon);
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    Ok(result)
}

/// Raises the soft limit to the hard one. The usual 1,024 only protects programs that use `select`.
pub fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        eprintln!("Warning: cannot raise the limit of {} open files: {error}", open_file_limit());
    }
}

pub fn open_file_limit() -> usize {
    getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX)
}

/// The memory limit of this process's cgroup, in bytes. `u64::MAX` if there is none.
pub fn memory_limit() -> u64 {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    lowest_memory_limit(&read(Path::new("/proc/self/cgroup")).unwrap_or_default(), read)
}

/// The machine's physical memory, in bytes. `u64::MAX` if it is unknown.
pub fn machine_memory() -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib =
        text.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok());
    kib.map_or(u64::MAX, |kib: u64| kib.saturating_mul(1024))
}

/// A limit also applies to the groups below it. A container may see its own group as the root.
fn lowest_memory_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> u64 {
    let mut lowest = u64::MAX;
    for (controllers, group) in groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(":/")) {
        let (root, files): (_, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            "memory" => ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"]),
            _ => continue,
        };
        for dir in Path::new(group).ancestors().map(|group| Path::new(root).join(group)) {
            lowest = files
                .iter()
                .filter_map(|file| read(&dir.join(file))?.trim().parse().ok())
                .fold(lowest, u64::min);
        }
    }
    lowest
}

/// Whether the process or the machine has run out of descriptors or memory. Such an error says nothing about a disk.
pub fn is_shortage(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
}

/// This machine's name, which is a pod's name in Kubernetes.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_group_and_its_parents_counts() {
        let read = |path: &Path| match path.to_str()?.strip_prefix("/sys/fs/cgroup/")? {
            "a/b/memory.max" => Some("max\n".to_owned()),
            "a/memory.max" => Some("500\n".to_owned()),
            "memory/memory.limit_in_bytes" => Some("700\n".to_owned()),
            _ => None,
        };
        let limits = ["0::/a/b\n", "5:cpu:/a\n4:memory:/docker/1\n0::/\n", "0::/c", ""];
        assert_eq!(limits.map(|groups| lowest_memory_limit(groups, read)), [500, 700, u64::MAX, u64::MAX]);
    }
}
