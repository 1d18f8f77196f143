//! Recognizes append-only files, and finds the parts of one that Redis 7 or later has split across a directory.
//!
//! ```text
//! appendonlydir/appendonly.aof.manifest     file appendonly.aof.2.base.rdb seq 2 type b
//!                                           file appendonly.aof.2.incr.aof seq 2 type i
//! ```
//!
//! Any of these files may be gzipped, with `.gz` appended to its name.

use crate::import::source::{READ_BYTES, gzip, unreadable};
use dcache_app::error::{CliError, Result};
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_rdb::file::FileReader;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// Maximum size of a manifest.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// Returns the parts of the append-only file that `path` belongs to, oldest first. `path` can be the directory, the
/// manifest or one of the parts. Returns an empty list for any other file.
pub fn parts_of(path: &Path) -> Result<Vec<PathBuf>> {
    if path.is_dir() {
        let mut manifests = names_in(path)?;
        manifests.retain(|name| name.ends_with(".manifest") && !name.starts_with("temp-"));
        let [manifest] = &manifests[..] else {
            return Err(CliError::usage(format!("cannot import the directory {}", path.display()))
                .why(format!("an append-only directory has one manifest, but this one has {}", manifests.len()))
                .hint("pass a file in it; for a dcache snapshot, use dcache snapshot restore"));
        };
        return listed_in(&stored(path.join(manifest)));
    }

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = gzip::plain_name(&name);
    if name.ends_with(".manifest") {
        return listed_in(path);
    }

    let Some((prefix, ..)) = part_name(name) else { return Ok(Vec::new()) };
    let manifest = stored(path.with_file_name(format!("{prefix}.manifest")));
    if manifest.exists() {
        let parts = listed_in(&manifest)?;
        if parts.contains(&stored(path.with_file_name(name))) {
            return Ok(parts);
        }
        return Err(CliError::usage(format!("{} is not listed in {}", path.display(), manifest.display()))
            .hint("import the directory to get the current data, or pass --format to read only this file"));
    }

    let names = names_in(path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")))?;
    let mut parts: Vec<_> = names.iter().filter_map(|name| Some((part_name(name)?, name))).collect();
    parts.retain(|((other, ..), _)| *other == prefix);
    parts.sort();
    if parts.iter().filter(|((_, is_increment, _), _)| !is_increment).count() > 1 {
        return Err(CliError::usage(format!("cannot determine which files belong to {}", path.display()))
            .why(format!("there are several base files, and {} is missing", manifest.display()))
            .hint("copy the manifest too, or pass --format to read only this file"));
    }
    Ok(parts.into_iter().map(|(_, name)| stored(path.with_file_name(name))).collect())
}

/// Returns whether the first bytes of an RDB file mark it as the start of an append-only file.
pub fn is_preamble(begin: &[u8]) -> bool {
    let markers = [&b"aof-preamble\xc0\x01"[..], b"aof-base\xc0\x01"];
    markers.into_iter().any(|marker| begin.windows(marker.len()).any(|bytes| bytes == marker))
}

/// Returns whether commands follow the RDB data in the file at `path`.
pub fn has_commands(path: &Path) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let mut end = [0; 9];
    // An RDB file ends with 0xFF and a checksum, so most files need not be parsed to answer this.
    let has_end = file.seek(SeekFrom::End(-9)).and_then(|_| file.read_exact(&mut end)).is_ok();
    if !has_end || (end[0] == 0xFF && !end.ends_with(b"\r\n")) {
        return Ok(false);
    }

    file.rewind()?;
    let mut reader = FileReader::new();
    let mut buffer = vec![0; READ_BYTES];
    while !reader.is_over() {
        match reader.next_record() {
            Ok(Some(_)) => {}
            Ok(None) => match file.read(&mut buffer)? {
                0 => return Ok(false),
                length => reader.feed(&buffer[..length]),
            },
            // The import reports the damage.
            Err(_) => return Ok(false),
        }
    }

    let next = reader.unread().chain(file).read(&mut buffer)?;
    Ok(matches!(buffer[..next], [b'*' | b'#', ..]))
}

/// Splits a name such as `appendonly.aof.2.incr.aof` into its prefix, whether it is incremental, and its sequence
/// number.
fn part_name(name: &str) -> Option<(&str, bool, u64)> {
    let base = name.strip_suffix(".base.rdb").or(name.strip_suffix(".base.aof"));
    let (prefix, sequence) = base.or(name.strip_suffix(".incr.aof"))?.rsplit_once('.')?;
    Some((prefix, base.is_none(), sequence.parse().ok()?))
}

/// Returns `path`, or its gzipped version if only that exists.
fn stored(path: PathBuf) -> PathBuf {
    Some(path.with_added_extension("gz")).filter(|gzipped| !path.exists() && gzipped.exists()).unwrap_or(path)
}

/// Returns the distinct names of the files in `dir`, without any `.gz` suffix.
fn names_in(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    let failed = |error| unreadable(&dir.display().to_string(), &error);
    for entry in fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
        let plain = gzip::plain_name(&name);
        if plain == name || !dir.join(plain).exists() {
            names.push(plain.to_owned());
        }
    }
    Ok(names)
}

fn listed_in(manifest: &Path) -> Result<Vec<PathBuf>> {
    let name = manifest.display().to_string();
    let mut bytes = Vec::new();
    let read = gzip::open(manifest, 0).and_then(|file| file.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes));
    let length = read.map_err(|error| unreadable(&name, &error))?;

    let text = dcache_base::text::decode(&bytes).map_err(|error| unreadable(&name, &std::io::Error::other(error)))?;
    let files = parse_manifest(&text).filter(|_| (length as u64) < MANIFEST_BYTES_MAX);
    let files = files.ok_or_else(|| CliError::usage(format!("{name} is not the manifest of an append-only file")))?;
    Ok(files.into_iter().map(|file| stored(manifest.with_file_name(file))).collect())
}

/// Returns the base file and the incremental files of a manifest, or `None` if it is invalid.
fn parse_manifest(text: &str) -> Option<Vec<OsString>> {
    let mut files = Vec::new();
    let mut parser = Parser::new(Limits::default());

    for line in text.lines().filter(|line| !line.trim().is_empty() && !line.starts_with('#')) {
        // A line has the quotes and escapes of an inline command.
        let line = format!(" {line}\n");
        let Ok(Progress::Request { .. }) = parser.parse(line.as_bytes()) else { return None };
        let words: Vec<&[u8]> = parser.args(line.as_bytes()).iter().collect();
        let field = |name: &[u8]| words.chunks(2).find(|pair| pair[0] == name)?.get(1).copied();

        let file = field(b"file").filter(|file| !file.contains(&b'/'))?;
        let file = OsString::from_vec(file.to_vec());
        match field(b"type")? {
            b"b" => files.insert(0, file),
            b"i" => files.push(file),
            // A history file is superseded by the base file.
            b"h" => {}
            _ => return None,
        }
    }

    Some(files).filter(|files| !files.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_lists_the_base_file_first() {
        let text = "file a.1.incr.aof seq 1 type h\nfile a.2.incr.aof seq 2 type i startoffset 9\n\
            file \"a b.2.base.rdb\" seq 2 type b\n";
        assert_eq!(parse_manifest(text), Some(vec!["a b.2.base.rdb".into(), "a.2.incr.aof".into()]));

        let escaped = r#"seq 1 type i file "donn\xc3\xa9es \"a\".aof""#;
        assert_eq!(parse_manifest(escaped), Some(vec!["données \"a\".aof".into()]));

        for invalid in ["", "hello", "file ../a seq 1 type b", "file a seq 1 type x", r#"file "..\x2fa" seq 1 type b"#]
        {
            assert_eq!(parse_manifest(invalid), None, "{invalid}");
        }
    }
}
