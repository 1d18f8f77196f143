//! RESP2 and RESP3, the Redis serialization protocol.
//!
//! [`parse`] parses requests in place, [`reply`] encodes replies, and [`value`] implements the client side. The
//! specification is at <https://redis.io/docs/latest/develop/reference/protocol-spec/>.

pub mod parse;
pub mod reply;
pub mod value;
