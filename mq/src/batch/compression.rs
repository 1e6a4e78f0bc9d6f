//! The four codecs of a batch's records, in the framings that Kafka's clients use.
//!
//! Decoding stops at [`INFLATED_BYTES_MAX`]. It can take tens of milliseconds, so the state machine never does it.

use std::io::{Read, Write};

use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

use crate::BatchError;

/// The size limit of a batch's records after decompression.
pub const INFLATED_BYTES_MAX: usize = 16 << 20;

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
    pub(super) fn decode(self, mut input: &[u8]) -> Result<Vec<u8>, BatchError> {
        let mut out = Vec::new();
        match self {
            Self::None => read_all(&mut input, &mut out)?,
            Self::Gzip => read_all(&mut flate2::bufread::GzDecoder::new(&mut input), &mut out)?,
            Self::Snappy => read_snappy(&mut input, &mut out)?,
            Self::Lz4 => read_all(&mut lz4_flex::frame::FrameDecoder::new(&mut input), &mut out)?,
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

    /// Appends to `out` and returns the codec that was used. There is no encoder for zstd; gzip comes closest in size.
    pub(super) fn encode(self, records: &[u8], out: &mut Vec<u8>) -> Self {
        match self {
            Self::None => out.extend_from_slice(records),
            Self::Gzip => {
                let mut encoder = flate2::write::GzEncoder::new(out, flate2::Compression::default());
                encoder.write_all(records).and_then(|()| encoder.try_finish()).expect(IN_MEMORY);
            }
            Self::Snappy => out.extend(snap::raw::Encoder::new().compress_vec(records).expect(IN_MEMORY)),
            Self::Lz4 => {
                let frame = lz4_flex::frame::FrameInfo::new().block_size(lz4_flex::frame::BlockSize::Max64KB);
                let mut encoder = lz4_flex::frame::FrameEncoder::with_frame_info(frame, out);
                encoder.write_all(records).expect(IN_MEMORY);
                encoder.try_finish().expect(IN_MEMORY);
            }
            Self::Zstd => return Self::Gzip.encode(records, out),
        }
        self
    }
}

/// Reads at most one byte more than the limit.
fn read_all(decoder: &mut dyn Read, out: &mut Vec<u8>) -> Result<(), BatchError> {
    decoder.take(INFLATED_BYTES_MAX as u64 + 1).read_to_end(out).map(drop).or(Err(UNDECODABLE))
}

/// librdkafka sends one block. The Java client sends a magic number, two versions, and blocks with their lengths.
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
    let (start, len) = (out.len(), snap::raw::decompress_len(block).or(Err(UNDECODABLE))?);
    if len > INFLATED_BYTES_MAX - start {
        return Err(BatchError::InflatesTooFar);
    }
    out.resize(start + len, 0);
    snap::raw::Decoder::new().decompress(block, out.split_at_mut(start).1).map(drop).or(Err(UNDECODABLE))
}

/// A streaming decoder would fill the frame's window, up to 128 MiB, before it returns a byte.
fn read_zstd(input: &mut &[u8], out: &mut Vec<u8>) -> Result<(), BatchError> {
    let mut decoder = FrameDecoder::new();
    decoder.init(&mut *input).or(Err(UNDECODABLE))?;
    decoder.decode_blocks(input, BlockDecodingStrategy::UptoBytes(INFLATED_BYTES_MAX + 1)).or(Err(UNDECODABLE))?;
    if !decoder.is_finished() {
        return Err(BatchError::InflatesTooFar);
    }
    *out = decoder.collect().unwrap_or_default();
    Ok(())
}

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
        codec.encode(&vec![b'x'; len], &mut out);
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
        for (codec, bytes) in samples(129).into_iter().chain([(Compression::Zstd, zstd_runs(200))]) {
            assert_eq!(codec.decode(&bytes).err(), Some(BatchError::InflatesTooFar), "{codec:?}");
        }
    }
}
