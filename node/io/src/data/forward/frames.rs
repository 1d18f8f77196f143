//! Reassembles length-prefixed frames from the byte stream of a peer connection.

use crate::event_loop;
use crate::net::stream::Stream;
use dcache_protocol::peer::FRAME_BYTES_MAX;
use std::io;

/// The number of frames for which one read makes room at first.
const USUAL_FRAMES: usize = 16;

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed frame")
}

/// Removes `done` bytes from the front of `buffer`. Frees the allocation if that empties a large buffer.
pub(super) fn consume(buffer: &mut Vec<u8>, done: usize) {
    if done == buffer.len() {
        if buffer.capacity() > 1 << 20 { *buffer = Vec::new() } else { buffer.clear() }
    } else if done > 0 {
        buffer.drain(..done);
    }
}

/// A decoder for incoming frames, each a little-endian `u32` length followed by the payload. A length above
/// [`FRAME_BYTES_MAX`] is an error.
#[derive(Default)]
pub struct Frames {
    buffer: Vec<u8>,
    /// Whether the last read was large. More data is then likely to be waiting, so the task yields before
    /// reading again.
    is_flooded: bool,
    received_bytes: u64,
}

impl Frames {
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns `true` if a partial frame is buffered.
    pub fn is_within_frame(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Returns the number of bytes that have ever been read.
    pub fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    /// Reads from `stream` once, without blocking. Returns `false` at end of stream.
    pub fn read(&mut self, stream: &mut Stream, scratch: &mut [u8]) -> io::Result<bool> {
        // A link that has needed a large buffer keeps it, and saves the copy. The others stay small.
        let is_direct = !stream.is_encrypted() && self.buffer.capacity() - self.buffer.len() >= scratch.len();
        let read = match is_direct {
            true => stream.try_append(&mut self.buffer),
            false => stream.try_read(scratch).inspect(|length| self.buffer.extend_from_slice(&scratch[..*length])),
        };

        match read {
            Ok(0) => Ok(false),
            Ok(length) => {
                self.received_bytes += length as u64;
                self.is_flooded = length >= scratch.len();
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Yields to the worker's other tasks if the last read was large.
    ///
    /// Awaiting a socket that is already ready does not yield, so a peer that sends continuously would otherwise
    /// monopolise the worker.
    pub async fn yield_now(&mut self) {
        if std::mem::take(&mut self.is_flooded) {
            event_loop::yield_now().await;
        }
    }

    /// Calls `take` for each complete frame, then removes those frames from the buffer.
    pub fn each(&mut self, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        self.all(|frames| frames.iter().try_for_each(|frame| take(frame)))
    }

    /// Calls `take` once with all complete frames, then removes them from the buffer.
    pub fn all(&mut self, take: impl FnOnce(&[&[u8]]) -> io::Result<()>) -> io::Result<()> {
        self.leading(|frames| take(frames).map(|()| frames.len())).map(drop)
    }

    /// Calls `take` once with all complete frames, then removes as many as it returns. Returns `true` if some remain.
    pub fn leading(&mut self, take: impl FnOnce(&[&[u8]]) -> io::Result<usize>) -> io::Result<bool> {
        let mut frames = Vec::with_capacity(USUAL_FRAMES);
        let mut at = 0;
        while let Some((length, rest)) = self.buffer[at..].split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            if length > FRAME_BYTES_MAX {
                return Err(malformed());
            }
            let Some(frame) = rest.get(..length) else { break };
            frames.push(frame);
            at += 4 + length;
        }

        let taken = take(&frames)?;
        let remaining: usize = frames[taken..].iter().map(|frame| 4 + frame.len()).sum();
        consume(&mut self.buffer, at - remaining);
        Ok(remaining > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_reassembled_from_any_chunk_size() {
        let mut bytes = Vec::new();
        for content in [&b"one"[..], b"", b"three"] {
            bytes.extend_from_slice(&(content.len() as u32).to_le_bytes());
            bytes.extend_from_slice(content);
        }
        for chunk in 1..bytes.len() {
            let mut frames = Frames::default();
            let mut seen: Vec<Vec<u8>> = Vec::new();
            for part in bytes.chunks(chunk) {
                frames.buffer.extend_from_slice(part);
                frames
                    .each(|frame| {
                        seen.push(frame.to_vec());
                        Ok(())
                    })
                    .expect("valid frames");
            }
            assert_eq!(seen, [b"one".to_vec(), b"".to_vec(), b"three".to_vec()]);
        }
        let mut frames = Frames { buffer: vec![0xff; 8], ..Frames::default() };
        assert!(frames.each(|_| Ok(())).is_err(), "an oversized length is an error");
    }
}
