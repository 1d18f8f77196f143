//! Tests of the replies to keyspace commands, sent through a session like a real client's requests.

mod collection;
mod events;
mod key;
mod redis8;
mod stream;
mod string;
