//! Edits a message in protobuf's encoding without knowing its type. The fields that are not named keep their bytes.

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};

use super::{Error, MALFORMED};

/// The fields of one message, each with its tag, in their order.
#[derive(Debug, Default)]
pub(super) struct Fields(Vec<(u32, Field)>);

#[derive(Debug)]
enum Field {
    Number(u64),
    /// A message, a string, or a packed list.
    Delimited(Bytes),
    Fixed(WireType, Bytes),
}

impl Fields {
    pub(super) fn decode(mut input: Bytes) -> Result<Self, Error> {
        let mut fields = Vec::new();
        while !input.is_empty() {
            let (tag, wire_type) = decode_key(&mut input)?;
            let field = match wire_type {
                WireType::Varint => Field::Number(decode_varint(&mut input)?),
                WireType::LengthDelimited => {
                    let length = decode_varint(&mut input)?;
                    Field::Delimited(take(&mut input, length)?)
                }
                WireType::SixtyFourBit => Field::Fixed(wire_type, take(&mut input, 8)?),
                WireType::ThirtyTwoBit => Field::Fixed(wire_type, take(&mut input, 4)?),
                WireType::StartGroup | WireType::EndGroup => return Err(MALFORMED),
            };
            fields.push((tag, field));
        }
        Ok(Self(fields))
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        for (tag, field) in &self.0 {
            match field {
                Field::Number(number) => {
                    encode_key(*tag, WireType::Varint, &mut out);
                    encode_varint(*number, &mut out);
                }
                Field::Delimited(bytes) => {
                    encode_key(*tag, WireType::LengthDelimited, &mut out);
                    encode_varint(bytes.len() as u64, &mut out);
                    out.extend_from_slice(bytes);
                }
                Field::Fixed(wire_type, bytes) => {
                    encode_key(*tag, *wire_type, &mut out);
                    out.extend_from_slice(bytes);
                }
            }
        }
        out.into()
    }

    /// Returns a number, or the first of a packed list.
    pub(super) fn number(&self, tag: u32) -> Option<u64> {
        match &self.0.iter().find(|(it, _)| *it == tag)?.1 {
            Field::Number(number) => Some(*number),
            Field::Delimited(list) => decode_varint(&mut list.clone()).ok(),
            Field::Fixed(..) => None,
        }
    }

    /// Replaces a field by a number, or removes it.
    pub(super) fn set(&mut self, tag: u32, number: Option<u64>) {
        self.remove(tag);
        if let Some(number) = number {
            let at = self.0.partition_point(|(it, _)| *it < tag);
            self.0.insert(at, (tag, Field::Number(number)));
        }
    }

    pub(super) fn remove(&mut self, tag: u32) {
        self.0.retain(|(it, _)| *it != tag);
    }

    /// Moves a number to another tag, in place of the field that has that.
    pub(super) fn retag(&mut self, from: u32, to: u32) {
        self.set(to, self.number(from));
        self.remove(from);
    }

    /// Replaces the bytes of a message or a string, if it is present.
    pub(super) fn replace(&mut self, tag: u32, new: impl FnOnce(Bytes) -> Result<Bytes, Error>) -> Result<(), Error> {
        if let Some((_, Field::Delimited(bytes))) = self.0.iter_mut().find(|(it, _)| *it == tag) {
            *bytes = new(bytes.clone())?;
        }
        Ok(())
    }
}

/// Decodes a message, changes it, and encodes it again.
pub(super) fn edit(message: Bytes, change: impl FnOnce(&mut Fields) -> Result<(), Error>) -> Result<Bytes, Error> {
    let mut fields = Fields::decode(message)?;
    change(&mut fields)?;
    Ok(fields.encode())
}

pub(super) fn take(input: &mut Bytes, count: u64) -> Result<Bytes, Error> {
    if count <= input.len() as u64 { Ok(input.split_to(count as usize)) } else { Err(MALFORMED) }
}
