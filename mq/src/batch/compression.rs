//! The four codecs of a batch's records, in the framings that Kafka's clients use.
//!
//! Decoding stops at [`INFLATED_BYTES_MAX`]. It can take tens of milliseconds, so the state machine never does it.

use std::io::{Read, Write};

use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::BatchError;
use crate::sizes::INFLATED_BYTES_MAX;

/// The codec of a batch's records. The discriminants are Kafka's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the variants are the codecs' names")]
pub enum Compression {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

impl Compression {
    /// All codecs, in the order of their numbers.
    pub(crate) const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Decompresses the records of a batch. The input must be exactly one frame.
    pub(super) fn decode(self, mut input: &[u8]) -> Result<Vec<u8>, BatchError> {
        let mut out = Vec::new();
        match self {
            Self::None => read_all(&mut input, &mut out)?,
            Self::Gzip => read_all(&mut flate2::bufread::GzDecoder::new(&mut input), &mut out)?,
            Self::Snappy => read_snappy(&mut input, &mut out)?,
            Self::Lz4 => read_lz4(&mut input, &mut out)?,
            Self::Zstd => read_zstd(&mut input, &mut out)?,
        }
        // Consumers disagree on what follows the first frame, so nothing may.
        if out.len() > INFLATED_BYTES_MAX {
            Err(BatchError::InflatesTooFar)
        } else if input.is_empty() {
            Ok(out)
        } else {
            Err(UNDECODABLE)
        }
    }

    /// Rejects what [`decode`](Self::decode) accepts but the Java client does not: its consumer could never get past
    /// such a batch.
    pub(super) fn check_portable(self, input: &[u8]) -> Result<(), BatchError> {
        match self {
            Self::Lz4 if input.starts_with(LZ4_MAGIC) && input.get(4).is_some_and(|it| it & LZ4_INDEPENDENT == 0) => {
                Err(BatchError::Invalid("the blocks of an lz4 frame must be independent, not linked"))
            }
            Self::Lz4 => after_lz4_frame(input, has_proper_end).map(drop).ok_or(UNDECODABLE),
            Self::Snappy => match input.strip_prefix(SNAPPY_JAVA_MAGIC).and_then(<[u8]>::first_chunk) {
                Some(version) if i32::from_be_bytes(*version) < 1 => Err(UNDECODABLE),
                _ => Ok(()),
            },
            Self::None | Self::Gzip | Self::Zstd => Ok(()),
        }
    }

    /// Appends the compressed records to `out`. Only gzip and zstd have levels; `None` selects their default.
    pub(super) fn encode(self, level: Option<i32>, records: &[u8], out: &mut Vec<u8>) {
        match self {
            Self::None => out.extend_from_slice(records),
            Self::Gzip => {
                let mut encoder =
                    flate2::write::GzEncoder::new(out, flate2::Compression::new(level.unwrap_or(6).unsigned_abs()));
                encoder.write_all(records).expect(IN_MEMORY);
                encoder.try_finish().expect(IN_MEMORY);
            }
            Self::Snappy => out.extend(snap::raw::Encoder::new().compress_vec(records).expect(IN_MEMORY)),
            Self::Lz4 => write_lz4(FrameInfo::new().block_size(BlockSize::Max64KB), records, out),
            // The reference encoder writes what every consumer reads. Producers' bytes are decoded only by safe Rust.
            Self::Zstd => out.extend(zstd::bulk::compress(records, level.unwrap_or(0)).expect(IN_MEMORY)),
        }
    }
}

pub(crate) fn write_lz4(frame: FrameInfo, records: &[u8], out: &mut Vec<u8>) {
    let mut encoder = FrameEncoder::with_frame_info(frame, out);
    encoder.write_all(records).expect(IN_MEMORY);
    encoder.try_finish().expect(IN_MEMORY);
}

/// Reads at most one byte more than the limit.
fn read_all(decoder: &mut dyn Read, out: &mut Vec<u8>) -> Result<(), BatchError> {
    decoder.take(INFLATED_BYTES_MAX as u64 + 1).read_to_end(out).map(drop).or(Err(UNDECODABLE))
}

/// Reads either framing of snappy. librdkafka sends one block. The Java client sends a magic number, two versions, and
/// blocks with their lengths.
fn read_snappy(input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    if !input.starts_with(SNAPPY_JAVA_MAGIC) {
        return read_snappy_block(std::mem::take(input), out);
    }
    input.split_off(..SNAPPY_JAVA_MAGIC.len() + 8).ok_or(UNDECODABLE)?;
    while let Some((len, rest)) = input.split_first_chunk() {
        *input = rest;
        read_snappy_block(input.split_off(..u32::from_be_bytes(*len) as usize).ok_or(UNDECODABLE)?, out)?;
    }
    Ok(())
}

fn read_snappy_block(block: &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let start = out.len();
    let len = snap::raw::decompress_len(block).or(Err(UNDECODABLE))?;
    if len > INFLATED_BYTES_MAX - start {
        return Err(BatchError::InflatesTooFar);
    }
    out.resize(start + len, 0);
    snap::raw::Decoder::new().decompress(block, out.split_at_mut(start).1).map(drop).or(Err(UNDECODABLE))
}

/// Reads one standard lz4 frame. The decoder would also accept lz4's legacy format, and a frame that ends after any
/// block. Consumers do not.
fn read_lz4(input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    if !after_lz4_frame(input, |_, _| true).is_some_and(<[u8]>::is_empty) {
        return Err(UNDECODABLE);
    }
    read_all(&mut lz4_flex::frame::FrameDecoder::new(input), out)
}

/// Follows the lengths of a standard frame's blocks to its end mark, and returns the bytes after the frame.
///
/// Returns `None` if the frame is malformed or `accepts` rejects a block. It gets each compressed block, and the size
/// to which that may expand.
fn after_lz4_frame(input: &[u8], accepts: fn(&[u8], usize) -> bool) -> Option<&[u8]> {
    let (flags, rest) = input.strip_prefix(LZ4_MAGIC)?.split_first()?;
    let block_bytes_max = 256 << (2 * (rest.first()? >> 4 & 7));
    let optional = |flag: u8, len: usize| if flags & flag == 0 { 0 } else { len };
    let content_size = optional(0x08, 8);
    let block_checksum = optional(0x10, 4);
    let content_checksum = optional(0x04, 4);
    let mut rest = rest.get(2 + content_size..)?;
    loop {
        let (len, block) = rest.split_first_chunk()?;
        match u32::from_le_bytes(*len) {
            0 => return block.get(content_checksum..),
            len if len & LZ4_UNCOMPRESSED == 0 && !accepts(block.get(..len as usize)?, block_bytes_max) => return None,
            len => rest = block.get((len & !LZ4_UNCOMPRESSED) as usize + block_checksum..)?,
        }
    }
}

/// Whether the reference decoder accepts the end of an lz4 block. It needs five literals after the last match, and 12
/// bytes of space from the start of that match.
///
/// Source: "LZ4 Block Format Description", "End of block conditions".
fn has_proper_end(mut block: &[u8], bytes_max: usize) -> bool {
    let mut written = 0;
    let mut last_match = None;
    // A sequence is a token with two lengths, literals, and the offset of a match. The last one ends after its
    // literals.
    while let Some(&token) = block.split_off_first() {
        let Some(literals) = take_lz4_length(token >> 4, &mut block) else { return false };
        let Some(after_literals) = block.get(literals..) else { return false };
        if after_literals.is_empty() {
            return last_match.is_none_or(|start| literals >= 5 && start + 12 <= bytes_max);
        }

        let Some(after_offset) = after_literals.get(2..) else { return false };
        block = after_offset;
        let Some(match_len) = take_lz4_length(token & 15, &mut block) else { return false };
        last_match = Some(written + literals);
        written += literals + 4 + match_len;
    }
    false
}

/// Reads a length that begins in a token. If that part is 15, bytes are added up to the first one below 255.
fn take_lz4_length(nibble: u8, block: &mut &[u8]) -> Option<usize> {
    let mut sum = usize::from(nibble);
    let mut continues = nibble == 15;
    while continues {
        let byte = *block.split_off_first()?;
        sum += usize::from(byte);
        continues = byte == 255;
    }
    Some(sum)
}

/// Reads one zstd frame. A streaming decoder would fill the frame's window, up to 128 MiB, before it returns a byte.
fn read_zstd(input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let descriptor = *input.get(4).ok_or(UNDECODABLE)?;
    let mut decoder = FrameDecoder::new();
    decoder.init(&mut *input).or(Err(UNDECODABLE))?;
    decoder.decode_blocks(input, BlockDecodingStrategy::UptoBytes(INFLATED_BYTES_MAX + 1)).or(Err(UNDECODABLE))?;
    if !decoder.is_finished() {
        return Err(BatchError::InflatesTooFar);
    }
    *out = decoder.collect().unwrap_or_default();
    // The decoder leaves these checks to its caller, and a consumer cannot get past a batch that fails one.
    let is_valid = descriptor & ZSTD_RESERVED == 0
        && (descriptor & ZSTD_HAS_CONTENT_SIZE == 0 || decoder.content_size() == out.len() as u64)
        && decoder.get_checksum_from_data().is_none_or(|sum| Some(sum) == decoder.get_calculated_checksum());
    if is_valid { Ok(()) } else { Err(UNDECODABLE) }
}

const LZ4_MAGIC: &[u8] = b"\x04\x22\x4d\x18";
/// A bit of the frame's flags.
const LZ4_INDEPENDENT: u8 = 0x20;
/// A bit of a block's length.
const LZ4_UNCOMPRESSED: u32 = 1 << 31;
/// Bits of the frame header's descriptor (RFC 8878, section 3.1.1.1.1).
const ZSTD_HAS_CONTENT_SIZE: u8 = 0xe0;
const ZSTD_RESERVED: u8 = 0x08;
const SNAPPY_JAVA_MAGIC: &[u8] = b"\x82SNAPPY\0";
const UNDECODABLE: BatchError = BatchError::Invalid("the records cannot be decompressed");
const IN_MEMORY: &str = "compressing less than 2 GiB into memory cannot fail";

#[cfg(test)]
mod tests {
    use super::*;

    /// A frame of blocks that each repeat `x` 128 Ki times.
    fn zstd_runs(blocks: usize) -> Vec<u8> {
        [&b"\x28\xb5\x2f\xfd\0\x58"[..], &b"\x02\0\x10x".repeat(blocks - 1), b"\x03\0\x10x"].concat()
    }

    fn encoded(codec: Compression, len: usize) -> Vec<u8> {
        let mut out = Vec::new();
        codec.encode(None, &vec![b'x'; len], &mut out);
        out
    }

    fn samples(blocks: usize) -> Vec<(Compression, Vec<u8>)> {
        let block = encoded(Compression::Snappy, 128 << 10);
        let framed = [&(block.len() as u32).to_be_bytes()[..], &block].concat().repeat(blocks);
        let java = [SNAPPY_JAVA_MAGIC, b"\0\0\0\x01\0\0\0\x01", &framed].concat();
        let own = [Compression::Gzip, Compression::Snappy, Compression::Lz4].map(|it| (it, encoded(it, blocks << 17)));
        own.into_iter().chain([(Compression::Snappy, java), (Compression::Zstd, zstd_runs(blocks))]).collect()
    }

    #[test]
    fn every_framing_is_decoded_unless_it_is_cut_or_continued() {
        for (codec, bytes) in samples(2) {
            assert!(codec.decode(&bytes).unwrap() == [b'x'; 256 << 10], "{codec:?}");
            for wrong in [&bytes[..bytes.len() - 5], &[&bytes[..], b"x"].concat()] {
                assert_eq!(codec.decode(wrong).err(), Some(UNDECODABLE), "{codec:?}");
            }
        }
    }

    #[test]
    fn decompression_stops_at_the_limit() {
        for (codec, bytes) in samples(257).into_iter().chain([(Compression::Zstd, zstd_runs(400))]) {
            assert_eq!(codec.decode(&bytes).err(), Some(BatchError::InflatesTooFar), "{codec:?}");
        }
    }

    #[test]
    fn a_zstd_frame_must_match_its_size_and_checksum() {
        let decode = |header: &[u8], checksum: &[u8]| {
            Compression::Zstd.decode(&[b"\x28\xb5\x2f\xfd", header, b"\x19\0\0abc", checksum].concat())
        };
        // The low half of the XXH64 of "abc".
        assert_eq!(decode(b"\x24\x03", &0xad77_0999_u32.to_le_bytes()).unwrap(), b"abc");
        assert_eq!(decode(b"\x24\x03", &[0; 4]), Err(UNDECODABLE));
        for header in [&b"\x20\x04"[..], b"\x80\0\0\0\0\0", b"\x28\x03"] {
            assert_eq!(decode(header, b""), Err(UNDECODABLE), "{header:?}");
        }
    }

    #[test]
    fn an_lz4_frame_needs_the_standard_magic_number_and_an_end_mark() {
        for options in 0..8 {
            let frame = FrameInfo::new()
                .content_size((options & 1 != 0).then_some(3))
                .block_checksums(options & 2 != 0)
                .content_checksum(options & 4 != 0);
            let mut bytes = Vec::new();
            write_lz4(frame, b"abc", &mut bytes);
            assert_eq!(Compression::Lz4.decode(&bytes).unwrap(), b"abc");
            (0..bytes.len()).for_each(|len| assert_eq!(Compression::Lz4.decode(&bytes[..len]), Err(UNDECODABLE)));
        }
        assert_eq!(Compression::Lz4.decode(b"\x02\x21\x4c\x18\x04\0\0\0\x30abc"), Err(UNDECODABLE));
    }
}
