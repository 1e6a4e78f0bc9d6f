//! The TCP frame format, and an incremental decoder for it. `outbound` writes the headers, and `inbound` feeds the
//! decoder. There is no I/O here.
//!
//! ```text
//!  0        4         5         6          8         12
//!  | length | version | channel | reserved | CRC32C  | payload …
//!    u32 LE   u8 = 1    u8        u16 = 0    u32 LE    `length` bytes, but at most 128 KiB
//! ```
//! A frame above [`FRAGMENT_BYTES`] is sent in fragments of that size, between which other channels can send, as the
//! streams of HTTP/2 do. Each fragment has a header, whose `length` counts the bytes from there to the end of the frame.
//!
//! 1. The checksum covers bytes 0–8 and the payload: no field is trusted on its own.
//! 2. A length above `frame_bytes_max` is rejected from the header alone, before a byte is allocated for it.
//! 3. For each channel, the decoder allocates at most twice what it was given, whatever a header claims.
//! 4. The first error is final: the stream has lost its framing and the connection must be closed.

use std::collections::BTreeMap;

use bytes::buf::Limit;
use bytes::{Buf, BufMut as _, Bytes, BytesMut};

use crate::{Channel, FrameParts, Lane};

/// Bytes before the payload.
pub const FRAME_HEADER_BYTES: usize = 12;
/// The only frame version there is.
pub const FRAME_VERSION: u8 = 1;
/// The largest payload after one header. It takes 10 ms at 100 Mbit/s.
pub const FRAGMENT_BYTES: usize = 128 << 10;
/// The size of one read: a single system call for several hundred small frames.
pub const READ_BYTES: usize = 64 << 10;

/// Below this much free space the buffer grows, so that no read is for a handful of bytes.
const SPACE_BYTES_MIN: usize = 4 << 10;
/// The space that is reserved after a large frame. The next frame begins there, so at most this much of it is copied
/// when the buffer grows again.
const SPARE_BYTES: usize = 2 * SPACE_BYTES_MIN;
/// A payload of at least this size shares the buffer's memory. A smaller one is copied.
const SHARED_BYTES_MIN: usize = READ_BYTES / 2;

/// Why a frame cannot be decoded. The connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum FrameError {
    /// The length field exceeds the limit.
    #[error("a frame of {bytes} bytes exceeds the limit of {bytes_max}")]
    TooLarge { bytes: usize, bytes_max: usize },
    /// A frame version this build does not read.
    #[error("unsupported frame version {0}; expected {FRAME_VERSION}")]
    Version(u8),
    /// No such channel, or not one of this connection's lane, or reserved bits are set.
    #[error("channel {0} is unknown or not allowed on this connection")]
    Channel(u8),
    /// The header or payload is corrupt.
    #[error("frame checksum mismatch")]
    Checksum,
    /// A fragment does not continue the frame that its channel has begun.
    #[error("a fragment announces {bytes} more bytes, but its frame is missing {expected}")]
    Fragment { bytes: usize, expected: usize },
    /// The stream ended inside a frame.
    #[error("stream ended inside a frame")]
    Truncated,
}

/// The payload that follows one header: a whole frame, or a part of a large one.
#[derive(Debug)]
pub(super) struct Fragment {
    pub(super) channel: Channel,
    /// The bytes from the start of `payload` to the end of the frame.
    remaining_bytes: usize,
    pub(super) payload: FrameParts,
}

impl Fragment {
    /// Removes the next fragment from the front of `frame`.
    pub(super) fn take(channel: Channel, frame: &mut FrameParts) -> Self {
        Self { channel, remaining_bytes: frame.len(), payload: frame.split_to(FRAGMENT_BYTES) }
    }

    pub(super) const fn is_last(&self) -> bool {
        self.remaining_bytes <= FRAGMENT_BYTES
    }

    pub(super) fn header(&self) -> [u8; FRAME_HEADER_BYTES] {
        header_of(self.channel, self.remaining_bytes, self.payload.slices())
    }
}

/// Returns the header for the first [`FRAGMENT_BYTES`] of `payload`, which is a frame or the unsent rest of one.
pub fn encode_header(channel: Channel, payload: &[u8]) -> [u8; FRAME_HEADER_BYTES] {
    header_of(channel, payload.len(), payload.chunks(FRAGMENT_BYTES).take(1))
}

/// The header of a fragment whose payload is in several slices, and whose frame has `len` bytes left.
fn header_of<'a>(
    channel: Channel,
    len: usize,
    payload: impl IntoIterator<Item = &'a [u8]>,
) -> [u8; FRAME_HEADER_BYTES] {
    // A payload is at most `frame_bytes_max`, which `TcpConfig::validate` keeps below 4 GiB.
    let length = u32::try_from(len).unwrap_or(u32::MAX);
    let [a, b, c, d] = length.to_le_bytes();
    let head = [a, b, c, d, FRAME_VERSION, channel as u8, 0, 0];
    let [w, x, y, z] = checksum(&head, payload).to_le_bytes();
    let [h0, h1, h2, h3, h4, h5, h6, h7] = head;
    [h0, h1, h2, h3, h4, h5, h6, h7, w, x, y, z]
}

/// Turns the bytes of one connection into frames. Fill [`FrameDecoder::space`], then call [`FrameDecoder::next_frame`]
/// until it has no more.
#[derive(Debug)]
pub struct FrameDecoder {
    buffer: BytesMut,
    lane: Lane,
    frame_bytes_max: usize,
    /// The largest frame that has arrived whole.
    largest_bytes: usize,
    /// The frames of which some fragments have arrived.
    partial: BTreeMap<Channel, PartialFrame>,
}

#[derive(Debug)]
struct PartialFrame {
    received: Vec<u8>,
    missing_bytes: usize,
}

impl FrameDecoder {
    /// A decoder for one connection's lane.
    pub fn new(lane: Lane, frame_bytes_max: usize) -> Self {
        Self { buffer: BytesMut::new(), lane, frame_bytes_max, largest_bytes: 0, partial: BTreeMap::new() }
    }

    /// The buffer to append read bytes to, with capacity for an efficient read. Large frames taken out earlier share
    /// its memory.
    ///
    /// A header alone must not cause a large allocation. So while a frame arrives, the buffer at most doubles at a
    /// time. But each growth copies the frame. So a frame that is no larger than an earlier one is allocated in full up
    /// front.
    pub fn space(&mut self) -> &mut BytesMut {
        let missing = self.missing();
        let free = self.buffer.capacity() - self.buffer.len();
        // Trust a header's length only as far as the peer has already sent bytes (invariant 3).
        let growth_max = self.buffer.len().max(self.largest_bytes).max(READ_BYTES);
        // If the frame does not fit and may be allocated in full, grow now, while there is little of it to copy.
        let grows_early = self.buffer.len() >= FRAME_HEADER_BYTES && free < missing && missing <= growth_max;
        if grows_early || free < SPACE_BYTES_MIN.min(missing) {
            self.buffer.reserve((missing.min(growth_max) + SPARE_BYTES).max(READ_BYTES));
        }
        &mut self.buffer
    }

    /// Like [`Self::space`], but within a fragmented frame it ends soon after the arriving fragment. Whatever is read of
    /// the next one has to be moved to the front of the buffer.
    pub(super) fn read_space(&mut self) -> Limit<&mut BytesMut> {
        let limit = if self.partial.is_empty() { usize::MAX } else { self.missing() + SPARE_BYTES };
        self.space().limit(limit)
    }

    /// The next whole frame; `None` when more bytes are needed.
    ///
    /// # Errors
    /// See [`FrameError`]; after one the decoder must be dropped.
    pub fn next_frame(&mut self) -> Result<Option<(Channel, Bytes)>, FrameError> {
        while let Some(&header) = self.buffer.first_chunk::<FRAME_HEADER_BYTES>() {
            let (channel, length, sum) = self.parse(&header)?;
            let payload_bytes = length.min(FRAGMENT_BYTES);
            if self.buffer.len() < FRAME_HEADER_BYTES + payload_bytes {
                break;
            }
            self.buffer.advance(FRAME_HEADER_BYTES);
            let payload = self.take_payload(payload_bytes);
            let [a, b, c, d, e, f, g, h, ..] = header;
            if checksum(&[a, b, c, d, e, f, g, h], [&payload[..]]) != sum {
                return Err(FrameError::Checksum);
            }
            if let Some(frame) = self.reassemble(channel, length, payload)? {
                self.largest_bytes = self.largest_bytes.max(frame.len());
                return Ok(Some((channel, frame)));
            }
        }
        Ok(None)
    }

    /// Checks that the stream may end here.
    ///
    /// # Errors
    /// [`FrameError::Truncated`] when it ends inside a frame.
    pub fn finish(&self) -> Result<(), FrameError> {
        if self.buffer.is_empty() && self.partial.is_empty() { Ok(()) } else { Err(FrameError::Truncated) }
    }

    /// Adds a fragment to its channel's frame, and returns the frame if it is complete. `length` is from the header.
    fn reassemble(&mut self, channel: Channel, length: usize, payload: Bytes) -> Result<Option<Bytes>, FrameError> {
        let mut received = match self.partial.remove(&channel) {
            None if payload.len() == length => return Ok(Some(payload)),
            None => Vec::new(),
            Some(partial) if partial.missing_bytes == length => partial.received,
            Some(partial) => return Err(FrameError::Fragment { bytes: length, expected: partial.missing_bytes }),
        };
        if received.capacity() - received.len() < payload.len() {
            // As in `space`, the length is trusted only as far as the peer has already sent bytes.
            let growth_max = (received.len() + payload.len()).max(2 * self.largest_bytes);
            received.reserve_exact(length.min(growth_max));
        }
        received.extend_from_slice(&payload);

        let missing_bytes = length - payload.len();
        if missing_bytes == 0 {
            return Ok(Some(received.into()));
        }
        self.partial.insert(channel, PartialFrame { received, missing_bytes });
        Ok(None)
    }

    /// Removes `length` bytes from the front of the buffer, and returns them.
    fn take_payload(&mut self, length: usize) -> Bytes {
        let payload = self.buffer.split_to(length);
        // A receiver may keep a payload for long, as the log's cache does, and counts only its length. A small slice
        // would keep the whole buffer alive, with the frames of all other groups.
        if length < SHARED_BYTES_MIN { Bytes::copy_from_slice(&payload) } else { payload.freeze() }
    }

    /// Bytes to the end of the fragment that is arriving, by its header; a read's worth when there is no header yet.
    fn missing(&self) -> usize {
        match self.buffer.first_chunk::<4>() {
            Some(length) => (u32::from_le_bytes(*length) as usize)
                .min(FRAGMENT_BYTES)
                .saturating_add(FRAME_HEADER_BYTES)
                .saturating_sub(self.buffer.len()),
            None => READ_BYTES,
        }
    }

    /// Checks a header. Returns its channel, its length and the checksum.
    fn parse(&self, header: &[u8; FRAME_HEADER_BYTES]) -> Result<(Channel, usize, u32), FrameError> {
        let [a, b, c, d, version, channel, reserved @ .., w, x, y, z] = *header;
        if version != FRAME_VERSION {
            return Err(FrameError::Version(version));
        }
        let bytes = u32::from_le_bytes([a, b, c, d]) as usize;
        if bytes > self.frame_bytes_max {
            return Err(FrameError::TooLarge { bytes, bytes_max: self.frame_bytes_max });
        }
        let known = Channel::from_u8(channel).filter(|c| c.lane() == self.lane && reserved == [0, 0]);
        let channel = known.ok_or(FrameError::Channel(channel))?;
        Ok((channel, bytes, u32::from_le_bytes([w, x, y, z])))
    }
}

fn checksum<'a>(head: &[u8; 8], payload: impl IntoIterator<Item = &'a [u8]>) -> u32 {
    payload.into_iter().fold(crc32c::crc32c(head), crc32c::crc32c_append)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fragments(channel: Channel, payload: &[u8]) -> Vec<Vec<u8>> {
        let fragment = |rest: &[u8]| [&encode_header(channel, rest), &rest[..rest.len().min(FRAGMENT_BYTES)]].concat();
        (0..payload.len().max(1)).step_by(FRAGMENT_BYTES).map(|start| fragment(&payload[start..])).collect()
    }

    fn wire(channel: Channel, payload: &[u8]) -> Vec<u8> {
        fragments(channel, payload).concat()
    }

    /// Feeds `wire` in chunks of `step` bytes and returns what came out.
    fn decode(wire: &[u8], step: usize, lane: Lane) -> Result<Vec<(Channel, Bytes)>, FrameError> {
        let mut decoder = FrameDecoder::new(lane, 1 << 20);
        let mut out = Vec::new();
        for piece in wire.chunks(step) {
            decoder.space().extend_from_slice(piece);
            while let Some(frame) = decoder.next_frame()? {
                out.push(frame);
            }
        }
        decoder.finish()?;
        Ok(out)
    }

    #[test]
    fn a_frame_has_the_released_bytes() {
        let released = "0700000001030000245ff0e07061796c6f6164";
        assert_eq!(format!("{:x}", Bytes::from(wire(Channel::Forward, b"payload"))), released);
    }

    #[test]
    fn frames_survive_any_split() {
        let big = vec![7; 200_000];
        let sent = [(Channel::Heartbeat, &b""[..]), (Channel::Log, &b"entry"[..]), (Channel::Forward, &big[..])];
        let wire: Vec<u8> = sent.iter().flat_map(|(c, p)| wire(*c, p)).collect();
        for step in [1, 7, 4096, wire.len()] {
            let got = decode(&wire, step, Lane::Main).unwrap();
            assert!(got.iter().map(|(c, p)| (*c, &p[..])).eq(sent.iter().copied()), "split every {step} bytes");
        }
    }

    #[test]
    fn only_an_earlier_large_frame_allows_preallocation() {
        let fragments = fragments(Channel::Log, &vec![7; 1 << 20]);
        let mut decoder = FrameDecoder::new(Lane::Main, 1 << 20);
        for capacity in [FRAGMENT_BYTES, 1 << 20] {
            decoder.space().extend_from_slice(&fragments[0]);
            assert_eq!(decoder.next_frame(), Ok(None));
            assert_eq!(decoder.partial[&Channel::Log].received.capacity(), capacity);
            decoder.space().extend_from_slice(&fragments[1..].concat());
            assert!(decoder.next_frame().unwrap().is_some());
        }
    }

    #[test]
    fn the_fragments_of_different_channels_can_alternate() {
        let entry = Bytes::from(vec![1; 2 * FRAGMENT_BYTES]);
        let command = Bytes::from(vec![2; FRAGMENT_BYTES + 1]);
        let log = fragments(Channel::Log, &entry);
        let forward = fragments(Channel::Forward, &command);
        let wire = [&log[0][..], &forward[0], &wire(Channel::Vote, b"vote"), &forward[1], &log[1]].concat();
        let expected = [(Channel::Vote, "vote".into()), (Channel::Forward, command), (Channel::Log, entry)];
        assert!(decode(&wire, 4096, Lane::Main).unwrap() == expected);
    }

    #[test]
    fn a_missing_fragment_is_an_error() {
        let log = fragments(Channel::Log, &vec![7; 2 * FRAGMENT_BYTES + 1]);
        let gap = FrameError::Fragment { bytes: 1, expected: FRAGMENT_BYTES + 1 };
        assert_eq!(decode(&[&log[0][..], &log[2]].concat(), 4096, Lane::Main), Err(gap));
        assert_eq!(decode(&log[0], 4096, Lane::Main), Err(FrameError::Truncated));
    }

    #[test]
    fn the_read_buffer_moves_little_of_a_stream_of_large_frames() {
        for size in [100_000, 300_000, 1_000_000] {
            let wire = [wire(Channel::Log, &vec![7; size]), wire(Channel::Heartbeat, b"small")].concat().repeat(20);
            let (mut decoder, mut rest) = (FrameDecoder::new(Lane::Main, 1 << 20), wire.as_slice());
            let (mut frames, mut copied) = (Vec::new(), 0);
            while !rest.is_empty() {
                let (before, mut space) = (decoder.buffer.as_ptr(), decoder.read_space());
                // The buffer grows gradually for the first frame.
                copied +=
                    if frames.is_empty() || space.get_ref().as_ptr() == before { 0 } else { space.get_ref().len() };
                let count = rest.len().min(space.chunk_mut().len());
                space.put_slice(rest.split_off(..count).unwrap());
                frames.extend(std::iter::from_fn(|| decoder.next_frame().unwrap()));
            }
            assert!(frames.len() == 40 && copied < wire.len() / 8, "{copied} bytes of frames of {size}");
        }
    }

    #[test]
    fn only_a_large_frame_keeps_the_buffer_alive() {
        for (length, is_shared) in [(100, false), (SHARED_BYTES_MIN, true)] {
            let mut decoder = FrameDecoder::new(Lane::Main, 1 << 20);
            decoder.space().extend_from_slice(&wire(Channel::Log, &vec![7; length]));
            let (_, payload) = decoder.next_frame().unwrap().unwrap();
            assert_eq!(payload.is_unique(), !is_shared, "{length} bytes");
        }
    }

    #[test]
    fn each_flipped_bit_is_noticed() {
        let good = wire(Channel::Vote, b"a vote");
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(decode(&bad, bad.len(), Lane::Main).is_err(), "bit {bit} flipped");
        }
    }

    #[test]
    fn errors_name_their_reason() {
        let check = |at: usize, byte: u8, expected: FrameError| {
            let mut bad = wire(Channel::Log, b"x");
            bad[at] = byte;
            assert_eq!(decode(&bad, 64, Lane::Main), Err(expected));
        };
        check(3, 0xff, FrameError::TooLarge { bytes: 0xff00_0001, bytes_max: 1 << 20 });
        check(4, 9, FrameError::Version(9));
        check(5, 9, FrameError::Channel(9));
        check(5, 4, FrameError::Channel(4));
        check(6, 1, FrameError::Channel(2));
        check(8, 0, FrameError::Checksum);
        assert_eq!(decode(&wire(Channel::Log, b"xy")[..13], 64, Lane::Main), Err(FrameError::Truncated));
        assert_eq!(decode(&wire(Channel::Bulk, b"chunk"), 64, Lane::Bulk).unwrap().len(), 1);
    }
}
