//! Reads directives from `redis.conf` files and from `redis-server` arguments.
//!
//! Errors never quote a value, because it may be a password.

use crate::config::acl_file::unquoted;
use dcache_base::error::ConfigError;
use dcache_base::text::decode_lossy;
use dcache_protocol::glob::{self, Case};
use std::io::Read;
use std::path::{Path, PathBuf};

const FILE_BYTES_MAX: u64 = 4 << 20;

/// Limits on `include`: its depth, and the number of files in total.
const DEPTH_MAX: usize = 16;
const FILES_MAX: usize = 1000;

/// Limits on all files together. Redis's annotated example has about 110 kB and 70 directives.
const TOTAL_BYTES_MAX: usize = 16 << 20;
const DIRECTIVES_MAX: usize = 50_000;

/// One line of configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// The name, in lower case.
    pub name: String,
    /// The arguments, without quotes.
    pub args: Vec<String>,
    /// The file and line, for messages.
    pub place: String,
}

/// Collects directives in order, and follows `include`.
#[derive(Default)]
pub struct Reader {
    pub directives: Vec<Directive>,
    /// The directory that `dir` has selected so far. Relative paths start there.
    pub dir: PathBuf,
    /// The file that was named at the start, as opposed to its includes.
    pub main_file: Option<PathBuf>,
    files: usize,
    bytes: usize,
}

impl Reader {
    /// Reads the arguments of `redis-server`: an optional file, then `--name value...` for each further directive.
    pub fn read_args(&mut self, args: &[String]) -> Result<(), ConfigError> {
        let mut args = args.iter().peekable();
        if let Some(file) = args.next_if(|arg| !arg.starts_with('-')) {
            self.read_file(Path::new(file), 0)?;
        }
        while let Some(arg) = args.next() {
            let place = "command line";
            let Some(line) = arg.strip_prefix("--") else {
                let why = if arg == "-" { "stdin cannot be read again at a restart" } else { "expected --NAME" };
                return Err(ConfigError::usage(format!("{place}: {why}")).hint("redis-server [FILE] [--NAME VALUE]..."));
            };
            // Manifests often pass a name and its value as one argument.
            let mut directive = parse_line(line, place)?;
            if directive.args.is_empty() && !["save", "sentinel"].contains(&&*directive.name) {
                directive.args.extend(args.next().cloned());
            }
            while let Some(value) = args.next_if(|arg| !arg.starts_with("--")) {
                directive.args.push(value.clone());
            }
            if directive.name == "save" && directive.args.is_empty() {
                directive.args.push(String::new());
            }
            self.add(directive, 0)?;
        }
        Ok(())
    }

    pub fn read_file(&mut self, path: &Path, depth: usize) -> Result<(), ConfigError> {
        self.files += 1;
        if depth > DEPTH_MAX || self.files > FILES_MAX {
            return Err(ConfigError::usage(format!("cannot include {}", path.display()))
                .why(format!("the includes form a loop, or exceed {DEPTH_MAX} levels or {FILES_MAX} files")));
        }

        if depth == 0 && self.main_file.is_none() {
            self.main_file = std::path::absolute(path).ok();
        }

        let text = contents_of(path)?;
        self.bytes += text.len();
        if self.bytes > TOTAL_BYTES_MAX {
            return Err(unreadable(path, "the configuration and its includes are larger than 16 MiB in total"));
        }

        split_lines(path, &text)?.iter().try_for_each(|(line, place)| self.add(parse_line(line, place)?, depth))
    }

    fn add(&mut self, directive: Directive, depth: usize) -> Result<(), ConfigError> {
        if self.directives.len() >= DIRECTIVES_MAX {
            let place = &directive.place;
            return Err(ConfigError::usage(format!(
                "{place}: there are more than {DIRECTIVES_MAX} directives in total"
            )));
        }

        match (&*directive.name, &directive.args[..]) {
            ("dir", [dir]) => self.dir.push(dir),
            ("include", [pattern]) => {
                matching(&self.dir.join(pattern))?.iter().try_for_each(|path| self.read_file(path, depth + 1))?;
            }
            _ => {}
        }
        self.directives.push(directive);
        Ok(())
    }
}

/// Returns the lines of a file that are neither blank nor comments, each with its place.
pub fn lines_of(path: &Path) -> Result<Vec<(String, String)>, ConfigError> {
    split_lines(path, &contents_of(path)?)
}

fn unreadable(path: &Path, why: &str) -> ConfigError {
    ConfigError::usage(format!("cannot read {}", path.display())).why(why)
}

fn contents_of(path: &Path) -> Result<String, ConfigError> {
    let failed = |why: &str| unreadable(path, why);
    let mut bytes = Vec::new();
    let read = std::fs::File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if read.map_err(|error| failed(&error.to_string()))? as u64 > FILE_BYTES_MAX {
        return Err(failed("the file is larger than 4 MiB"));
    }

    // Comments may be in any encoding.
    let text = decode_lossy(&bytes);
    if text.contains('\0') {
        return Err(failed("the file is binary, or UTF-16 without a byte order mark; save it as UTF-8"));
    }
    Ok(text.into_owned())
}

fn split_lines(path: &Path, text: &str) -> Result<Vec<(String, String)>, ConfigError> {
    let text = text.replace("\r\n", "\n");
    // Files that were concatenated can have a byte order mark on any line.
    let lines = text.split(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}').trim_ascii()).zip(1..);
    let with_place = |(line, number): (&str, u32)| match line.contains(char::REPLACEMENT_CHARACTER) {
        true => Err(unreadable(path, &format!("line {number} is not valid UTF-8"))),
        false => Ok((line.to_owned(), format!("{}, line {number}", path.display()))),
    };

    let lines = lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#'));
    if lines.clone().count() > DIRECTIVES_MAX {
        return Err(unreadable(path, &format!("the file has more than {DIRECTIVES_MAX} directives")));
    }
    lines.map(with_place).collect()
}

fn parse_line(line: &str, place: &str) -> Result<Directive, ConfigError> {
    let failed = |why: &str| ConfigError::usage(format!("{place}: {why}"));
    let words = unquoted(line).map_err(|why| failed(&why))?.into_iter().map(String::from_utf8);
    let mut args: Vec<String> = words.collect::<Result<_, _>>().map_err(|_| failed("a value is not valid UTF-8"))?;
    let name = if args.is_empty() { String::new() } else { args.remove(0).to_ascii_lowercase() };
    match name.chars().find(|letter| !letter.is_ascii_alphanumeric() && !"-_.".contains(*letter)) {
        Some(letter) => Err(failed(&format!("unexpected {letter:?}; expected a name, a space and a value"))),
        None => Ok(Directive { name, args, place: place.into() }),
    }
}

/// Expands wildcards in the last component of a path.
fn matching(pattern: &Path) -> Result<Vec<PathBuf>, ConfigError> {
    let has_wildcard = |text: &[u8]| text.iter().any(|byte| b"*?[".contains(byte));
    let dir = pattern.parent().unwrap_or(pattern);
    let name = pattern.file_name().unwrap_or_default().as_encoded_bytes();
    if !has_wildcard(name) || (!dir.exists() && has_wildcard(dir.as_os_str().as_encoded_bytes())) {
        return Ok(vec![pattern.into()]);
    }

    let list = std::fs::read_dir(Path::new(".").join(dir)).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
    let entries = match list {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        list => list.map_err(|error| ConfigError::usage(format!("cannot list {}: {error}", dir.display())))?,
    };

    let is_match = |file: &[u8]| !file.starts_with(b".") && glob::matches(name, file, Case::Sensitive);
    let found = entries.iter().filter(|entry| is_match(entry.file_name().as_encoded_bytes()));
    Ok(found.map(std::fs::DirEntry::path).collect::<std::collections::BTreeSet<_>>().into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn includes_are_bounded_in_total() -> std::io::Result<()> {
        for text in ["hz 1\n".repeat(10_000), "#".repeat(1 << 20)] {
            let file = tempfile::NamedTempFile::new()?;
            std::fs::write(&file, text)?;

            let args = vec![format!("--include {}", file.path().display()); 20];
            let error = Reader::default().read_args(&args).expect_err("too large");

            assert!(format!("{error:?}").contains("in total"), "{error:?}");
        }
        Ok(())
    }
}
