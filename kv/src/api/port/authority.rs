//! Replaces an invalid HTTP/2 `:authority` before the HTTP/2 library sees it.
//!
//! etcd ignores the value, and its clients rely on that: etcdctl 3.4 sends `http://host:port`, and clientv3 3.5.0 sends
//! `#initially=[host:port;…]`. The library rejects such requests as malformed, as RFC 9113 8.3.1 allows.
//!
//! The rewriter does no I/O. If the first request of a connection is valid, the rest is not inspected.
//!
//! 1. Only the value of a literal `:authority` (HPACK static index 1) changes.
//! 2. The replacement is never longer, so this end's header table never evicts an entry sooner than the client expects
//!    (RFC 7541 4.4), and the client's indexes stay valid.
//! 3. At most one HEADERS frame is buffered. Input that cannot be parsed passes unchanged to the library.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hyper::http::uri::Authority;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// HTTP/2's default frame size limit. A larger HEADERS frame is not inspected.
const HEADERS_BYTES_MAX: usize = 16 << 10;
/// Replaces an invalid value of at least this length.
const REPLACEMENT: &[u8] = b"localhost";

/// The state of one connection.
#[derive(Debug, Default)]
pub(super) struct AuthorityRewriter {
    state: State,
    /// Input that is not passed on yet.
    held: BytesMut,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum State {
    /// Waiting for the connection preface.
    #[default]
    Preface,
    /// Between two frames.
    Frame {
        /// The first HEADERS frame was rewritten, so later ones are inspected too.
        rewriting: bool,
    },
    /// In the payload of a frame that is not inspected.
    Skip { left: usize, rewriting: bool },
    /// All further input passes unchanged.
    Off,
}

impl AuthorityRewriter {
    /// Whether all further input passes unchanged, so that [`Self::push`] need not be called.
    pub(super) fn is_off(&self) -> bool {
        self.state == State::Off && self.held.is_empty()
    }

    /// Consumes bytes from the client, and appends those that are ready to `out`.
    pub(super) fn push(&mut self, bytes: &[u8], out: &mut BytesMut) {
        self.held.extend_from_slice(bytes);
        while self.advance(out) {}
    }

    /// Makes one state transition. Returns `false` if it needs more input.
    fn advance(&mut self, out: &mut BytesMut) -> bool {
        match self.state {
            State::Off => {
                out.unsplit(self.held.split());
                false
            }
            State::Preface => {
                if !self.held.starts_with(PREFACE) {
                    if !PREFACE.starts_with(&self.held) {
                        self.state = State::Off;
                        return true;
                    }
                    return false;
                }
                out.put(self.held.split_to(PREFACE.len()));
                self.state = State::Frame { rewriting: false };
                true
            }
            State::Skip { left, rewriting } => {
                let take = left.min(self.held.len());
                out.put(self.held.split_to(take));
                let left = left - take;
                self.state = if left == 0 { State::Frame { rewriting } } else { State::Skip { left, rewriting } };
                left == 0
            }
            State::Frame { rewriting } => self.frame(rewriting, out),
        }
    }

    /// Handles the frame at the start of the input. Returns `false` if it needs more input.
    fn frame(&mut self, rewriting: bool, out: &mut BytesMut) -> bool {
        let Some(header) = self.held.get(..FRAME_HEADER_BYTES) else { return false };
        let mut header = header;
        let len = usize::try_from(header.get_uint(3)).unwrap_or(usize::MAX);
        let kind = header.get_u8();
        let flags = header.get_u8();

        if kind != HEADERS || flags & END_HEADERS == 0 || len > HEADERS_BYTES_MAX {
            out.put(self.held.split_to(FRAME_HEADER_BYTES));
            // The affected Go clients send their first request in a single HEADERS frame.
            self.state = if kind == HEADERS && !rewriting { State::Off } else { State::Skip { left: len, rewriting } };
            return true;
        }

        if self.held.len() < FRAME_HEADER_BYTES + len {
            return false;
        }
        let mut frame = self.held.split_to(FRAME_HEADER_BYTES + len).freeze();
        let header = frame.split_to(FRAME_HEADER_BYTES);
        match rewritten(&frame, flags) {
            None => {
                out.put(header);
                out.put(frame);
                self.state = if rewriting { State::Frame { rewriting } } else { State::Off };
            }
            Some(payload) => {
                out.put_uint(payload.len() as u64, 3);
                out.put(header.get(3..).unwrap_or_default());
                out.put(payload);
                self.state = State::Frame { rewriting: true };
            }
        }
        true
    }
}

/// The payload of a HEADERS frame with its `:authority` replaced; `None` if it is valid or cannot be parsed.
fn rewritten(payload: &Bytes, flags: u8) -> Option<BytesMut> {
    // The header block follows one byte with the length of the padding, and five bytes of priority, if the flags say
    // so.
    let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY != 0 { 5 } else { 0 };
    let padding = if flags & PADDED != 0 { usize::from(*payload.first()?) } else { 0 };
    let end = payload.len().checked_sub(padding)?;
    let block = payload.get(before..end)?;
    let (start, len) = bad_authority(block)?;

    let mut out = BytesMut::with_capacity(payload.len());
    out.put(payload.get(..before + start)?);
    out.put_u8(u8::try_from(REPLACEMENT.len()).ok()?);
    out.put(REPLACEMENT);
    out.put(payload.get(before + start + len..)?);
    (out.len() <= payload.len()).then_some(out)
}

/// The offset and size of an invalid `:authority` value in a header block, including its length prefix.
fn bad_authority(block: &[u8]) -> Option<(usize, usize)> {
    let mut at = 0;
    while let Some(first) = block.get(at).copied() {
        // The first bits give the kind of field, and so the width of its index (RFC 7541 6).
        let bits = match first {
            // An indexed field has no value of its own.
            0x80.. => {
                at += integer(block.get(at..)?, 7)?.1;
                continue;
            }
            0x40.. => 6,
            // A change of the table's size.
            0x20.. => {
                at += integer(block.get(at..)?, 5)?.1;
                continue;
            }
            _ => 4,
        };
        let (name, taken) = integer(block.get(at..)?, bits)?;
        at += taken;
        // Index 0 means that the name follows as a string. Index 1 is `:authority`.
        if name == 0 {
            at += string(block.get(at..)?)?.0;
        }
        let (taken, value, huffman) = string(block.get(at..)?)?;
        if name == 1 && needs_replacement(value, huffman) {
            return Some((at, taken));
        }
        at += taken;
    }
    None
}

/// Decodes an integer with a prefix of `bits` bits (RFC 7541 5.1). Also returns its encoded size.
fn integer(bytes: &[u8], bits: u32) -> Option<(usize, usize)> {
    let mask = (1_usize << bits) - 1;
    let mut value = usize::from(*bytes.first()?) & mask;
    if value < mask {
        return Some((value, 1));
    }
    for (at, byte) in bytes.iter().enumerate().skip(1).take(4) {
        value += (usize::from(*byte) & 0x7f) << (7 * (at - 1));
        if byte & 0x80 == 0 {
            return Some((value, at + 1));
        }
    }
    None
}

/// Returns the encoded size of a string (RFC 7541 5.2), its contents, and whether they are Huffman-coded.
fn string(bytes: &[u8]) -> Option<(usize, &[u8], bool)> {
    let huffman = bytes.first()? & 0x80 != 0;
    let (len, taken) = integer(bytes, 7)?;
    Some((taken + len, bytes.get(taken..taken.checked_add(len)?)?, huffman))
}

/// Whether the library's own parser rejects the value, and replacing it keeps invariant 2.
fn needs_replacement(value: &[u8], huffman: bool) -> bool {
    let text = if huffman { decode_huffman(value) } else { Some(value.to_vec()) };
    text.is_some_and(|text| text.len() >= REPLACEMENT.len() && Authority::try_from(text).is_err())
}

/// Decodes a string, or returns `None` if it has a symbol outside [`SYMBOLS_BY_CODE_BITS`].
///
/// The code is canonical: codes of one length are consecutive numbers, and longer codes follow them.
fn decode_huffman(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let mut bits = 0;
    let mut rank = 0;
    for bit in bytes.iter().flat_map(|byte| (0..8).rev().map(move |shift| (byte >> shift) & 1)) {
        bits += 1;
        rank = rank * 2 + usize::from(bit);
        let symbols = SYMBOLS_BY_CODE_BITS.get(bits)?;
        if let Some(symbol) = symbols.get(rank) {
            text.push(*symbol);
            bits = 0;
            rank = 0;
        } else {
            rank -= symbols.len();
        }
    }
    Some(text)
}

/// The symbols of RFC 7541 appendix B whose codes have at most 15 bits: all printable ASCII except the backslash.
const SYMBOLS_BY_CODE_BITS: [&[u8]; 16] = [
    b"",
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
    b"^}",
    b"<`{",
];

#[cfg(test)]
mod tests {
    use super::*;

    /// grpc-go's encoding of `:authority: http://127.0.0.1:2379`: literal with indexing, name 1, Huffman.
    fn literal_huffman() -> Vec<u8> {
        // 1 00001, 2 00010, 7 011101, 0 00000, . 010111, 3 011001, 9 011111, : 1011100
        let code = "100111 01001 01001 101011 1011100 011000 011000 00001 00010 011101 010111 00000 010111 00000 010111 \
                    00001 1011100 00010 011001 011101 011111";
        let mut bits: Vec<u8> = code.bytes().filter(u8::is_ascii_digit).map(|b| b - b'0').collect();
        while !bits.len().is_multiple_of(8) {
            bits.push(1);
        }
        let bytes: Vec<u8> = bits.chunks(8).map(|c| c.iter().fold(0, |byte, bit| byte << 1 | bit)).collect();
        [&[0x41, 0x80 | bytes.len() as u8][..], &bytes].concat()
    }

    fn literal_raw(value: &str) -> Vec<u8> {
        [&[0x41, value.len() as u8][..], value.as_bytes()].concat()
    }

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let len = (payload.len() as u32).to_be_bytes();
        [&len[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn conversation(authority: &[u8]) -> Vec<u8> {
        // :method POST, :scheme http, :path /x as a literal, then :authority, then an indexed field.
        let block = [&[0x83, 0x86, 0x44, 2, b'/', b'x'][..], authority, &[0x82]].concat();
        [PREFACE, &frame(4, 0, &[]), &frame(HEADERS, END_HEADERS, &block), &frame(0, 1, b"data")].concat()
    }

    /// Also checks that the result is the same for every read size.
    fn rewrite(bytes: &[u8]) -> (Vec<u8>, bool) {
        let mut results = (1..=bytes.len()).map(|cut| {
            let mut rewriter = AuthorityRewriter::default();
            let mut out = BytesMut::new();
            bytes.chunks(cut).for_each(|chunk| rewriter.push(chunk, &mut out));
            (out.to_vec(), rewriter.is_off())
        });
        let first = results.next().unwrap();
        assert!(results.all(|other| other == first));
        first
    }

    #[test]
    fn a_url_is_replaced_and_nothing_else_changes() {
        for authority in [literal_huffman(), literal_raw("http://127.0.0.1:2379"), literal_raw("https://[::1]:2379")] {
            let (rewritten, off) = rewrite(&conversation(&authority));
            assert_eq!(rewritten, conversation(&literal_raw("localhost")));
            assert!(!off, "the next request may repeat the value");
        }
    }

    #[test]
    fn a_list_of_endpoints_is_replaced() {
        for list in ["#initially=[127.0.0.1:2379;127.0.0.1:2479]", "10.0.0.1:2379,10.0.0.2:2379", "a:2379%2Cb:2379"] {
            assert_eq!(rewrite(&conversation(&literal_raw(list))).0, conversation(&literal_raw("localhost")), "{list}");
        }
    }

    #[test]
    fn huffman_strings_decode_as_in_rfc_7541() {
        let example = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decode_huffman(&example).unwrap(), b"www.example.com");
        for (code, symbol) in [([0xff, 0xaf], b"#"), ([0xff, 0xdf], b"["), ([0xff, 0xfd], b"{")] {
            assert_eq!(decode_huffman(&code).unwrap(), symbol);
        }
        assert_eq!(decode_huffman(&[0xff, 0xfe, 0x1f]), None, "a backslash");
    }

    #[test]
    fn a_well_formed_connection_passes_and_is_left_alone() {
        for authority in [literal_raw("127.0.0.1:2379"), literal_raw("httpd:80"), vec![0xc0]] {
            let input = conversation(&authority);
            assert_eq!(rewrite(&input), (input, true));
        }
    }

    #[test]
    fn later_requests_are_rewritten_too() {
        let block = [&[0x83][..], &literal_huffman()].concat();
        let input = [conversation(&literal_huffman()), frame(HEADERS, END_HEADERS, &block)].concat();
        let (rewritten, _) = rewrite(&input);
        assert_eq!(rewritten.windows(9).filter(|w| *w == b"localhost").count(), 2);
    }

    #[test]
    fn padding_and_priority_stay_where_they_are() {
        let block = [&[3, 0, 0, 0, 0, 9][..], &literal_huffman(), &[0, 0, 0]].concat();
        let input = [PREFACE, &frame(HEADERS, END_HEADERS | PADDED | PRIORITY, &block)].concat();
        let block = [&[3, 0, 0, 0, 0, 9][..], &literal_raw("localhost"), &[0, 0, 0]].concat();
        assert_eq!(rewrite(&input).0, [PREFACE, &frame(HEADERS, END_HEADERS | PADDED | PRIORITY, &block)].concat());
    }

    #[test]
    fn invalid_http2_passes_unchanged() {
        let mut noise = b"GET / HTTP/1.1\r\n\r\n".to_vec();
        assert_eq!(rewrite(&noise), (noise.clone(), true));
        noise = [PREFACE, &frame(HEADERS, END_HEADERS, &[0x41, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff])].concat();
        assert_eq!(rewrite(&noise).0, noise);
    }
}
