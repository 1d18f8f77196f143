//! Checks of the free disk space, which keep a reserve for the metadata log.

use dcache_base::disk::{Disk, LocalDisk};
use dcache_protocol::size::format_size;
use std::io;
use std::path::Path;

/// The free space reserved for the metadata log is 1/`FREE_PART` of the disk, up to `MAX_FREE_BYTES`. The log is small,
/// so a larger reserve would only waste space on a large disk.
const FREE_PART: u64 = 20;
const MAX_FREE_BYTES: u64 = 1 << 30;

/// Returns the free bytes and the reserved bytes of the file system that holds `dir`, if known.
pub fn free_in(dir: &Path) -> Option<(u64, u64)> {
    free_on(&LocalDisk, dir, u64::MAX)
}

/// Like [`free_in`], but at most `reserve_max` bytes are reserved.
pub(crate) fn free_on(disk: &dyn Disk, dir: &Path, reserve_max: u64) -> Option<(u64, u64)> {
    disk.space(dir).map(|(free, all)| (free, reserve_of(all).min(reserve_max)))
}

/// Fails with `StorageFull` if writing `bytes` more bytes would use the reserve of the file system that holds `dir`.
pub fn require_free_space_in(dir: &Path, bytes: u64) -> io::Result<()> {
    require_free_space(&LocalDisk, dir, bytes, u64::MAX)
}

/// Like [`require_free_space_in`], but at most `reserve_max` bytes of the reserve count. Unknown space is enough.
pub(crate) fn require_free_space(disk: &dyn Disk, dir: &Path, bytes: u64, reserve_max: u64) -> io::Result<()> {
    let Some((free, reserve)) = free_on(disk, dir, reserve_max) else { return Ok(()) };
    if free.saturating_sub(bytes) >= reserve {
        return Ok(());
    }

    let [free, needed, reserve] = [free, bytes + reserve, reserve].map(format_size);
    let why = format!("not enough disk space: {free} free, {needed} needed, including a reserve of {reserve}");
    Err(io::Error::new(io::ErrorKind::StorageFull, why))
}

/// Returns the number of bytes to keep free on a disk of `all` bytes.
fn reserve_of(all: u64) -> u64 {
    (all / FREE_PART).min(MAX_FREE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_reserve_is_capped_at_one_gib() {
        assert_eq!(reserve_of(4 << 40), 1 << 30);
        assert_eq!(reserve_of(252 << 30), 1 << 30);
        assert_eq!(reserve_of(2_000_000_000), 100_000_000);
    }
}
