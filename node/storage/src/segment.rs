//! The on-disk format of a segment of the write log.
//!
//! ```text
//! header  "dcache-log 1\n" │ u32 length │ u32 crc32 │ JSON: the chain, the first offset and the salt
//! frame   u64 offset │ u64 synced │ u32 length │ u32 crc32 of the body │ u32 crc32 of the chain and these fields │ body
//! ```
//!
//! Integers are little-endian. A body is one batch of records, which a data key encrypts as in a partition file.
//!
//! A power failure can leave intact frames behind a torn one, so these prove nothing by themselves. Each frame therefore
//! states how far the log was `synced` when it was written. A bad frame below such an offset is damage, not a torn tail.

use crate::file::{HEAD_BYTES_MAX, read_framed, unless_corrupt, write_framed};
use crate::seal::{SealedFrames, SecretKey};
use bytes::{Buf, BufMut};
use dcache_base::disk::{Disk, FileWriter, ReadableFile};
use dcache_replication::write_log::Batch;
use serde::{Deserialize, Serialize};
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;

const FIRST: &[u8] = b"dcache-log 1\n";

const FRAME_HEAD_BYTES: usize = 28;

/// Size up to which a frame is copied, so that one system call writes it.
const COPIED_BYTES_MAX: usize = 1 << 20;

const READ_BYTES: usize = 1 << 18;

/// The identity of a segment, which is also its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentId {
    /// The ID of the chain.
    pub chain: u64,
    /// The offset of the first record.
    pub start: u64,
}

impl SegmentId {
    /// Parses the name of a segment. Returns `None` for any other name.
    pub fn parse(file_name: &str) -> Option<SegmentId> {
        let (chain, start) = file_name.strip_suffix(".log")?.split_once('-')?;
        Some(SegmentId { chain: u64::from_str_radix(chain, 16).ok()?, start: u64::from_str_radix(start, 16).ok()? })
    }

    /// Returns the name of the file in `store/`.
    pub fn file_name(self) -> String {
        format!("{:016x}-{:016x}.log", self.chain, self.start)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct SegmentHead {
    #[serde(flatten)]
    id: SegmentId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    salt: Option<String>,
}

#[derive(Clone, Copy, Debug)]
struct FrameHead {
    offset: u64,
    synced: u64,
    length: u32,
    sum: u32,
}

impl FrameHead {
    fn encode(&self, chain: u64, out: &mut Vec<u8>) {
        let start = out.len();
        out.put_u64_le(self.offset);
        out.put_u64_le(self.synced);
        out.put_u32_le(self.length);
        out.put_u32_le(self.sum);

        let sum = checksum(chain, &out[start..]);
        out.put_u32_le(sum);
    }

    fn decode(chain: u64, bytes: &[u8]) -> Option<FrameHead> {
        let (mut fields, sum) = bytes.split_last_chunk::<4>()?;
        let all = fields;

        let offset = fields.try_get_u64_le().ok()?;
        let synced = fields.try_get_u64_le().ok()?;
        let length = fields.try_get_u32_le().ok()?;
        let head = FrameHead { offset, synced, length, sum: fields.try_get_u32_le().ok()? };

        (length > 0 && synced <= offset && checksum(chain, all).to_le_bytes() == *sum).then_some(head)
    }
}

fn checksum(chain: u64, fields: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&chain.to_le_bytes());
    hasher.update(fields);
    hasher.finalize()
}

/// A writer for one segment. It must not be used after an error.
pub struct SegmentWriter {
    file: FileWriter,
    chain: u64,
    seals: Option<SealedFrames>,
    /// The bytes for the next write.
    out: Vec<u8>,
}

impl std::fmt::Debug for SegmentWriter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SegmentWriter").field("chain", &self.chain).finish_non_exhaustive()
    }
}

impl SegmentWriter {
    /// Starts a segment in the empty `file`. Each one has its own salt, so no nonce repeats.
    pub fn new(file: FileWriter, id: SegmentId, key: Option<&SecretKey>) -> io::Result<SegmentWriter> {
        let salt = key.map(|_| SecretKey::salt());
        let head = serde_json::to_vec(&SegmentHead { id, salt: salt.clone() })?;
        let seals = key.zip(salt).map(|(key, salt)| key.frames(&salt, &head)).transpose()?;

        let mut out = FIRST.to_vec();
        write_framed(&mut out, &head)?;
        Ok(SegmentWriter { file, chain: id.chain, seals, out })
    }

    /// Returns the file, for the caller to sync.
    pub fn file(&self) -> &FileWriter {
        &self.file
    }

    /// Appends a frame. `synced` is the offset up to which the chain is durable.
    pub fn append(&mut self, batch: &Batch, synced: u64) -> io::Result<()> {
        let sealed = self.seals.as_mut().map(|seals| seals.seal(&batch.bytes, false)).transpose()?;
        let mut body = sealed.as_deref().unwrap_or(&batch.bytes);

        let length = u32::try_from(body.len()).map_err(|_| io::Error::other("one change is larger than 4 GiB"))?;
        let head = FrameHead { offset: batch.start, synced, length, sum: crc32fast::hash(body) };
        head.encode(self.chain, &mut self.out);
        if body.len() <= COPIED_BYTES_MAX {
            self.out.extend_from_slice(std::mem::take(&mut body));
        }

        self.file.write_all(&self.out)?;
        self.out.clear();
        self.file.write_all(body)
    }
}

/// A reader for one segment.
pub struct SegmentReader {
    file: BufReader<Box<dyn ReadableFile>>,
    chain: u64,
    /// Whether the header is torn or damaged, so that no frame can be read.
    is_headless: bool,
    seals: Option<SealedFrames>,
    /// The position in the file after the last intact frame.
    position: u64,
    /// The synced offset that the last intact frame states.
    synced: u64,
    body: Vec<u8>,
}

impl SegmentReader {
    /// Opens a segment. Fails only if the file cannot be read, or needs a key.
    pub fn open(disk: &dyn Disk, path: &Path, id: SegmentId, key: Option<&SecretKey>) -> io::Result<SegmentReader> {
        let mut file = BufReader::with_capacity(READ_BYTES, disk.open(path)?);
        let head = unless_corrupt(read_head(&mut file))?.filter(|(head, _)| head.id == id);

        let seals = match (&head, key) {
            (Some((SegmentHead { salt: Some(salt), .. }, bytes)), Some(key)) => Some(key.frames(salt, bytes)?),
            (Some((SegmentHead { salt: Some(_), .. }, _)), None) => {
                return Err(io::Error::other("the file is encrypted, but no key was provided"));
            }
            _ => None,
        };

        let position = if head.is_some() { file.stream_position()? } else { 0 };
        Ok(SegmentReader {
            file,
            chain: id.chain,
            is_headless: head.is_none(),
            seals,
            position,
            synced: 0,
            body: Vec::new(),
        })
    }

    /// Returns whether the frames are encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.seals.is_some()
    }

    /// Returns the records that start at `offset`, or `None` if the next frame is missing or bad.
    pub fn read_batch(&mut self, offset: u64) -> io::Result<Option<&[u8]>> {
        let mut bytes = [0; FRAME_HEAD_BYTES];
        if self.is_headless || unless_corrupt(self.file.read_exact(&mut bytes))?.is_none() {
            return Ok(None);
        }
        let Some(head) = FrameHead::decode(self.chain, &bytes).filter(|head| head.offset == offset) else {
            return Ok(None);
        };

        self.body.clear();
        let length = self.file.by_ref().take(u64::from(head.length)).read_to_end(&mut self.body)?;
        if length < head.length as usize || crc32fast::hash(&self.body) != head.sum {
            return Ok(None);
        }

        self.synced = head.synced;
        self.position += (FRAME_HEAD_BYTES + length) as u64;
        match &mut self.seals {
            Some(seals) => seals.open(&mut self.body, false).map(Some),
            None => Ok(Some(&self.body)),
        }
    }

    /// Returns the offset up to which the log was synced when the last batch that was read was written.
    pub fn synced(&self) -> u64 {
        self.synced
    }

    /// Returns the highest synced offset among the frames after the last one that was read, or 0 if none is intact.
    /// Returns `None` if the file has no further bytes.
    pub fn synced_in_rest(mut self) -> io::Result<Option<u64>> {
        self.file.seek(SeekFrom::Start(self.position))?;

        let mut highest = None;
        let mut bytes = Vec::new();
        while self.file.by_ref().take(READ_BYTES as u64).read_to_end(&mut bytes)? > 0 {
            let heads = bytes.windows(FRAME_HEAD_BYTES).filter_map(|bytes| FrameHead::decode(self.chain, bytes));
            highest = highest.max(Some(heads.map(|head| head.synced).max().unwrap_or(0)));
            bytes.drain(..bytes.len().saturating_sub(FRAME_HEAD_BYTES));
        }
        Ok(highest)
    }
}

/// Reads the header. Returns it both parsed and as raw bytes.
fn read_head(file: &mut impl Read) -> io::Result<(SegmentHead, Vec<u8>)> {
    let mut first = [0; FIRST.len()];
    file.read_exact(&mut first)?;
    if first != FIRST {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut bytes = Vec::new();
    read_framed(file, HEAD_BYTES_MAX, &mut bytes)?;
    Ok((serde_json::from_slice(&bytes)?, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_base::disk::LocalDisk;

    const ID: SegmentId = SegmentId { chain: 7, start: 100 };
    const BATCHES: [&[u8]; 3] = [b"first", b"second", b"third"];

    /// Writes a segment whose last frame says that the first one was synced.
    fn write(path: &Path, key: Option<&SecretKey>) -> Vec<u8> {
        let mut writer = SegmentWriter::new(LocalDisk.create(path).expect("created"), ID, key).expect("started");
        let mut start = ID.start;

        for (bytes, synced) in BATCHES.into_iter().zip([100, 100, 105]) {
            let batch = Batch { start, bytes: bytes.to_vec(), has_gap: false };
            writer.append(&batch, synced).expect("written");
            start = batch.end();
        }
        std::fs::read(path).expect("readable")
    }

    /// Returns the number of intact batches, and whether the rest proves damage.
    fn read(path: &Path, bytes: &[u8], key: Option<&SecretKey>) -> (usize, bool) {
        std::fs::write(path, bytes).expect("written");
        let mut reader = SegmentReader::open(&LocalDisk, path, ID, key).expect("readable");
        let mut offset = ID.start;
        let mut count = 0;

        while let Some(batch) = reader.read_batch(offset).expect("readable") {
            assert_eq!(batch, BATCHES[count]);
            offset += batch.len() as u64;
            count += 1;
        }
        (count, reader.synced_in_rest().expect("readable") > Some(offset))
    }

    #[test]
    fn torn_tail_differs_from_earlier_damage() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(ID.file_name());

        for key in [None, SecretKey::of(&[7; 32])] {
            let key = key.as_ref();
            let whole = write(&path, key);
            assert_eq!(read(&path, &whole, key), (3, false));
            assert_eq!(whole.windows(5).any(|window| window == b"first"), key.is_none());

            for place in 0..whole.len() {
                let (count, is_damaged) = read(&path, &whole[..place], key);
                assert!(count < 3 && !is_damaged, "cut at {place}");

                let mut flipped = whole.clone();
                flipped[place] ^= 1;
                let (count, is_damaged) = read(&path, &flipped, key);
                assert!(count < 3 && is_damaged == (count == 0), "flipped at {place}");
            }
        }
    }

    #[test]
    fn segment_name_round_trips() {
        assert_eq!(SegmentId::parse(&ID.file_name()), Some(ID));
        assert_eq!(SegmentId::parse("marks.log"), None);
    }
}
