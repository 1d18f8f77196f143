//! Records the dashboard's polls to a file, so that they can be replayed later or shared.
//!
//! The file is in JSON Lines format: a header, followed by one line per poll. The event log rarely changes, so it is
//! written only when it has changed or once per minute. `replay.rs` plays recordings.

use crate::Recorded;
use crate::event::{PollResult, Wants};
use dcache_protocol::text::escape_json;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::time::Duration;

/// Interval between polls that fetch the data for all screens, regardless of which one is shown.
const FULL_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Interval at which an unchanged event log is written again, so that playback finds it after seeking.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum length of a line, enough for a few thousand nodes.
const LINE_BYTES_MAX: u64 = 256 << 20;

const KIND: &str = "TopRecording";

/// The header on the first line of a recording.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RecordingHead {
    kind: String,
    /// The format version, incremented for changes that older releases would misread.
    format: u32,
    /// The context name shown in the dashboard's header.
    pub context: String,
    pub opened_unix_ms: u64,
    pub refresh_ms: u64,
}

const FORMAT: u32 = 1;

/// A writer that appends polls to a recording. It stops at the first write error.
pub struct Recorder {
    file: BufWriter<File>,
    pub done: Recorded,
    whole_at: Option<Duration>,
    /// The newest sequence number in the event log that was last written, and the time of that poll.
    log: Option<(u64, Duration)>,
}

impl Recorder {
    pub fn begin(file: File, context: &str, opened_unix_ms: u64, refresh: Duration) -> io::Result<Recorder> {
        let mut recorder =
            Recorder { file: BufWriter::new(file), done: Recorded::default(), whole_at: None, log: None };
        recorder.line(&RecordingHead {
            kind: KIND.into(),
            format: FORMAT,
            context: context.into(),
            opened_unix_ms,
            refresh_ms: refresh.as_millis() as u64,
        })?;
        Ok(recorder)
    }

    /// Returns the data that the next poll must fetch: `shown`, or everything if a full poll is due.
    pub fn wants(&self, shown: Wants, now: Duration) -> Wants {
        match self.whole_at.is_none_or(|at| now.saturating_sub(at) >= FULL_POLL_INTERVAL) {
            true => Wants { history: shown.history, ..Wants::ALL },
            false => shown,
        }
    }

    pub fn note(&mut self, fetched: &PollResult) {
        if self.done.broke_off.is_none() {
            self.done.broke_off = self.write(fetched).err().map(|error| error.to_string());
        }
    }

    fn write(&mut self, fetched: &PollResult) -> io::Result<()> {
        let is_whole = !fetched.lacks(Wants::ALL);
        if is_whole {
            self.whole_at = Some(fetched.at);
        }

        let newest = fetched.log.iter().flatten().flatten().last().map(|event| event.seq);
        let is_known =
            |(seq, at): (u64, Duration)| newest == Some(seq) && fetched.at.saturating_sub(at) < REPEAT_INTERVAL;
        if self.log.is_some_and(is_known) {
            self.line(&PollResult { log: None, ..fetched.clone() })?;
        } else {
            self.log = newest.map(|seq| (seq, fetched.at)).or(self.log);
            self.line(fetched)?;
        }

        self.done.polls += 1;
        Ok(())
    }

    /// Writes and flushes one JSON line, so that the recording is complete up to the last poll even if the process is
    /// killed.
    fn line(&mut self, value: &impl Serialize) -> io::Result<()> {
        let mut line = escape_json(&serde_json::to_vec(value)?).into_owned();
        line.push(b'\n');
        self.done.bytes += line.len() as u64;
        self.file.write_all(&line)?;
        self.file.flush()
    }
}

/// A recording opened for playback.
pub struct Recording {
    pub head: RecordingHead,
    file: BufReader<File>,
    /// The time and file offset of each poll. Times are measured from when the dashboard was opened.
    polls: Vec<(Duration, u64)>,
}

/// The only field of a poll that is needed to index it.
#[derive(Deserialize)]
struct PollIndex {
    at: u64,
}

impl Recording {
    /// Reads the whole file once to index its polls. A truncated last line is ignored.
    pub fn open(file: File) -> anyhow::Result<Recording> {
        let mut file = BufReader::new(file);
        let mut line = Vec::new();

        let mut offset = read_line(&mut file, &mut line)?;
        anyhow::ensure!(!line.starts_with(b"\x1f\x8b"), "the file is compressed: decompress it with gunzip first");
        let text = dcache_base::text::decode_lossy(&line);
        let head: RecordingHead = serde_json::from_str(&text)
            .ok()
            .filter(|head: &RecordingHead| head.kind == KIND)
            .ok_or_else(|| anyhow::anyhow!("not a dcache top recording"))?;
        anyhow::ensure!(head.format <= FORMAT, "this recording was written by a newer dcache: upgrade to play it");

        let mut polls: Vec<(Duration, u64)> = Vec::new();
        loop {
            let length = read_line(&mut file, &mut line)?;
            if length == 0 {
                break;
            }

            let text = line.trim_ascii();
            match serde_json::from_slice::<PollIndex>(text) {
                Ok(PollIndex { at }) => polls.push((Duration::from_millis(at), offset)),
                Err(_) if text.is_empty() => {}
                Err(_) if line.last() != Some(&b'\n') => break,
                Err(error) => anyhow::bail!("line {} is not a valid poll record: {error}", polls.len() + 2),
            }
            offset += length;
        }

        anyhow::ensure!(!polls.is_empty(), "the recording contains no polls");
        Ok(Recording { head, file, polls })
    }

    /// Returns the number of polls that had completed by time `at`.
    pub fn until(&self, at: Duration) -> usize {
        self.polls.partition_point(|(then, _)| *then <= at)
    }

    /// Returns the time at which poll `number` completed.
    pub fn poll_at(&self, number: usize) -> Duration {
        self.polls.get(number).map_or(Duration::ZERO, |(at, _)| *at)
    }

    pub fn ends_at(&self) -> Duration {
        self.polls.last().map_or(Duration::ZERO, |(at, _)| *at)
    }

    pub fn poll(&mut self, number: usize) -> anyhow::Result<PollResult> {
        let offset = self.polls.get(number).map_or(0, |(_, offset)| *offset);
        self.file.seek(SeekFrom::Start(offset))?;
        let mut line = Vec::new();
        read_line(&mut self.file, &mut line)?;
        Ok(serde_json::from_slice(&line)?)
    }
}

fn read_line(file: &mut BufReader<File>, line: &mut Vec<u8>) -> anyhow::Result<u64> {
    line.clear();
    let length = file.take(LINE_BYTES_MAX).read_until(b'\n', line)? as u64;
    anyhow::ensure!(length < LINE_BYTES_MAX, "a line is longer than {} MiB", LINE_BYTES_MAX >> 20);
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::control::{ClusterEvent, EventKind, Severity};

    fn fetched(second: u64, newest: u64) -> PollResult {
        let event = ClusterEvent {
            seq: newest,
            at_unix_ms: 1,
            kind: EventKind::NodeUp,
            level: Severity::Info,
            node: None,
            count: 1,
            of: 0,
            detail: String::new(),
        };
        let at = Duration::from_secs(second);
        PollResult { log: Some(Ok(vec![event])), ..PollResult::failed(at, "cut off".into()) }
    }

    fn file_of(text: &[u8]) -> File {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(text).expect("written");
        file.rewind().expect("rewound");
        file
    }

    fn written(polls: &[PollResult]) -> Vec<u8> {
        let file = tempfile::tempfile().expect("a file");
        let mut copy = file.try_clone().expect("a second handle");
        let mut recorder = Recorder::begin(file, "prod", 1000, Duration::from_secs(1)).expect("begun");
        polls.iter().for_each(|poll| recorder.write(poll).expect("written"));
        let mut text = Vec::new();
        copy.rewind().expect("rewound");
        copy.read_to_end(&mut text).expect("read");
        assert_eq!(recorder.done.bytes, text.len() as u64);
        text
    }

    #[test]
    fn polls_round_trip_and_unchanged_log_is_skipped() {
        let text = written(&[fetched(1, 7), fetched(2, 7), fetched(3, 8), fetched(64, 8)]);
        let mut recording = Recording::open(file_of(&text)).expect("a recording");
        assert_eq!((recording.head.context.as_str(), recording.ends_at().as_secs()), ("prod", 64));
        let newest = |fetched: PollResult| fetched.log.map(|log| log.expect("events")[0].seq);
        let all = [0, 1, 2, 3].map(|number| newest(recording.poll(number).expect("a poll")));
        assert_eq!(all, [Some(7), None, Some(8), Some(8)]);
        assert_eq!(recording.poll(0).expect("a poll").cluster, Err("cut off".into()));
        assert_eq!([0, 1, 63, 64].map(|at| recording.until(Duration::from_secs(at))), [0, 1, 3, 4]);
    }

    #[test]
    fn open_accepts_bom_crlf_and_truncated_last_line() {
        let text = written(&[fetched(1, 7), fetched(2, 7)]);
        let text = String::from_utf8(text).expect("text");
        let saved = format!("\u{feff}{}\r\n\r\n", text.trim_end().replace('\n', "\r\n"));
        for (text, polls) in [(saved.as_str(), 2), (&text[..text.len() - 9], 1)] {
            let mut recording = Recording::open(file_of(text.as_bytes())).expect("a recording");
            assert_eq!(recording.until(Duration::MAX), polls);
            assert!(recording.poll(polls - 1).is_ok());
        }
        let refused = |text: &str| Recording::open(file_of(text.as_bytes())).err().expect("refused").to_string();
        assert!(refused("").contains("not a dcache top recording"));
        assert!(refused("{\"kind\":\"Cluster\"}").contains("not a dcache top recording"));
        assert!(refused(&text.replace("\"format\":1", "\"format\":2")).contains("newer dcache"));
        assert!(refused(&text.replace("\"at\":1000", "\"at\":\"x\"")).starts_with("line 2 is not"));
    }
}
