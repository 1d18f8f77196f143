//! A builder for a pipeline of requests that address several databases.

use dcache_protocol::resp::value::owned_args;

/// A pipeline that selects each request's database first. It assumes nothing about the connection's state.
#[derive(Debug, Default)]
pub struct Pipeline {
    pub requests: Vec<Vec<Vec<u8>>>,
    selected: Option<u64>,
}

impl Pipeline {
    /// Appends a request for `database`, and returns the index of its reply.
    pub fn push(&mut self, database: impl Into<u64>, args: Vec<Vec<u8>>) -> usize {
        let database = database.into();
        if self.selected.replace(database) != Some(database) {
            self.requests.push(owned_args(&[b"SELECT", database.to_string().as_bytes()]));
        }
        self.requests.push(args);
        self.requests.len() - 1
    }
}
