//! A peer connection: a hello, then frames.

use triune_transport::tcp::Hello;
use triune_transport::tcp::codec::{
    FRAGMENT_BYTES, FRAME_HEADER_BYTES, FrameDecoder, FrameError, HELLO_HEADER_BYTES, HelloHeader, HelloKind, Open,
    encode_header,
};
use triune_transport::{Channel, Lane};

use super::cap::Cap;
use super::{PAYLOAD, crc_of, len_at, seal, select, with_selector};

/// The first byte sets the size of each read from the socket.
pub(super) fn connection(input: &[u8]) -> bool {
    let (read_bytes, wire) = select(input);
    let mut wire = wire.to_vec();
    seal_connection(&mut wire);
    let Some((hello_kind, hello, frames)) = Cap::BINARY.check(wire.len(), || read_hello(&wire)) else { return false };
    assert_eq!(read_hello(&hello.encode(hello_kind)), Some((hello_kind, hello, &[][..])));
    let HelloKind::Open(Open::Link(lane)) = hello_kind else { return true };
    Cap::BUFFERED.check(frames.len(), || read_frames(frames, lane, usize::from(read_bytes) + 1)).is_ok()
}

fn read_hello(wire: &[u8]) -> Option<(HelloKind, Hello, &[u8])> {
    let (header, rest) = wire.split_first_chunk()?;
    let header = HelloHeader::decode(header).ok()?;
    let (body, rest) = rest.split_at_checked(header.body_bytes())?;
    let (hello_kind, hello) = header.decode_body(body).ok()?;
    Some((hello_kind, hello, rest))
}

fn read_frames(wire: &[u8], lane: Lane, read_bytes: usize) -> Result<(), FrameError> {
    let mut decoder = FrameDecoder::new(lane, 64 << 20);
    let mut unread = wire;
    for piece in wire.chunks(read_bytes) {
        decoder.space().extend_from_slice(piece);
        while let Some((channel, payload)) = decoder.next_frame()? {
            // A longer input can have fragments, and then the frames can complete out of order.
            if wire.len() <= FRAGMENT_BYTES {
                unread = unread.strip_prefix(&frame(channel, &payload)[..]).expect("a frame encodes to its input");
            }
        }
    }
    decoder.finish()
}

fn frame(channel: Channel, payload: &[u8]) -> Vec<u8> {
    [&encode_header(channel, payload), payload].concat()
}

/// Both headers end with the checksum of their other bytes and of the body.
fn seal_connection(mut wire: &mut [u8]) -> Option<()> {
    // The body's length is at byte 12 of a hello's header, and at byte 0 of a frame's.
    let mut header = HELLO_HEADER_BYTES;
    let mut length_at = 12;
    loop {
        let (message, rest) = wire.split_at_mut_checked(header + len_at(wire, length_at)?)?;
        seal(message, header - 4, crc_of(&[&message[..header - 4], &message[header..]]));
        wire = rest;
        header = FRAME_HEADER_BYTES;
        length_at = 0;
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let hello = Hello { name: "m1".into(), peer_addr: "m1:2380".into(), payload: PAYLOAD.into(), ..Hello::default() };
    let link = |channel: Channel| {
        let hello = hello.encode(HelloKind::Open(Open::Link(channel.lane())));
        // Reads of 5 bytes.
        with_selector(4, [hello, frame(channel, PAYLOAD.as_bytes()), frame(channel, &[])].concat())
    };
    Channel::ALL.map(link).into()
}
