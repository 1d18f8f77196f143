//! Decodes the messages of `pgoutput`, version 1, in which transactions arrive whole and in commit order.
//!
//! The format is in PostgreSQL's manual, under "Logical Replication Message Formats". This file depends on nothing else
//! in the crate, because `tests/fuzz` compiles it alone.

use std::fmt;

/// A decoded message. It borrows its values from the input.
#[derive(Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// The start of a transaction that has committed. `commit_lsn` is the start of its commit record.
    Begin { commit_lsn: u64, committed_at_us: i64, xid: u32 },
    /// The end of a transaction. `end_lsn` is the end of its commit record.
    Commit { end_lsn: u64 },
    /// The layout of a table, which precedes its first change and follows each `ALTER TABLE`.
    Relation(Relation),
    /// An `INSERT`, an `UPDATE` or a `DELETE`.
    Change(Change<'a>),
    /// A `TRUNCATE` of the tables with these OIDs.
    Truncate(Vec<u32>),
    /// A message that says nothing about rows: a type, an origin, or one from `pg_logical_emit_message`.
    Other,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Relation {
    pub oid: u32,
    pub schema: String,
    pub name: String,
    pub columns: Vec<Column>,
}

#[derive(Debug, PartialEq, Eq)]
pub struct Column {
    pub name: String,
    /// Whether the column is part of the replica identity, so that its old values are sent.
    pub is_identity: bool,
}

/// The change of one row.
#[derive(Debug, PartialEq, Eq)]
pub struct Change<'a> {
    pub relation: u32,
    /// The old row, with NULL outside the replica identity. An `UPDATE` has none if the identity is unchanged.
    pub old: Option<Vec<Value<'a>>>,
    /// The new row, unless the row was deleted.
    pub new: Option<Vec<Value<'a>>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value<'a> {
    Null,
    /// A value that is stored out of line and has not changed, so it is not sent.
    Unchanged,
    Text(&'a [u8]),
}

/// The reason why a message is invalid.
#[derive(Debug, PartialEq, Eq)]
pub enum DecodeError {
    Truncated,
    TrailingBytes,
    UnknownTag(u8),
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Truncated => f.write_str("a pgoutput message ends too soon"),
            DecodeError::TrailingBytes => f.write_str("a pgoutput message has trailing bytes"),
            DecodeError::UnknownTag(tag) => write!(f, "a pgoutput message has the unknown tag {tag:#04x}"),
        }
    }
}

/// Decodes one message. Its memory is proportional to the input, whatever counts that claims.
pub fn decode(bytes: &[u8]) -> Result<Message<'_>, DecodeError> {
    let mut input = Input(bytes);

    let message = match input.u8()? {
        b'B' => Message::Begin { commit_lsn: input.u64()?, committed_at_us: input.u64()? as i64, xid: input.u32()? },
        b'C' => input.commit()?,
        b'R' => Message::Relation(input.relation()?),
        tag @ (b'I' | b'U' | b'D') => Message::Change(input.change(tag)?),
        b'T' => input.truncate()?,
        b'Y' | b'O' | b'M' => return Ok(Message::Other),
        tag => return Err(DecodeError::UnknownTag(tag)),
    };

    if input.0.is_empty() { Ok(message) } else { Err(DecodeError::TrailingBytes) }
}

/// The bytes that are not decoded yet.
struct Input<'a>(&'a [u8]);

impl<'a> Input<'a> {
    fn commit(&mut self) -> Result<Message<'a>, DecodeError> {
        let _flags = self.u8()?;
        let _commit_lsn = self.u64()?;
        let end_lsn = self.u64()?;
        let _committed_at = self.u64()?;

        Ok(Message::Commit { end_lsn })
    }

    fn relation(&mut self) -> Result<Relation, DecodeError> {
        let oid = self.u32()?;
        let schema = self.name()?;
        let name = self.name()?;
        let _replica_identity = self.u8()?;

        let mut columns = Vec::new();
        for _ in 0..self.u16()? {
            let is_identity = self.u8()? & 1 != 0;
            columns.push(Column { name: self.name()?, is_identity });
            let _type_and_modifier = self.u64()?;
        }
        Ok(Relation { oid, schema, name, columns })
    }

    fn change(&mut self, operation: u8) -> Result<Change<'a>, DecodeError> {
        let relation = self.u32()?;

        let (old, new) = match (operation, self.u8()?) {
            (b'I' | b'U', b'N') => (None, Some(self.row()?)),
            (b'D', b'K' | b'O') => (Some(self.row()?), None),
            (b'U', b'K' | b'O') => {
                let old = self.row()?;
                match self.u8()? {
                    b'N' => (Some(old), Some(self.row()?)),
                    tag => return Err(DecodeError::UnknownTag(tag)),
                }
            }
            (_, tag) => return Err(DecodeError::UnknownTag(tag)),
        };
        Ok(Change { relation, old, new })
    }

    fn truncate(&mut self) -> Result<Message<'a>, DecodeError> {
        let count = self.u32()?;
        let _options = self.u8()?;

        (0..count).map(|_| self.u32()).collect::<Result<_, _>>().map(Message::Truncate)
    }

    fn row(&mut self) -> Result<Vec<Value<'a>>, DecodeError> {
        let count = usize::from(self.u16()?);
        let mut values = Vec::with_capacity(count.min(self.0.len()));

        for _ in 0..count {
            values.push(match self.u8()? {
                b'n' => Value::Null,
                b'u' => Value::Unchanged,
                b't' => {
                    let length = self.u32()?;
                    Value::Text(self.bytes(length as usize)?)
                }
                tag => return Err(DecodeError::UnknownTag(tag)),
            });
        }
        Ok(values)
    }

    fn name(&mut self) -> Result<String, DecodeError> {
        let length = self.0.iter().position(|byte| *byte == 0).ok_or(DecodeError::Truncated)?;
        Ok(String::from_utf8_lossy(&self.bytes(length + 1)?[..length]).into())
    }

    fn bytes(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        self.0.split_off(..length).ok_or(DecodeError::Truncated)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        self.bytes(N)?.try_into().map_err(|_| DecodeError::Truncated)
    }

    fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Result<u16, DecodeError> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Result<u64, DecodeError> {
        self.array().map(u64::from_be_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const UPDATE: &[u8] = b"U\0\0\0\x07K\0\x02t\0\0\0\x011nN\0\x02t\0\0\0\x012u";

    const MESSAGES: [&[u8]; 7] = [
        b"B\0\0\0\0\0\0\0\x10\0\0\0\0\0\0\0\x20\0\0\0\x30",
        b"C\0\0\0\0\0\0\0\0\x10\0\0\0\0\0\0\0\x18\0\0\0\0\0\0\0\x20",
        b"R\0\0\0\x07public\0product\0d\0\x01\x01id\0\0\0\0\x17\xff\xff\xff\xff",
        b"I\0\0\0\x07N\0\x01t\0\0\0\x0242",
        UPDATE,
        b"D\0\0\0\x07O\0\x01n",
        b"T\0\0\0\x02\0\0\0\0\x07\0\0\0\x08",
    ];

    #[test]
    fn update_has_its_old_key_and_new_row() {
        let old = Some(vec![Value::Text(b"1"), Value::Null]);
        let new = Some(vec![Value::Text(b"2"), Value::Unchanged]);

        assert_eq!(decode(UPDATE), Ok(Message::Change(Change { relation: 7, old, new })));
    }

    #[test]
    fn only_whole_messages_are_accepted() {
        for message in MESSAGES {
            assert!(decode(message).is_ok(), "{message:?}");
            assert_eq!(decode(&[message, b"x"].concat()), Err(DecodeError::TrailingBytes));

            for length in 0..message.len() {
                assert_eq!(decode(&message[..length]), Err(DecodeError::Truncated));
            }
        }
    }

    #[test]
    fn mutated_messages_cause_no_panic() {
        let mut random = StdRng::seed_from_u64(1);
        let mut accepted = 0;

        for round in 0..50_000 {
            let mut bytes = MESSAGES[round % MESSAGES.len()].to_vec();
            for _ in 0..random.random_range(1..4) {
                let at = random.random_range(0..bytes.len());
                bytes[at] = [0, 0xff, b't', random.random()][random.random_range(0..4)];
            }
            accepted += usize::from(decode(&bytes).is_ok());
        }
        assert!((1000..49_000).contains(&accepted), "{accepted} of the inputs were valid");
    }
}
