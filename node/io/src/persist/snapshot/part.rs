//! The format of a snapshot's files since format 2.
//!
//! ```text
//! header  "dcache-snapshot 2\n" │ u32 length │ u32 crc32 │ JSON: the marker, and the salt and wrapped key if encrypted
//! frame   marker, 8 bytes │ u32 index │ u8 1 if last │ u32 length │ u32 crc32 of the fields and the body │ body   (repeated)
//! ```
//!
//! Integers are little-endian. A body is a chunk of keys (`chunk.rs` in `dcache-rdb`), which is encrypted as in `seal.rs` if
//! the header has a key. The last frame has no keys. The marker is random, so a reader finds the next frame after any
//! damage, and no value can pose as a frame.

use dcache_archive::{Source, Upload};
use dcache_protocol::snapshot::ManifestFile;
use dcache_rdb::chunk::ChunkReader;
use dcache_storage::KeySource;
use dcache_storage::file::{HEAD_BYTES_MAX, read_framed, write_framed};
use dcache_storage::seal::{KeysFile, SealedFrames, SecretKey};
use serde::{Deserialize, Serialize};
use std::io::{self, Write};
use std::path::Path;

const FIRST: &[u8] = b"dcache-snapshot 2\n";

const MARKER_BYTES: usize = 8;
/// The size of a frame's index, flag and length.
const FIELD_BYTES: usize = 9;
const FRAME_HEAD_BYTES: usize = MARKER_BYTES + FIELD_BYTES + 4;

/// Maximum size of a body. Only a very long key makes it exceed 2 MiB.
const BODY_BYTES_MAX: usize = 520 << 20;

#[derive(Debug, Serialize, Deserialize)]
struct Head {
    marker: [u8; MARKER_BYTES],
    #[serde(default, skip_serializing_if = "Option::is_none")]
    encryption: Option<Encryption>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Encryption {
    salt: String,
    key: KeysFile,
}

/// The key that encrypts a file.
#[derive(Debug)]
pub struct PartKey {
    pub(super) data_key: SecretKey,
    pub(super) wrapped: KeysFile,
}

/// A writer of one file.
pub struct PartWriter {
    upload: Box<dyn Upload>,
    marker: [u8; MARKER_BYTES],
    seals: Option<SealedFrames>,
    frames: u32,
    sum: crc32fast::Hasher,
    bytes: u64,
    keys: u64,
}

/// A reader of one file, which continues after damage.
pub(super) struct PartReader<'a> {
    window: Window<'a>,
    head: Head,
    head_bytes: Vec<u8>,
    seals: Option<SealedFrames>,
    offset: u64,
    /// The index of the next frame, or `None` after the last one.
    next_index: Option<u32>,
}

/// A part of a file.
pub(super) enum Frame {
    Chunk(Vec<u8>),
    /// One or more frames are damaged or missing.
    Lost,
}

/// The bytes of a file from some offset on.
pub(super) struct Window<'a> {
    source: &'a dyn Source,
    path: &'a Path,
    pub size: u64,
    start: u64,
    bytes: Vec<u8>,
}

/// A frame that has passed its checks.
struct IntactFrame {
    index: u32,
    is_last: bool,
    /// The frame's size in the file, in bytes.
    length: u64,
    chunk: Vec<u8>,
}

impl PartKey {
    /// Generates a key that `master` can decrypt.
    pub fn generate(master: &KeySource) -> Result<PartKey, String> {
        let data_key = SecretKey::generate();
        let wrapped = KeysFile::wrap(&data_key, &master.read()?).map_err(|error| error.to_string())?;

        Ok(PartKey { data_key, wrapped })
    }
}

impl PartWriter {
    /// Starts a file, which is encrypted if there is a `key`.
    pub fn new(upload: Box<dyn Upload>, key: Option<&PartKey>) -> io::Result<PartWriter> {
        let salt = SecretKey::salt();
        let encryption = key.map(|key| Encryption { salt: salt.clone(), key: key.wrapped.clone() });
        let marker = rand::random();

        let head = serde_json::to_vec(&Head { marker, encryption })?;
        let seals = key.map(|key| key.data_key.frames(&salt, &head)).transpose()?;
        let mut start = FIRST.to_vec();
        write_framed(&mut start, &head)?;

        let mut writer =
            PartWriter { upload, marker, seals, frames: 0, sum: crc32fast::Hasher::new(), bytes: 0, keys: 0 };
        writer.write(&start)?;
        Ok(writer)
    }

    /// Appends a chunk of keys.
    pub fn add(&mut self, chunk: &[u8]) -> io::Result<()> {
        if chunk.is_empty() {
            return Ok(());
        }

        self.keys += ChunkReader::count(chunk).map_err(|error| io::Error::other(error.to_string()))?;
        self.write_frame(chunk, false)
    }

    /// Returns the size of the file so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the number of keys so far.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Completes the file, and returns its entry in the manifest under `path`.
    pub fn finish(mut self, path: String) -> io::Result<ManifestFile> {
        self.write_frame(&[], true)?;
        self.upload.finish()?;

        Ok(ManifestFile {
            partition: None,
            path,
            copy: None,
            bytes: self.bytes,
            crc32: self.sum.finalize(),
            entries: self.keys,
        })
    }

    fn write_frame(&mut self, chunk: &[u8], is_last: bool) -> io::Result<()> {
        let sealed = self.seals.as_mut().map(|seals| seals.seal(chunk, is_last)).transpose()?;
        let body = sealed.as_deref().unwrap_or(chunk);
        debug_assert!(body.len() <= BODY_BYTES_MAX, "a chunk has at most one long key");

        let fields = [&self.frames.to_le_bytes()[..], &[is_last.into()], &(body.len() as u32).to_le_bytes()].concat();
        let head = [&self.marker[..], &fields, &checksum(&fields, body).to_le_bytes()].concat();
        self.frames += 1;

        self.write(&head)?;
        self.write(body)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sum.update(bytes);
        self.bytes += bytes.len() as u64;
        self.upload.write_all(bytes)
    }
}

impl<'a> PartReader<'a> {
    /// Reads the header of a file.
    pub fn open(source: &'a dyn Source, path: &'a Path) -> io::Result<PartReader<'a>> {
        let mut window = Window::open(source, path)?;
        let start = window.get(0, HEAD_BYTES_MAX as usize)?;
        let mut rest = start.strip_prefix(FIRST).ok_or_else(|| invalid("not a file of a dcache snapshot"))?;

        let mut head_bytes = Vec::new();
        read_framed(&mut rest, HEAD_BYTES_MAX, &mut head_bytes)?;
        let offset = (start.len() - rest.len()) as u64;

        let head = serde_json::from_slice(&head_bytes)?;
        Ok(PartReader { window, head, head_bytes, seals: None, offset, next_index: Some(0) })
    }

    /// Returns the key with which the file is encrypted, if it is.
    pub fn wrapped_key(&self) -> Option<&KeysFile> {
        self.head.encryption.as_ref().map(|encryption| &encryption.key)
    }

    /// Decrypts the file's key with one of `masters`, if it has one. This must precede [`PartReader::next`].
    pub fn unlock(&mut self, masters: &[SecretKey]) -> io::Result<()> {
        if let Some(Encryption { salt, key }) = &self.head.encryption {
            let key = key.unwrap_with(masters).map_err(io::Error::other)?;
            self.seals = Some(key.frames(salt, &self.head_bytes)?);
        }
        Ok(())
    }

    /// Returns the offset of the next frame.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Returns the next frame, or `None` after the last one.
    pub fn next(&mut self) -> io::Result<Option<Frame>> {
        debug_assert_eq!(self.seals.is_some(), self.head.encryption.is_some(), "an encrypted file is unlocked first");
        let Some(expected) = self.next_index else { return Ok(None) };

        while self.offset < self.window.size {
            match self.frame_at_offset()? {
                Some(IntactFrame { index, .. }) if index > expected => {
                    self.next_index = Some(index);
                    return Ok(Some(Frame::Lost));
                }
                Some(IntactFrame { index, is_last, length, chunk }) if index == expected => {
                    self.offset += length;
                    self.next_index = (!is_last).then_some(index + 1);
                    return Ok((!is_last).then_some(Frame::Chunk(chunk)));
                }
                _ => self.offset = self.window.find(&self.head.marker, self.offset + 1)?,
            }
        }

        self.next_index = None;
        Ok(Some(Frame::Lost))
    }

    /// Returns the frame at the offset, if an intact one starts there.
    fn frame_at_offset(&mut self) -> io::Result<Option<IntactFrame>> {
        let Ok(head) = <[u8; FRAME_HEAD_BYTES]>::try_from(self.window.get(self.offset, FRAME_HEAD_BYTES)?) else {
            return Ok(None);
        };
        let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);

        let index = word(MARKER_BYTES);
        let is_last = head[MARKER_BYTES + 4] == 1;
        let length = word(MARKER_BYTES + 5) as usize;
        if !head.starts_with(&self.head.marker) || length > BODY_BYTES_MAX {
            return Ok(None);
        }

        let body = &self.window.get(self.offset, FRAME_HEAD_BYTES + length)?[FRAME_HEAD_BYTES..];
        if checksum(&head[MARKER_BYTES..][..FIELD_BYTES], body) != word(MARKER_BYTES + FIELD_BYTES) {
            return Ok(None);
        }

        let mut chunk = body.to_vec();
        if let Some(seals) = &mut self.seals {
            seals.seek(index);
            let Ok(opened) = seals.open(&mut chunk, is_last).map(<[u8]>::len) else { return Ok(None) };
            chunk.truncate(opened);
        }
        Ok(Some(IntactFrame { index, is_last, length: (FRAME_HEAD_BYTES + length) as u64, chunk }))
    }
}

impl<'a> Window<'a> {
    pub fn open(source: &'a dyn Source, path: &'a Path) -> io::Result<Window<'a>> {
        Ok(Window { source, path, size: source.size(path)?, start: 0, bytes: Vec::new() })
    }

    /// Returns `length` bytes at `offset`, or fewer at the end of the file. The offsets of all calls must not decrease.
    pub fn get(&mut self, offset: u64, length: usize) -> io::Result<&[u8]> {
        debug_assert!(self.start <= offset && offset <= self.size, "a file is read forwards");
        let end = self.size.min(offset + length as u64);

        if self.end() < end {
            self.bytes.drain(..self.bytes.len().min((offset - self.start) as usize));
            self.start = offset;
        }
        while self.end() < end {
            let more = self.source.read_at(self.path, self.end())?;
            if more.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.bytes.extend_from_slice(&more);
        }

        Ok(&self.bytes[(offset - self.start) as usize..(end - self.start) as usize])
    }

    fn end(&self) -> u64 {
        self.start + self.bytes.len() as u64
    }

    /// Returns the first offset of `marker` from `offset` on, or the size of the file.
    fn find(&mut self, marker: &[u8], mut offset: u64) -> io::Result<u64> {
        const STEP_BYTES: usize = 64 << 10;

        while offset < self.size {
            let bytes = self.get(offset, STEP_BYTES + marker.len())?;
            if let Some(at) = bytes.windows(marker.len()).position(|window| window == marker) {
                return Ok(offset + at as u64);
            }
            offset += STEP_BYTES as u64;
        }
        Ok(self.size)
    }
}

fn checksum(fields: &[u8], body: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(fields);
    sum.update(body);
    sum.finalize()
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_archive::{Destination, Directory};
    use dcache_rdb::chunk::{ChunkWriter, Entry};

    fn chunk(name: u8) -> Vec<u8> {
        let mut writer = ChunkWriter::default();
        writer.add(&Entry { key: vec![name; 20].into(), ..Entry::default() });
        writer.take()
    }

    /// Returns the chunks of a file, with `None` for each loss.
    fn read(path: &Path, master: &SecretKey) -> io::Result<Vec<Option<Vec<u8>>>> {
        let mut reader = PartReader::open(&Directory, path)?;
        reader.unlock(std::slice::from_ref(master))?;

        let frames = std::iter::from_fn(|| reader.next().transpose());
        frames.map(|frame| Ok(if let Frame::Chunk(chunk) = frame? { Some(chunk) } else { None })).collect()
    }

    #[test]
    fn any_damage_is_reported_and_loses_one_frame() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("file");
        let (master, data_key) = (SecretKey::generate(), SecretKey::generate());
        let key = PartKey { wrapped: KeysFile::wrap(&data_key, &master).expect("wrapped"), data_key };
        let chunks = b"abc".map(|name| Some(chunk(name)));

        for key in [None, Some(&key)] {
            let mut writer =
                PartWriter::new(Directory.create(dir.path(), &path, 0).expect("a file"), key).expect("a head");
            let head_bytes = writer.bytes() as usize;
            for chunk in chunks.iter().flatten() {
                writer.add(chunk).expect("written");
            }
            assert_eq!(writer.finish(String::new()).expect("finished").entries, 3);

            let whole = std::fs::read(&path).expect("read");
            assert_eq!(read(&path, &master).expect("intact"), chunks);
            assert_eq!(whole.windows(20).any(|bytes| bytes == [b'a'; 20]), key.is_none());

            for at in 0..whole.len() {
                let mut flipped = whole.clone();
                flipped[at] ^= 1;
                for (damaged, intact_min) in [(&flipped[..], 2), (&whole[..at], 0)] {
                    std::fs::write(&path, damaged).expect("written");
                    let Ok(read) = read(&path, &master) else {
                        assert!(at < head_bytes, "{at}");
                        continue;
                    };
                    assert!(read.contains(&None) && read.iter().flatten().count() >= intact_min, "{at}");
                    assert!(read.iter().all(|chunk| chunk.is_none() || chunks.contains(chunk)), "{at}");
                }
            }
        }
    }
}
