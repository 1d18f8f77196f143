//! A PostgreSQL client with only what a follower needs: simple queries, and a logical replication stream.
//!
//! `postgres-protocol` provides the messages, SCRAM and quoting. TLS uses the same library as the rest of dcache.

mod authentication;
mod connection;
mod error;
mod passfile;
pub mod pgoutput;
mod position;
mod settings;
mod stream;
mod tls;
mod url;

pub use connection::{Connection, Mode};
pub use error::{PgError, SqlState};
pub use position::{Lsn, Snapshot};
pub use postgres_protocol::escape::{escape_identifier, escape_literal};
pub use settings::{Host, Settings};
pub use stream::{Event, Feedback, Receiver};
