//! The on-disk format of a partition file.
//!
//! ```text
//! header  "dcache-part 1\n" │ u32 length │ u32 crc32 │ JSON: the partition and its writer
//! frame   u32 length │ u32 crc32 │ effects, encoded like the chunks of a full sync              (repeated)
//! footer  u32 0 │ u64 term │ u64 seq │ u64 total frame bytes │ u32 crc32 of these fields │ "end\n"
//! ```
//!
//! Integers are little-endian. With a data key (`seal.rs`), the frames are encrypted, and a final frame repeats the
//! footer's term and sequence number. A file without a footer is invalid, because its writer was interrupted. The
//! header and footer summarise the file without a full read; frame checksums are verified when it is loaded.

use super::seal::{SealedFrames, SecretKey};
use dcache_base::disk::{Disk, FileWriter, LocalDisk};
use dcache_cluster::failover::Member;
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, Incarnation, NodeId, PartitionId};
use serde::{Deserialize, Serialize};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::Path;

const FIRST: &[u8] = b"dcache-part 1\n";
const LAST: &[u8] = b"end\n";

/// Size of the footer, including its leading zero.
const FOOT_BYTES: u64 = 4 + 3 * 8 + 4 + LAST.len() as u64;

/// Maximum frame size. A frame normally holds a chunk of a few hundred KiB plus concurrent writes, but a single value
/// can be 512 MiB.
const FRAME_BYTES_MAX: u32 = 1 << 30;
/// Maximum size of a header.
pub const HEAD_BYTES_MAX: u32 = 1 << 16;

/// Number of bytes written between syncs, which keeps the final sync short.
const SYNC_INTERVAL_BYTES: u64 = 4 << 20;

/// The header of a partition file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FileHead {
    /// The cluster ID, or the node ID of a standalone node.
    pub cluster: NodeId,
    /// The partition's number.
    pub partition: PartitionId,
    /// Total number of partitions in the cluster.
    pub partitions: u16,
    /// The partition's generation.
    pub generation: u64,
    /// The process that wrote the file.
    pub written_by: Incarnation,
    /// The time of the save.
    pub written_unix_ms: u64,
    /// Whether the file was written at shutdown, after the process had stopped serving.
    pub is_final: bool,
    /// Set if the partition was clean when the file was started, to the process whose final state it had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_of: Option<Member>,
    /// The invalidation time up to which all records have been applied to the entries in the file.
    #[serde(rename = "era")]
    pub logical_time: u64,
    /// The protocol level in use when the file was written. Determines which kinds of change record it may contain.
    pub level: u16,
    /// Checksum of the persistence rules that selected the file's keys.
    pub rules: u32,
    /// The number of keys in the partition when the file was started, or 0 if unknown. Used only to report a loss.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub keys: u64,
    /// The chain of the write log, if the file is a part of one state of a standalone node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<u64>,
    /// Set if a cluster member with a write log wrote the file. It may then have records of rounds among its effects.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<LogLink>,
    /// Salt for deriving the file's encryption key, or `None` if the file is unencrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salt: Option<String>,
}

/// The relation of a saved state to the write log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LogLink {
    /// The latest chain that has continued a cluster member's state, or `None` for one that was saved at shutdown.
    pub chain: Option<u64>,
    /// The ID of the start record by which release 0.3.0 tied the file to its log.
    pub save: Option<u64>,
    /// The processes for which the file has every committed entry of the logged namespaces.
    pub complete_for: Vec<Incarnation>,
    /// The namespaces that were saved but not logged when the file was started.
    pub unlogged: Vec<String>,
    /// The epoch since which the log has every write.
    pub epoch: Epoch,
}

impl FileHead {
    /// Returns the chain of the write log to which the file belongs, on a standalone node or on a cluster member.
    pub fn any_chain(&self) -> Option<u64> {
        self.chain.or_else(|| self.log.as_ref()?.chain)
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The information in the header and footer of a complete file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileSummary {
    /// The header.
    pub head: FileHead,
    /// The position in the replication log up to which the file has all changes.
    pub position: Position,
    /// The total size of the frames.
    pub bytes: u64,
}

impl FileSummary {
    /// Returns a number that tells this file from the other files of its partition, and survives its encryption.
    pub fn stamp(&self) -> u32 {
        let FileHead { written_by, written_unix_ms, chain, .. } = self.head;
        let fields = [written_by.0, written_unix_ms, chain.unwrap_or(0), self.position.seq];

        crc32fast::hash(fields.map(u64::to_le_bytes).as_flattened())
    }
}

/// A writer for one partition file.
pub struct PartitionWriter {
    file: BufWriter<FileWriter>,
    bytes: u64,
    unsynced: u64,
    seals: Option<SealedFrames>,
}

fn damaged(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl PartitionWriter {
    /// Writes the header to the empty `file`. If `head` has a salt, frames are encrypted with a key derived from the
    /// data key `key`.
    pub fn new(file: FileWriter, head: &FileHead, key: Option<&SecretKey>) -> io::Result<PartitionWriter> {
        let mut file = BufWriter::with_capacity(1 << 18, file);
        file.write_all(FIRST)?;
        let bytes = serde_json::to_vec(head)?;
        write_framed(&mut file, &bytes)?;
        Ok(PartitionWriter { file, bytes: 0, unsynced: 0, seals: frames(key, head, &bytes)? })
    }

    /// Appends a frame, unless it is empty.
    pub fn add(&mut self, frame: &[u8]) -> io::Result<()> {
        if frame.is_empty() {
            return Ok(());
        }
        match &mut self.seals {
            Some(seals) => {
                let sealed = seals.seal(frame, false)?;
                self.write(&sealed)
            }
            None => self.write(frame),
        }
    }

    fn write(&mut self, frame: &[u8]) -> io::Result<()> {
        write_framed(&mut self.file, frame)?;
        self.bytes += frame.len() as u64;
        self.unsynced += frame.len() as u64;
        if self.unsynced >= SYNC_INTERVAL_BYTES {
            self.unsynced = 0;
            self.file.flush()?;
            self.file.get_ref().sync_and_release()?;
        }
        Ok(())
    }

    /// Adds a frame with a wrong checksum, so that reading fails at this point. Used for the copy of a damaged file.
    pub fn add_corrupt_frame(&mut self) -> io::Result<()> {
        let body = [0];
        self.file.write_all(&1u32.to_le_bytes())?;
        self.file.write_all(&(!crc32fast::hash(&body)).to_le_bytes())?;
        self.file.write_all(&body)?;
        self.bytes += 1;
        Ok(())
    }

    /// Syncs the file as it is, which leaves it invalid. Used for the copy of a damaged file.
    pub fn finish_without_footer(mut self) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync()
    }

    /// Returns the total size of the frames written so far, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the footer and syncs the file to disk.
    pub fn finish(self, position: Position) -> io::Result<()> {
        self.finish_unsynced(position)?.sync()
    }

    /// Writes the footer, and returns the file for the caller to sync.
    pub fn finish_unsynced(mut self, position: Position) -> io::Result<FileWriter> {
        if let Some(mut seals) = self.seals.take() {
            self.write(&seals.seal(&encode_position(position), true)?)?;
        }

        let mut foot = vec![0; 4];
        for number in [position.term, position.seq, self.bytes] {
            foot.extend_from_slice(&number.to_le_bytes());
        }
        let sum = crc32fast::hash(&foot);
        foot.extend_from_slice(&sum.to_le_bytes());
        foot.extend_from_slice(LAST);

        self.file.write_all(&foot)?;
        self.file.flush()?;
        Ok(self.file.get_ref().clone())
    }
}

/// Writes `body` behind its length and checksum.
pub fn write_framed(file: &mut impl Write, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(body.len()).ok().filter(|length| *length <= FRAME_BYTES_MAX);
    let length = length.ok_or_else(|| damaged("frame is too large"))?;
    file.write_all(&length.to_le_bytes())?;
    file.write_all(&crc32fast::hash(body).to_le_bytes())?;
    file.write_all(body)
}

/// Reads the next frame into `body`. Returns `false` at the start of the footer.
pub fn read_framed(file: &mut impl Read, bytes_max: u32, body: &mut Vec<u8>) -> io::Result<bool> {
    let mut word = [0; 4];
    file.read_exact(&mut word)?;
    let length = u32::from_le_bytes(word);
    if length == 0 {
        return Ok(false);
    }
    if length > bytes_max {
        return Err(damaged("invalid frame length"));
    }

    file.read_exact(&mut word)?;
    body.clear();
    // Grow the buffer as data is read, so that a corrupt length cannot cause a large allocation.
    if file.take(u64::from(length)).read_to_end(body)? < length as usize {
        return Err(damaged("unexpected end of file"));
    }

    match crc32fast::hash(body) == u32::from_le_bytes(word) {
        true => Ok(true),
        false => Err(damaged("frame checksum mismatch")),
    }
}

/// Returns the cipher for a file's frames, or `None` if the file is unencrypted.
fn frames(key: Option<&SecretKey>, head: &FileHead, bytes: &[u8]) -> io::Result<Option<SealedFrames>> {
    match (&head.salt, key) {
        (Some(salt), Some(key)) => key.frames(salt, bytes).map(Some),
        (Some(_), None) => Err(io::Error::other("the file is encrypted, but no key was provided")),
        (None, _) => Ok(None),
    }
}

fn encode_position(position: Position) -> Vec<u8> {
    [position.term.to_le_bytes(), position.seq.to_le_bytes()].concat()
}

/// Reads the header. Returns it both parsed and as raw bytes.
fn read_head(file: &mut impl Read) -> io::Result<(FileHead, Vec<u8>)> {
    let mut first = [0; FIRST.len()];
    file.read_exact(&mut first)?;
    if first != FIRST {
        return Err(damaged("not a dcache partition file"));
    }
    let mut head = Vec::new();
    read_framed(file, HEAD_BYTES_MAX, &mut head)?;
    Ok((serde_json::from_slice(&head)?, head))
}

/// Reads only the header of a file, which may be damaged elsewhere.
pub fn inspect_head(disk: &dyn Disk, path: &Path) -> io::Result<FileHead> {
    Ok(read_head(&mut disk.open(path)?)?.0)
}

/// Reads and validates a file's header and footer, without reading its frames.
pub fn inspect(disk: &dyn Disk, path: &Path) -> io::Result<FileSummary> {
    let mut file = disk.open(path)?;
    let (head, _) = read_head(&mut file)?;
    file.seek(SeekFrom::End(-(FOOT_BYTES as i64)))?;
    let mut foot = [0; FOOT_BYTES as usize];
    file.read_exact(&mut foot)?;
    let (numbers, rest) = foot.split_at(28);
    let (sum, last) = rest.split_at(4);
    if last != LAST || sum != crc32fast::hash(numbers).to_le_bytes() || numbers[..4] != [0; 4] {
        return Err(damaged("the footer is missing or corrupt"));
    }
    let number = |at: usize| numbers[at..at + 8].iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte));
    Ok(FileSummary { head, position: Position { term: number(4), seq: number(12) }, bytes: number(20) })
}

/// Returns whether `error` means that a file's contents are wrong, as opposed to a failure to read them.
pub fn is_corrupt(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// Turns an error for which [`is_corrupt`] is true, and no other, into `None`.
pub(super) fn unless_corrupt<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_corrupt(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// Reads a file on the machine's file system, like [`read_from`].
pub fn read(path: &Path, key: Option<&SecretKey>, show: impl FnMut(&FileHead, &[u8])) -> io::Result<()> {
    read_from(&LocalDisk, path, key, show)
}

/// Calls `show` for each frame in order. After an error, the frames already delivered must not be used.
pub fn read_from(
    disk: &dyn Disk,
    path: &Path,
    key: Option<&SecretKey>,
    mut show: impl FnMut(&FileHead, &[u8]),
) -> io::Result<()> {
    let known = inspect(disk, path)?;
    let mut file = BufReader::with_capacity(1 << 18, disk.open(path)?);
    let (head, head_bytes) = read_head(&mut file)?;
    let mut seals = frames(key, &head, &head_bytes)?;

    let mut bytes = 0;
    let mut frame = Vec::new();
    let mut is_ended = seals.is_none();
    while read_framed(&mut file, FRAME_BYTES_MAX, &mut frame)? {
        bytes += frame.len() as u64;
        let Some(seals) = &mut seals else {
            show(&head, &frame);
            continue;
        };

        let is_last = bytes == known.bytes;
        let text = seals.open(&mut frame, is_last)?;
        match is_last {
            true => is_ended = text == encode_position(known.position),
            false => show(&head, text),
        }
    }

    match bytes == known.bytes && is_ended {
        true => Ok(()),
        false => Err(damaged("part of the file is missing")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head() -> FileHead {
        FileHead {
            cluster: NodeId(7),
            partition: PartitionId(3),
            partitions: 16,
            generation: 2,
            written_by: Incarnation(9),
            written_unix_ms: 1,
            is_final: true,
            logical_time: 4,
            level: 3,
            rules: 5,
            keys: 0,
            chain: None,
            log: None,
            salt: None,
            copy_of: None,
        }
    }

    /// A replica wrote the sample while a script had changed `a` from `old` to `new`.
    #[test]
    fn stored_file_undoes_its_open_round() {
        use dcache_replication::effect::{Effect, decode_with_undo};

        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/partition-files/open-round.part");
        let mut values = Vec::new();
        let collect = |_: &FileHead, frame: &[u8]| {
            for (_, effect) in decode_with_undo(frame) {
                if let Effect::Set { key: b"a", value, .. } = effect {
                    values.push(value.to_vec());
                }
            }
        };

        read(&path, None, collect).expect("the file is intact");
        assert_eq!(values, [b"new", b"old"]);
    }

    #[test]
    fn file_round_trips_and_detects_corruption() {
        let dir = tempfile::tempdir().expect("a folder");
        let (path, cut) = (dir.path().join("3.part"), dir.path().join("cut"));
        for key in [None, SecretKey::of(&[7; 32])] {
            let head = FileHead { salt: key.as_ref().map(|_| SecretKey::salt()), ..head() };
            let position = Position { term: 5, seq: u64::MAX - 1 };
            let mut writer =
                PartitionWriter::new(LocalDisk.create(&path).expect("created"), &head, key.as_ref()).expect("created");
            let frames = [b"first".to_vec(), vec![7; 70_000], b"last".to_vec()];
            frames.iter().for_each(|frame| writer.add(frame).expect("written"));
            writer.add(b"").expect("nothing");
            writer.finish(position).expect("finished");
            let known = inspect(&LocalDisk, &path).expect("whole");
            assert_eq!((&known.head, known.position), (&head, position));
            let mut shown = Vec::new();
            read(&path, key.as_ref(), |_, frame| shown.push(frame.to_vec())).expect("whole");
            assert_eq!(shown, frames);

            let whole = std::fs::read(&path).expect("there");
            assert_eq!(whole.windows(5).any(|window| window == b"first"), key.is_none());
            assert_eq!(read(&path, None, |_, _| ()).is_ok(), key.is_none());
            let is_refused = |bytes: &[u8]| {
                std::fs::write(&cut, bytes).expect("written");
                read(&cut, key.as_ref(), |_, _| ()).is_err()
            };
            for length in [0, 5, 20, 100, 300, whole.len() / 2, whole.len() - 1] {
                assert!(is_refused(&whole[..length]), "{length}");
            }
            for place in [0, 16, 40, 200, 400, whole.len() - 90, whole.len() - 40, whole.len() - 20, whole.len() - 1] {
                let mut flipped = whole.clone();
                flipped[place] ^= 1;
                assert!(is_refused(&flipped), "{place}");
            }
        }
    }
}
