//! Determines how much memory this process may use: the machine's total, or a lower cgroup limit.
//!
//! A system may use cgroup v1, v2 or both. Any cgroup from the process's own up to the root can set a limit, and the
//! lowest one applies.
//!
//! ```text
//! /proc/self/cgroup      0::/system.slice/dcache.service     v2
//!                        4:memory:/docker/1f3a               v1
//! /proc/self/mountinfo   each hierarchy's mount point, and the cgroup at its root
//! ```

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// Conventional cgroup mount points, which are checked in addition to those in `mountinfo`.
const USUAL_PLACES: [&str; 3] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/memory"];

/// The cgroup files that limit memory. Exceeding `memory.high` causes throttling; exceeding the others triggers the OOM
/// killer.
const LIMIT_FILES: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// Returns the memory that this process may use in bytes, or `None` if it is unknown.
pub fn memory_bytes() -> Option<u64> {
    memory_bytes_below(Path::new("/"))
}

/// Implements [`memory_bytes`] for a file system rooted at `root`.
fn memory_bytes_below(root: &Path) -> Option<u64> {
    let read = |path: &str| std::fs::read_to_string(below(root, path)).unwrap_or_default();
    let meminfo = read("/proc/meminfo");
    let total = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let total = total.trim().trim_end_matches(" kB").parse::<u64>().ok()? * 1024;

    let groups = read("/proc/self/cgroup");
    let mounts = read("/proc/self/mountinfo");
    let dirs = cgroup_dirs(&groups, &mounts);
    let limits = dirs.iter().flat_map(|dir| LIMIT_FILES.map(|file| below(root, dir).join(file)));
    // Unlimited cgroups have no effect: "max" (v2) does not parse, and v1 reports a number above any machine's memory.
    let limits = limits.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse::<u64>().ok());
    Some(limits.filter(|limit| *limit > 0).fold(total, u64::min))
}

fn below(root: &Path, path: impl AsRef<Path>) -> PathBuf {
    root.join(path.as_ref().strip_prefix("/").unwrap_or(path.as_ref()))
}

/// Returns the directories of this process's cgroups and all their visible ancestors. Some may not exist.
fn cgroup_dirs(groups: &str, mounts: &str) -> BTreeSet<PathBuf> {
    // Each line is "id:controllers:path". The controller list is empty for v2.
    let has_memory = |controllers: &str| controllers.is_empty() || controllers.split(',').any(|name| name == "memory");
    let own = groups.lines().filter_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let controllers = parts.next()?;
        let path = parts.next()?;
        has_memory(controllers).then_some(Path::new(path))
    });
    let own: Vec<&Path> = own.collect();

    let mut dirs = BTreeSet::new();
    for (top, place) in
        USUAL_PLACES.map(|place| (PathBuf::from("/"), PathBuf::from(place))).into_iter().chain(shown(mounts))
    {
        dirs.insert(place.clone());
        for path in &own {
            // A container's mount is rooted at its own cgroup, so strip that prefix from the path.
            let within = path.strip_prefix(&top).unwrap_or(path);
            let is_plain = within.components().all(|part| matches!(part, Component::Normal(_) | Component::RootDir));
            let within = within.strip_prefix("/").unwrap_or(within);
            if is_plain {
                dirs.extend(within.ancestors().map(|part| place.join(part)));
            }
        }
    }
    dirs
}

/// Returns the root cgroup and the mount point of each mounted hierarchy that can limit memory.
fn shown(mounts: &str) -> impl Iterator<Item = (PathBuf, PathBuf)> {
    // Each line is "id parent device root mount-point options … - type source super-options".
    mounts.lines().filter_map(|line| {
        let (place, kind) = line.split_once(" - ")?;
        let mut kind = kind.split(' ');
        let is_limiting = match kind.next()? {
            "cgroup2" => true,
            "cgroup" => kind.nth(1)?.split(',').any(|option| option == "memory"),
            _ => false,
        };
        let mut place = place.split(' ').skip(3).map(|path| PathBuf::from(path.replace("\\040", " ")));
        is_limiting.then_some((place.next()?, place.next()?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns the limit in MiB on a 24 GiB system that has these files.
    fn limit_from(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().expect("a folder");
        let all = [("/proc/meminfo", "MemTotal:       25165824 kB\nMemFree: 1 kB\n")];
        for (path, text) in all.iter().chain(files) {
            let path = below(root.path(), path);
            std::fs::create_dir_all(path.parent().expect("a parent directory")).expect("a folder");
            std::fs::write(path, text).expect("a file");
        }
        memory_bytes_below(root.path()).map(|bytes| bytes / MIB)
    }

    #[test]
    fn unlimited_cgroup_uses_machine_memory() {
        assert_eq!(limit_from(&[]), Some(24576));
        let none = [
            ("/proc/self/cgroup", "0::/\n"),
            ("/sys/fs/cgroup/memory.max", "max\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        assert_eq!(limit_from(&none), Some(24576));
    }

    #[test]
    fn container_limit_applies_in_v1_and_v2() {
        let second = [
            ("/proc/self/cgroup", "0::/\n"),
            ("/proc/self/mountinfo", "31 23 0:26 / /sys/fs/cgroup ro,nosuid - cgroup2 cgroup rw\n"),
            ("/sys/fs/cgroup/memory.max", "536870912\n"),
        ];
        assert_eq!(limit_from(&second), Some(512));
        // The path is relative to the host, but only the container's own cgroup is mounted.
        let first = [
            ("/proc/self/cgroup", "5:cpu,cpuacct:/docker/1f3a\n4:memory:/docker/1f3a\n"),
            ("/proc/self/mountinfo", "36 32 0:33 /docker/1f3a /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "134217728\n"),
        ];
        assert_eq!(limit_from(&first), Some(128));
    }

    #[test]
    fn lowest_ancestor_limit_applies() {
        let files = |own, slice, at_top| {
            [
                ("/proc/self/cgroup", "0::/system.slice/dcache.service\n"),
                ("/proc/self/mountinfo", "31 23 0:26 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n"),
                ("/sys/fs/cgroup/system.slice/dcache.service/memory.max", own),
                ("/sys/fs/cgroup/system.slice/memory.max", slice),
                ("/sys/fs/cgroup/system.slice/memory.high", at_top),
                // Another service's limit, which must be ignored.
                ("/sys/fs/cgroup/system.slice/other.service/memory.max", "1048576"),
            ]
        };
        assert_eq!(limit_from(&files("536870912", "max", "max")), Some(512));
        assert_eq!(limit_from(&files("536870912", "268435456", "max")), Some(256));
        assert_eq!(limit_from(&files("max", "max", "402653184")), Some(384));
    }

    #[test]
    fn mount_points_are_read_from_mountinfo() {
        let mounts = "30 22 0:25 / /run/the\\040groups rw - cgroup cgroup rw,memory\n\
                      31 23 0:26 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let files = [
            ("/proc/self/cgroup", "4:memory:/jobs/cache\n0::/\n"),
            ("/proc/self/mountinfo", mounts),
            ("/run/the groups/jobs/memory.limit_in_bytes", "268435456\n"),
        ];
        assert_eq!(limit_from(&files), Some(256));
        // A path that escapes the mount point is ignored.
        let files = [("/proc/self/cgroup", "0::/../../other\n"), ("/sys/fs/cgroup/memory.max", "67108864\n")];
        assert_eq!(limit_from(&files), Some(64));
    }
}
