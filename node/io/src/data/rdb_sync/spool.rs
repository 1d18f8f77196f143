//! Holds an RDB file on disk until its length is known, for a client that needs that first.
//!
//! The file has no name, and is encrypted with a key that only this process has. A thread does the I/O, so that a slow disk
//! delays no other client.

use crate::sys::{process, threads};
use dcache_storage::file::{read_framed, write_framed};
use dcache_storage::seal::SecretKey;
use std::fs::{self, File};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use tokio::sync::mpsc::{Receiver, Sender, channel};

const FRAME_BYTES: usize = 1 << 20;

/// Size by which encryption enlarges a frame.
const TAG_BYTES: usize = 16;

/// A file that is written once and then read once.
pub(super) struct Spool {
    input: Sender<Vec<u8>>,
    output: Receiver<io::Result<Vec<u8>>>,
    bytes: u64,
}

impl Spool {
    /// Starts an empty file in `dir`.
    pub fn new(dir: PathBuf) -> io::Result<Spool> {
        let (input, mut written) = channel(2);
        let (read, output) = channel(2);

        threads::spawn_beside("spool", move || {
            if let Err(error) = store_and_return(&dir, &mut written, &read) {
                // The client may have left.
                let _ = read.blocking_send(Err(error));
            }
        })?;
        Ok(Spool { input, output, bytes: 0 })
    }

    pub async fn write(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.bytes += bytes.len() as u64;
        if self.input.send(bytes).await.is_ok() {
            return Ok(());
        }

        self.output.recv().await.unwrap_or_else(|| Err(io::ErrorKind::BrokenPipe.into())).map(drop)
    }

    /// Ends the file, and returns its length and its contents.
    pub fn finish(self) -> (u64, Receiver<io::Result<Vec<u8>>>) {
        (self.bytes, self.output)
    }
}

fn store_and_return(dir: &Path, input: &mut Receiver<Vec<u8>>, output: &Sender<io::Result<Vec<u8>>>) -> io::Result<()> {
    let path = dir.join(format!("sync-{:016x}.tmp", process::random_u64()?));
    let mut file = File::create_new(&path)?;
    fs::remove_file(&path)?;

    let key = SecretKey::generate();
    let salt = SecretKey::salt();
    let mut seals = key.frames(&salt, &[])?;
    let mut frames = 0;
    while let Some(bytes) = input.blocking_recv() {
        dcache_storage::space::require_free_space_in(dir, bytes.len() as u64)?;
        for frame in bytes.chunks(FRAME_BYTES) {
            write_framed(&mut file, &seals.seal(frame, false)?)?;
            frames += 1;
        }
    }

    file.rewind()?;
    seals.seek(0);
    let mut frame = Vec::new();
    for _ in 0..frames {
        read_framed(&mut file, (FRAME_BYTES + TAG_BYTES) as u32, &mut frame)?;
        if output.blocking_send(Ok(seals.open(&mut frame, false)?.to_vec())).is_err() {
            break;
        }
    }
    Ok(())
}
