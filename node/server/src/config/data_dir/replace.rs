//! Replaces small files atomically, even on a full disk.
//!
//! An operator answers a full disk with commands such as `CONFIG SET appendonly no`, which must be saved. A directory can
//! therefore have a *reserve*: a file whose blocks are overwritten if no new ones are available. The replaced file
//! becomes the next reserve.

use dcache_base::disk::{Disk, LocalDisk, is_full};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const RESERVE_FILE: &str = "reserve";
const RESERVE_BYTES: usize = 64 << 10;

/// Gives `dir` a reserve of the full size.
pub(crate) fn reserve_space(dir: &Path) -> io::Result<()> {
    let path = dir.join(RESERVE_FILE);
    if fs::metadata(&path).is_ok_and(|file| file.len() == RESERVE_BYTES as u64 && file.nlink() == 1) {
        return Ok(());
    }

    // The file may be missing.
    let _ = fs::remove_file(&path);
    fs::write(path, vec![b' '; RESERVE_BYTES])
}

/// Replaces a file in `dir` atomically and durably.
pub(crate) fn replace_file(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let path = dir.join(name);
    let temporary = dir.join(format!("{name}.tmp"));

    match File::create(&temporary).and_then(|file| write_whole(file, bytes)) {
        Err(error) if is_full(&error) => {
            write_into_reserve(dir, &path, &temporary, bytes).map_err(|_| error)?;
        }
        result => result?,
    }

    LocalDisk.rename_durably(&temporary, &path)
}

/// Turns the reserve into `temporary` with these contents, and makes the file at `path` the next reserve.
fn write_into_reserve(dir: &Path, path: &Path, temporary: &Path, bytes: &[u8]) -> io::Result<()> {
    let reserve = dir.join(RESERVE_FILE);
    fs::rename(&reserve, temporary)?;

    // Another name for the same blocks may be a file in use, or a backup.
    let file = File::options().write(true).open(temporary)?;
    if file.metadata()?.nlink() > 1 {
        fs::remove_file(temporary)?;
        return Err(io::ErrorKind::StorageFull.into());
    }
    write_whole(file, bytes)?;

    // Without a next reserve, this change is still saved.
    let _ = fs::hard_link(path, reserve);
    Ok(())
}

fn write_whole(mut file: File, bytes: &[u8]) -> io::Result<()> {
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}
