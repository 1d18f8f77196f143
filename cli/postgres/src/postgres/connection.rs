//! Opens a connection and runs simple queries on it. After an error other than the server's, it must be dropped.

use super::authentication::Login;
use super::settings::CREATE_ROLE;
use super::tls::{SslMode, channel_binding};
use super::{Host, PgError, Settings, SqlState};
use bytes::{Buf, BytesMut};
use dcache_app::error::CliError;
use dcache_app::exit::Exit;
use fallible_iterator::FallibleIterator;
use postgres_protocol::message::backend::{DataRowBody, Header, Message};
use postgres_protocol::message::frontend;
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::{TcpStream, UnixStream};

/// Time after which a server that does not answer a query counts as unreachable.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Size of one read.
const READ_BYTES: usize = 64 << 10;

/// The longest message that PostgreSQL can send. A message holds a whole row.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// The tag of `CopyBothResponse`, which `postgres-protocol` does not parse.
const COPY_BOTH_TAG: u8 = b'W';

/// Makes the text of values and the behaviour of queries independent of the role's and the database's settings.
const SESSION_SETUP: &str = "SET search_path = pg_catalog; SET DateStyle = ISO; SET TimeZone = UTC; \
    SET IntervalStyle = postgres; SET extra_float_digits = 3; SET bytea_output = hex; SET synchronous_commit = off; \
    SELECT set_config('client_encoding', 'SQL_ASCII', false) WHERE getdatabaseencoding() = 'SQL_ASCII'; \
    SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ('idle_session_timeout', 'transaction_timeout')";

trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Query,
    /// Logical replication. Such a connection also runs queries.
    Replication,
}

/// The columns of a result row, as text.
pub type Row = Vec<Option<String>>;

pub struct Connection {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
}

pub(super) struct Reader {
    half: ReadHalf<Box<dyn Transport>>,
    buffer: BytesMut,
}

pub(super) struct Writer(WriteHalf<Box<dyn Transport>>);

impl Connection {
    /// Connects to `host` and logs in.
    pub async fn open(settings: &Settings, host: &Host, mode: Mode) -> Result<Connection, PgError> {
        let open = async {
            let uses_tls = settings.tls.mode != SslMode::Disable && !host.is_socket();

            match Connection::log_in(settings, host, mode, uses_tls).await {
                // Like libpq, `prefer` tries again without TLS, which `pg_hba.conf` may treat differently.
                Err(error) if uses_tls && settings.tls.mode == SslMode::Prefer && may_be_due_to_tls(&error) => {
                    Connection::log_in(settings, host, mode, false).await.map_err(|_| error)
                }
                result => result,
            }
        };

        let mut connection = within(settings.connect_timeout, open).await?;
        connection.query(SESSION_SETUP).await?;

        // A query that this client has given up on must not keep its server process.
        let timeout = if mode == Mode::Query { QUERY_TIMEOUT } else { Duration::ZERO };
        connection.query(&format!("SET statement_timeout = {}", timeout.as_millis())).await?;
        Ok(connection)
    }

    async fn log_in(settings: &Settings, host: &Host, mode: Mode, uses_tls: bool) -> Result<Connection, PgError> {
        let password = settings.password(host).map_err(|error| {
            PgError::Security(error.why.map_or(error.message.clone(), |why| format!("{}: {why}", error.message)))
        })?;

        let (transport, binding) = connect(settings, host, uses_tls).await?;
        let (reading, writing) = tokio::io::split(transport);
        let mut reader = Reader { half: reading, buffer: BytesMut::new() };
        let mut writer = Writer(writing);

        let mut parameters = vec![
            ("user", settings.user.as_str()),
            ("database", &settings.database),
            ("application_name", &settings.application_name),
            ("client_encoding", "UTF8"),
        ];
        parameters.extend(settings.options.as_deref().map(|options| ("options", options)));
        parameters.extend((mode == Mode::Replication).then_some(("replication", "database")));
        writer.send(|out| frontend::startup_message(parameters, out)).await?;

        Login { reader: &mut reader, writer: &mut writer, settings, password: password.as_deref(), binding }
            .run()
            .await?;
        while !matches!(reader.next().await?, Message::ReadyForQuery(_)) {}

        Ok(Connection { reader, writer })
    }

    /// Runs `sql`, and returns its rows.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>, PgError> {
        within(QUERY_TIMEOUT, self.query_without_timeout(sql)).await
    }

    /// Like [`Connection::query`], for a command that waits for other sessions.
    pub async fn query_without_timeout(&mut self, sql: &str) -> Result<Vec<Row>, PgError> {
        self.writer.send(|out| frontend::query(sql, out)).await?;
        let mut rows = Vec::new();

        loop {
            match self.reader.next().await {
                Ok(Message::DataRow(row)) => rows.push(columns_of(&row)?),
                Ok(Message::ReadyForQuery(_)) => return Ok(rows),
                Ok(_) => {}
                Err(error) => return Err(self.recover_from(error).await),
            }
        }
    }

    /// Returns the first column of the first row. Fails if there is none, or if it is NULL.
    pub async fn value(&mut self, sql: &str) -> Result<String, PgError> {
        let value = self.query(sql).await?.into_iter().flatten().next().flatten();
        value.ok_or_else(|| PgError::invalid("an empty result"))
    }

    /// Returns the rows of `sql` as structs, whose fields have the names of its columns.
    pub async fn rows<T: DeserializeOwned>(&mut self, sql: &str) -> Result<Vec<T>, PgError> {
        let json = self.value(&format!("SELECT coalesce(json_agg(result), '[]') FROM ({sql}) result")).await?;
        serde_json::from_str(&json).map_err(PgError::invalid)
    }

    /// Like [`Connection::rows`], for a query that returns one row.
    pub async fn row<T: DeserializeOwned>(&mut self, sql: &str) -> Result<T, PgError> {
        self.rows(sql).await?.pop().ok_or_else(|| PgError::invalid("an empty result"))
    }

    /// Sends a command that starts a replication stream, and waits for it to start.
    pub(super) async fn start_copy(&mut self, command: &str) -> Result<(), PgError> {
        self.writer.send(|out| frontend::query(command, out)).await?;

        let started = async {
            loop {
                let (tag, length) = self.reader.fill().await?;
                if tag == COPY_BOTH_TAG {
                    self.reader.buffer.advance(length);
                    return Ok(());
                }
                self.reader.next().await?;
            }
        };
        within(QUERY_TIMEOUT, started).await
    }

    /// Skips to the end of a failed query, so that the connection can run the next one.
    async fn recover_from(&mut self, error: PgError) -> PgError {
        if matches!(error, PgError::Server { .. }) {
            while self.reader.next().await.is_ok_and(|message| !matches!(message, Message::ReadyForQuery(_))) {}
        }
        error
    }

    /// Closes the connection without causing a warning in the server's log.
    pub async fn close(mut self) {
        let terminate = |out: &mut BytesMut| {
            frontend::terminate(out);
            Ok(())
        };
        let _ = within(QUERY_TIMEOUT, self.writer.send(terminate)).await;
    }
}

impl Reader {
    /// Returns the next message, or the server's error. It is cancel safe.
    pub async fn next(&mut self) -> Result<Message, PgError> {
        let (_, length) = self.fill().await?;
        let message = Message::parse(&mut self.buffer)?;

        // The memory of a large row must not outlive it.
        if length > 16 * READ_BYTES {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }

        match message {
            Some(Message::ErrorResponse(body)) => Err(PgError::from_response(&body)),
            message => message.ok_or_else(|| PgError::invalid("an incomplete message")),
        }
    }

    /// Returns whether [`Reader::next`] would return without reading from the socket.
    pub fn has_message(&self) -> bool {
        matches!(self.buffered(), Ok(Some(_)))
    }

    /// Returns the tag and the length of the first message, if all of it is in the buffer.
    fn buffered(&self) -> Result<Option<(u8, usize)>, PgError> {
        let Some(header) = Header::parse(&self.buffer)? else { return Ok(None) };
        let length = header.len() as usize + 1;

        // Text from another kind of server looks like a huge message.
        let is_row = matches!(header.tag(), b'd' | b'D');
        if length > if is_row { MESSAGE_BYTES_MAX } else { 16 * READ_BYTES } {
            return Err(PgError::invalid("this is not PostgreSQL's protocol"));
        }
        Ok((self.buffer.len() >= length).then_some((header.tag(), length)))
    }

    async fn fill(&mut self) -> Result<(u8, usize), PgError> {
        loop {
            if let Some(first) = self.buffered()? {
                return Ok(first);
            }

            self.buffer.reserve(READ_BYTES);
            if self.half.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the server closed the connection").into());
            }
        }
    }
}

impl Writer {
    /// Sends the message that `encode` writes.
    pub async fn send(&mut self, encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<(), PgError> {
        let mut message = BytesMut::new();
        encode(&mut message)?;

        self.0.write_all(&message).await?;
        Ok(self.0.flush().await?)
    }
}

impl PgError {
    /// Describes a failure of [`Connection::open`], with its fix.
    pub fn explain(self, settings: &Settings, host: &Host) -> CliError {
        let Settings { user, database, .. } = settings;

        let (exit, hint) = match &self {
            error if error.is(SqlState::InvalidPassword) => (Exit::Auth, settings.password_hint()),
            PgError::NoPassword => (Exit::Auth, settings.password_hint()),
            PgError::Server { message, .. } if message.contains("pg_hba.conf") => (
                Exit::Auth,
                format!("add a line to pg_hba.conf, and reload: host {database} {user} ADDRESS scram-sha-256"),
            ),
            error if error.is(SqlState::InvalidAuthorization) => {
                (Exit::Auth, "check the user in the URL; its role must exist, and have LOGIN and REPLICATION".into())
            }
            error if error.is(SqlState::InsufficientPrivilege) => {
                let [database, user] = [database, user].map(|name| super::escape_identifier(name));
                (Exit::Auth, format!("GRANT CONNECT ON DATABASE {database} TO {user};"))
            }
            error if error.is(SqlState::InvalidCatalogName) => {
                (Exit::NotFound, "correct the database in the URL".into())
            }
            PgError::Security(_) => {
                (Exit::Auth, "check the TLS parameters in the URL; see dcache help postgres".into())
            }
            _ => (Exit::Unreachable, "check the host and the port in the URL, and that PostgreSQL is running".into()),
        };

        // The server does not reveal whether a role exists.
        let may_lack_role = self.is(SqlState::InvalidPassword) || matches!(self, PgError::NoPassword);
        let mut error = CliError::new(exit, format!("cannot connect to PostgreSQL at {host}")).why(self).hint(hint);

        if may_lack_role {
            error = error.hint(format!("if the role {user} does not exist yet, create it; for example: {CREATE_ROLE}"));
        }
        error
    }
}

fn may_be_due_to_tls(error: &PgError) -> bool {
    matches!(error, PgError::Security(_)) || error.is(SqlState::InvalidAuthorization)
}

/// Opens the socket. Also returns the hash of the server's certificate, if SCRAM can be bound to it.
async fn connect(
    settings: &Settings,
    host: &Host,
    uses_tls: bool,
) -> Result<(Box<dyn Transport>, Option<Vec<u8>>), PgError> {
    if host.is_socket() {
        let stream = UnixStream::connect(format!("{}/.s.PGSQL.{}", host.name, host.port)).await?;
        return Ok((Box::new(stream), None));
    }

    let mut stream = TcpStream::connect((host.address.as_deref().unwrap_or(&host.name), host.port)).await?;
    stream.set_nodelay(true)?;
    if !uses_tls {
        return Ok((Box::new(stream), None));
    }

    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    stream.write_all(&request).await?;

    // Reading a single byte ensures that nothing sent before the handshake passes for encrypted.
    match stream.read_u8().await? {
        b'S' => {}
        b'N' if settings.tls.mode == SslMode::Prefer => return Ok((Box::new(stream), None)),
        b'N' => return Err(PgError::Security("sslmode requires TLS, but the server does not offer it".into())),
        _ => return Err(PgError::invalid("this is not PostgreSQL's protocol")),
    }

    let stream = settings.tls.handshake(&host.name, stream).await?;
    let binding = channel_binding(&stream).filter(|_| settings.tls.allows_binding);
    Ok((Box::new(stream), binding))
}

fn columns_of(row: &DataRowBody) -> Result<Row, PgError> {
    let text = |range| String::from_utf8_lossy(&row.buffer()[range]).into_owned();
    Ok(row.ranges().map(|range| Ok(range.map(text))).collect()?)
}

/// Fails if `work` takes longer than `timeout`.
pub(super) async fn within<T>(timeout: Duration, work: impl Future<Output = Result<T, PgError>>) -> Result<T, PgError> {
    tokio::time::timeout(timeout, work).await.unwrap_or(Err(PgError::Timeout(timeout)))
}
