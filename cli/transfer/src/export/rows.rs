//! NDJSON and CSV output for `dcache export`. The export's RDB stream is parsed and converted to one row per key.

use crate::rows::{KEPT_COLUMN, Row, RowMaker, RowValue};
use dcache_protocol::text::escape_json;
use dcache_rdb::file::FileReader;
use std::collections::BTreeMap;
use std::io;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TextFormat {
    Ndjson,
    Csv,
}

const COLUMNS: [&str; 8] = ["key", "type", "value", "expiresAtMs", "database", "keyEncoding", "encoding", KEPT_COLUMN];

pub struct RowWriter {
    format: TextFormat,
    reader: FileReader,
    rows: RowMaker,
    has_header: bool,
}

impl RowWriter {
    pub fn new(format: TextFormat) -> RowWriter {
        RowWriter { format, reader: FileReader::new(), rows: RowMaker::default(), has_header: false }
    }

    /// Consumes the next `bytes` of the RDB stream, and returns the rows of the keys that they complete.
    pub fn take(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        if self.format == TextFormat::Csv && !std::mem::replace(&mut self.has_header, true) {
            write_record(&mut text, &COLUMNS.map(String::from))?;
        }

        self.reader.feed(bytes);
        while let Some(record) = self.reader.next_record().map_err(|damage| io::Error::other(damage.to_string()))? {
            let Some(row) = self.rows.take(record) else { continue };
            match self.format {
                TextFormat::Ndjson => {
                    text.extend_from_slice(&escape_json(&serde_json::to_vec(&row)?));
                    text.push(b'\n');
                }
                TextFormat::Csv => write_record(&mut text, &fields_of(row))?,
            }
        }
        Ok(text)
    }

    pub fn into_partly(self) -> BTreeMap<&'static str, u64> {
        self.rows.partly
    }
}

fn write_record(text: &mut Vec<u8>, fields: &[String]) -> io::Result<()> {
    let mut writer = csv::Writer::from_writer(text);
    writer.write_record(fields)?;
    writer.flush()
}

fn fields_of(row: Row) -> [String; 8] {
    let value = match row.value {
        RowValue::Text(text) => text,
        RowValue::Json(json) => json.get().to_owned(),
    };
    [
        row.key,
        row.kind.unwrap_or_default(),
        value,
        row.expires_at_ms.map(|at| at.to_string()).unwrap_or_default(),
        row.database.to_string(),
        row.key_encoding.unwrap_or_default(),
        row.encoding.unwrap_or_default(),
        if row.kept { "true".into() } else { String::new() },
    ]
}
