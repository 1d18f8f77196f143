//! The address of a source server: `redis://USER:PASSWORD@HOST:PORT`, or `rediss://` for TLS.

use super::connections::{TEMPORARY_ERRORS, error_code};
use crate::args::Import;
use dcache_app::auth::secret;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_client::{Data, Error as ClientError, HandshakeError, Tls, TlsFiles, Value};
use percent_encoding::percent_decode_str;
use std::time::Duration;

const PORT: u16 = 6379;

/// The address, login and TLS settings of the server to import from.
#[derive(Clone)]
pub struct SourceServer {
    /// The server's `HOST:PORT`, without credentials.
    pub name: String,
    /// The optional user name, and the password.
    login: Option<(Option<String>, String)>,
    tls: Option<Tls>,
}

impl SourceServer {
    /// Parses the source argument as a server URL. Returns `None` if it names a file.
    pub fn named(args: &Import) -> Result<Option<SourceServer>> {
        let Some((scheme, rest)) = args.file.to_str().and_then(|text| text.split_once("://")) else { return Ok(None) };
        let is_tls = match &*scheme.to_ascii_lowercase() {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            // A file path may also contain `://`.
            _ if args.file.exists() => return Ok(None),
            _ => return Err(CliError::usage(format!("cannot import from {scheme}:// URLs")).hint(FORM)),
        };

        let (login, place) = rest.rsplit_once('@').map_or((None, rest), |(login, place)| (Some(login), place));
        let (address, path) = place.split_once('/').unwrap_or((place, ""));
        if !path.is_empty() {
            let error =
                CliError::usage(format!("the path /{path} is not supported: all databases are imported by default"));
            return Err(error.hint("to import only some databases, pass --database 3"));
        }
        let name = with_port(address)
            .ok_or_else(|| CliError::usage(format!("{address:?} is not a valid HOST:PORT")).hint(FORM))?;

        let mut login = match login {
            None | Some("") => None,
            Some(login) => {
                // Without a colon, redis-cli treats the text as the user name.
                let (user, password) = login.split_once(':').unwrap_or((login, ""));
                let decoded = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
                Some((Some(decoded(user)).filter(|user| !user.is_empty()), decoded(password)))
            }
        };
        if let Some(file) = &args.source_password_file {
            login = Some((login.and_then(|(user, _)| user), secret::from_file(file)?));
        }

        let identity = args.source_cert.clone().zip(args.source_cert_key.clone());
        let files = TlsFiles { ca: args.source_cacert.clone(), identity };
        if !is_tls && files != TlsFiles::default() {
            return Err(CliError::usage(format!(
                "--source-cacert and --source-cert need TLS, but {scheme}:// is unencrypted"
            ))
            .hint(format!("use rediss://{name}")));
        }
        let tls = is_tls.then(|| Tls::new(&files)).transpose()?;

        Ok(Some(SourceServer { name, login, tls }))
    }

    /// Opens an authenticated connection to the server.
    pub async fn connect(&self, timeout: Duration) -> Result<Data> {
        let data = Data::connect_by(std::slice::from_ref(&self.name), timeout, self.tls.as_ref()).await;
        let mut data = data.map_err(|error| self.away(&error))?;
        if let Some((user, password)) = &self.login {
            let args = [Some("AUTH"), user.as_deref(), Some(password)];
            let args: Vec<&str> = args.into_iter().flatten().collect();
            self.request(&mut data, &args).await?;
        }
        self.request(&mut data, &["PING"]).await?;
        Ok(data)
    }

    /// Sends a command and returns its reply. An error reply becomes an error that names the source server.
    async fn request(&self, data: &mut Data, args: &[&str]) -> Result<Value> {
        match data.call(args).await.map_err(|error| self.away(&error.of_read()))? {
            Value::Error(text) => Err(self.refused(args[0], &text)),
            value => Ok(value),
        }
    }

    /// Returns the error for a `command` that the server has rejected with `text`.
    pub fn refused(&self, command: &str, text: &str) -> CliError {
        let error = CliError::failed(format!("{} rejected {command}", self.name)).why(text);
        match error_code(text) {
            code if TEMPORARY_ERRORS.contains(&code) => CliError { exit: Exit::Unreachable, ..error },
            "NOAUTH" | "WRONGPASS" => CliError { exit: Exit::Auth, ..error }
                .hint("pass the source's credentials: redis://USER@HOST:PORT with --source-password-file FILE"),
            "NOPERM" => CliError { exit: Exit::Auth, ..error }.hint(
                "grant the source user: ~* +@read +@connection +info +psync +replconf +cluster|nodes; for \
                 --switch also +client|pause +client|unpause",
            ),
            _ => error,
        }
    }

    /// Returns the error for a failed connection.
    pub fn away(&self, error: &ClientError) -> CliError {
        let hint = match error {
            ClientError::TlsHandshake { why: HandshakeError::UnknownAuthority, .. } => {
                Some("pass its CA: --source-cacert FILE")
            }
            ClientError::TlsHandshake { why: HandshakeError::Refused(_), .. } | ClientError::Lost { .. }
                if self.tls.is_some() =>
            {
                Some("if the source requires a client certificate, pass --source-cert FILE --source-cert-key FILE")
            }
            _ => None,
        };

        let error = CliError::from(error.clone());
        let hints = hint.into_iter().map(String::from).collect();
        CliError { message: format!("source {}: {}", self.name, error.message), hints, ..error }
    }
}

const FORM: &str = "use redis://HOST:PORT, or rediss://HOST:PORT for TLS";

/// Normalizes `HOST`, `HOST:PORT`, `[IPV6]` or `[IPV6]:PORT` by adding the default port. Returns `None` if the address
/// is invalid.
fn with_port(address: &str) -> Option<String> {
    let (host, port) = match address.rfind(':') {
        Some(at) if !address.ends_with(']') => (&address[..at], address[at + 1..].parse().ok()?),
        _ => (address, PORT),
    };
    let is_host = !host.is_empty() && !host.contains(['/', ' ']) && (!host.contains(':') || host.starts_with('['));
    (is_host && port > 0).then(|| format!("{host}:{port}"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use clap::{Args, Command, FromArgMatches};

    fn server(url: &str) -> Result<Option<SourceServer>> {
        let matches = Import::augment_args(Command::new("import")).get_matches_from(["import", url]);
        let import = Import::from_arg_matches(&matches).unwrap();
        SourceServer::named(&import)
    }

    #[test]
    fn parses_redis_urls() {
        let of = |url: &str| server(url).unwrap().map(|server| (server.name, server.login));
        let login = |user: Option<&str>, password: &str| Some((user.map(str::to_owned), password.to_owned()));
        assert_eq!(of("redis://old"), Some(("old:6379".into(), None)));
        assert_eq!(of("REDIS://old:7000/"), Some(("old:7000".into(), None)));
        assert_eq!(of("redis://:p%40ss@10.0.0.1:1"), Some(("10.0.0.1:1".into(), login(None, "p@ss"))));
        assert_eq!(of("valkey://ada:a:b@[::1]:7"), Some(("[::1]:7".into(), login(Some("ada"), "a:b"))));
        assert_eq!(of("redis://[::1]"), Some(("[::1]:6379".into(), None)));
        assert_eq!(of("dump.rdb"), None);
        for wrong in ["redis://", "redis://old:x", "redis://old:0", "redis://::1", "http://old", "redis://old/3"] {
            assert_eq!(server(wrong).err().map(|error| error.exit), Some(Exit::Usage), "{wrong}");
        }
    }
}
