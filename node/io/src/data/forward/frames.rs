//! Frames as they come in on a link between nodes, whole whatever the pieces.

use crate::net::stream::Stream;
use dcache_protocol::peer::FRAME_BYTES_MAX;
use std::io;

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "malformed frame")
}

/// Removes `done` bytes from the front; gives back the memory of an emptied large buffer.
pub(super) fn consume(buffer: &mut Vec<u8>, done: usize) {
    if done == buffer.len() {
        if buffer.capacity() > 1 << 20 { *buffer = Vec::new() } else { buffer.clear() }
    } else if done > 0 {
        buffer.drain(..done);
    }
}

/// Incoming frames: `u32` length, content; lengths above [`FRAME_BYTES_MAX`] end the link.
#[derive(Default)]
pub struct Frames {
    buffer: Vec<u8>,
    /// The last read took all it had room for: there is more, and others on this worker have their turn before it is read.
    is_flooded: bool,
}

impl Frames {
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// A frame has come in part.
    pub(super) fn is_within_frame(&self) -> bool {
        !self.buffer.is_empty()
    }

    /// Reads once. False at the end of the stream.
    pub fn read(&mut self, stream: &mut Stream, scratch: &mut [u8]) -> io::Result<bool> {
        match stream.try_read(scratch) {
            Ok(0) => Ok(false),
            Ok(length) => {
                self.is_flooded = length == scratch.len();
                self.buffer.extend_from_slice(&scratch[..length]);
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Waiting for a socket that is ready never gives way by itself, so a peer that sends without end would have the worker.
    pub async fn yield_now(&mut self) {
        if std::mem::take(&mut self.is_flooded) {
            tokio::task::yield_now().await;
        }
    }

    /// Hands over every whole frame.
    pub fn each(&mut self, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        self.all(|frames| frames.iter().try_for_each(|frame| take(frame)))
    }

    /// Hands over all whole frames together.
    pub fn all(&mut self, take: impl FnOnce(&[&[u8]]) -> io::Result<()>) -> io::Result<()> {
        let (mut frames, mut at) = (Vec::new(), 0);
        while let Some((length, rest)) = self.buffer[at..].split_first_chunk::<4>() {
            let length = u32::from_le_bytes(*length) as usize;
            if length > FRAME_BYTES_MAX {
                return Err(malformed());
            }
            let Some(frame) = rest.get(..length) else { break };
            frames.push(frame);
            at += 4 + length;
        }
        take(&frames)?;
        consume(&mut self.buffer, at);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_come_out_whole_whatever_the_pieces() {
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
                    .expect("whole frames");
            }
            assert_eq!(seen, [b"one".to_vec(), b"".to_vec(), b"three".to_vec()]);
        }
        let mut frames = Frames { buffer: vec![0xff; 8], ..Frames::default() };
        assert!(frames.each(|_| Ok(())).is_err(), "a hostile length ends the link");
    }
}
