//! Transparent decompression of gzip input, including files with several members.
//!
//! A member's checksum follows its data. A regular file is therefore read once before the import, so that a damaged one
//! writes nothing. Damage in a pipe is reported when it is reached.

use super::unreadable;
use dcache_app::error::{CliError, Result};
use dcache_app::output::quoted;
use flate2::read::MultiGzDecoder;
use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

const MAGIC: &[u8] = b"\x1f\x8b";

pub type Input = Box<dyn Read + Send>;

/// Returns the contents of `input`, decompressed if necessary.
pub fn decoded(mut input: Input) -> io::Result<Input> {
    let start = start_of(&mut input)?;
    let is_compressed = start == MAGIC;
    let input: Input = Box::new(Cursor::new(start).chain(input));
    Ok(if is_compressed { Box::new(Decoder(MultiGzDecoder::new(input))) } else { input })
}

/// Opens a file at offset `at` of its decompressed contents. A pipe can only be opened at 0.
pub fn open(path: &Path, at: u64) -> io::Result<Input> {
    let mut file = File::open(path)?;
    if at > 0 && !is_compressed(path) {
        file.seek(SeekFrom::Start(at))?;
        return Ok(Box::new(file));
    }
    let mut input = decoded(Box::new(file))?;
    skip(&mut input, at)?;
    Ok(input)
}

/// Returns whether the regular file at `path` can be read and starts like gzip data.
pub fn is_compressed(path: &Path) -> bool {
    File::open(path).and_then(|mut file| start_of(&mut file)).is_ok_and(|start| start == MAGIC)
}

/// Returns the decompressed length of a regular file, after verifying its checksums.
pub fn verified_length(path: &Path) -> Result<u64> {
    let name = path.display().to_string();
    let length = match is_compressed(path) {
        true => open(path, 0).and_then(|mut input| skip(&mut input, u64::MAX)),
        false => path.metadata().map(|facts| facts.len()),
    };
    length.map_err(|error| match is_damage(&error) {
        true => CliError::usage(format!("cannot import {name}")).why(error).hint(format!(
            "nothing was imported; copy the file again, or import its readable part: gzip -dc {} | dcache import -",
            quoted(&name)
        )),
        false => unreadable(&name, &error),
    })
}

/// Returns a file's name without the `.gz` suffix.
pub fn plain_name(name: &str) -> &str {
    name.strip_suffix(".gz").unwrap_or(name)
}

/// Returns whether a read failed because of invalid gzip data.
pub fn is_damage(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<Damage>())
}

fn start_of(input: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut start = Vec::new();
    input.take(MAGIC.len() as u64).read_to_end(&mut start).map(|_| start)
}

fn skip(input: &mut dyn Read, bytes: u64) -> io::Result<u64> {
    io::copy(&mut input.take(bytes), &mut io::sink())
}

/// A decoder whose errors distinguish invalid data from a failed read.
struct Decoder(MultiGzDecoder<Input>);

impl Read for Decoder {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        self.0.read(to).map_err(|error| match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::InvalidInput | ErrorKind::InvalidData => {
                io::Error::other(Damage(error))
            }
            _ => error,
        })
    }
}

#[derive(Debug)]
struct Damage(io::Error);

impl std::fmt::Display for Damage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0.kind() {
            ErrorKind::UnexpectedEof => f.write_str("the gzip data is truncated"),
            _ => write!(f, "the gzip data is corrupt ({})", self.0),
        }
    }
}

impl std::error::Error for Damage {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::source::ImportSource;

    #[test]
    fn resuming_counts_decompressed_bytes() -> io::Result<()> {
        let mut file = tempfile::NamedTempFile::new()?;
        for member in [b"abc", b"def"] {
            io::copy(&mut flate2::read::GzEncoder::new(&member[..], flate2::Compression::fast()), &mut file)?;
        }
        assert_eq!(verified_length(file.path()).ok(), Some(6));
        assert_eq!(io::read_to_string(open(file.path(), 4)?)?, "ef");
        Ok(())
    }

    #[test]
    fn foreign_data_is_rejected_before_its_end() -> io::Result<()> {
        for suffix in [".rdb.gz", ".csv.gz"] {
            let mut file = tempfile::NamedTempFile::with_suffix(suffix)?;
            let zeros = io::repeat(0).take(1 << 16);
            let length = io::copy(&mut flate2::read::GzEncoder::new(zeros, flate2::Compression::fast()), &mut file)?;
            file.as_file().set_len(length - 1)?;

            let error = ImportSource::open(file.path(), None).expect_err("not importable");

            assert!(error.why.is_some_and(|why| !why.contains("truncated")));
        }
        Ok(())
    }
}
