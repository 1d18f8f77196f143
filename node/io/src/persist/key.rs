//! Sources of the master key for encryption at rest: a file, an environment variable, or a command such as a KMS
//! client.

use super::seal::{KEY_BYTES, SecretKey};
use dcache_protocol::encoding::from_hex;
use std::fs;
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::time::{Duration, Instant};

/// Timeout for a key command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum number of bytes read from a key file or command. It is well above the length of a hex key and a newline.
const TEXT_BYTES_MAX: u64 = 4096;

/// The location of a hex-encoded master key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// `file:PATH`: a file that only its owner can access.
    File(PathBuf),
    /// `env:NAME`: an environment variable.
    Environment(String),
    /// `command:LINE`: the standard output of a shell command.
    Command(String),
}

impl FromStr for KeySource {
    type Err = String;

    fn from_str(text: &str) -> Result<KeySource, String> {
        match text.split_once(':') {
            Some(("file", path)) if !path.is_empty() => Ok(KeySource::File(path.into())),
            Some(("env", name)) if !name.is_empty() => Ok(KeySource::Environment(name.into())),
            Some(("command", line)) if !line.trim().is_empty() => Ok(KeySource::Command(line.into())),
            _ => Err("it says file:PATH, env:NAME or command:LINE".into()),
        }
    }
}

impl KeySource {
    /// Reads and decodes the key. The error is a message for the operator.
    pub fn read(&self) -> Result<SecretKey, String> {
        let (from, text) = match self {
            KeySource::File(path) => {
                let failed = |error| format!("{}: {error}", path.display());
                let mode = fs::metadata(path).map_err(failed)?.permissions().mode();
                if mode & 0o077 != 0 {
                    return Err(format!("{} can be read by others: chmod 600 {0}", path.display()));
                }
                let mut text = String::new();
                let file = fs::File::open(path).map_err(failed)?;
                file.take(TEXT_BYTES_MAX).read_to_string(&mut text).map_err(failed)?;
                (path.display().to_string(), text)
            }
            KeySource::Environment(name) => {
                (name.clone(), std::env::var(name).map_err(|error| format!("{name}: {error}"))?)
            }
            KeySource::Command(line) => (format!("{line:?}"), command_output(line)?),
        };
        let key = from_hex(text.trim()).and_then(|bytes| SecretKey::of(&bytes));
        let wanted = 2 * KEY_BYTES;
        key.ok_or_else(|| {
            format!("{from} has no key: {wanted} hexadecimal digits, as openssl rand -hex {KEY_BYTES} makes")
        })
    }
}

/// Runs a shell command and returns its standard output.
fn command_output(line: &str) -> Result<String, String> {
    let failed = |why: String| format!("{line:?}: {why}");
    let mut command = Command::new("sh");
    command.args(["-c", line]).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn().map_err(|error| failed(error.to_string()))?;
    let until = Instant::now() + COMMAND_TIMEOUT;
    // A key fits in the pipe buffer, so the command can exit before its output is read.
    let status = loop {
        match child.try_wait().map_err(|error| failed(error.to_string()))? {
            Some(status) => break status,
            None if Instant::now() < until => std::thread::sleep(POLL_INTERVAL),
            None => {
                let _ = child.kill();
                let _ = child.wait();
                return Err(failed(format!("no answer within {} s", COMMAND_TIMEOUT.as_secs())));
            }
        }
    };
    if !status.success() {
        return Err(failed(status.to_string()));
    }
    let mut text = String::new();
    let response = child.stdout.take().map(|out| out.take(TEXT_BYTES_MAX).read_to_string(&mut text));
    response.transpose().map_err(|error| failed(error.to_string()))?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_sources_return_key_or_clear_error() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("key");
        let text = "0f".repeat(KEY_BYTES);
        fs::write(&path, format!("{text}\n")).expect("written");
        let read = |text: String| text.parse::<KeySource>().and_then(|source| source.read());
        let file = format!("file:{}", path.display());
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("set");
        assert!(read(file.clone()).expect_err("readable by others").contains("chmod 600"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("set");
        let key = SecretKey::of(&[15; KEY_BYTES]);
        assert_eq!((read(file).ok(), read(format!("command:echo {text}")).ok()), (key.clone(), key));
        for (wrong, why) in [
            ("command:exit 3", "exit status: 3"),
            ("command:echo short", "64 hexadecimal digits"),
            ("env:DCACHE_NO_SUCH_KEY", "DCACHE_NO_SUCH_KEY"),
            ("key", "file:PATH"),
        ] {
            let error = read(wrong.into()).expect_err(wrong);
            assert!(error.contains(why), "{error}");
        }
    }
}
