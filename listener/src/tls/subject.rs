//! Finds the common name and the key in an X.509 certificate (RFC 5280, section 4.1). It verifies nothing.

/// Returns the subject's common name from a version 3 certificate in DER. Of several names the last counts, as in etcd.
#[must_use]
pub fn common_name(certificate: &[u8]) -> Option<&str> {
    let (_, certificate) = elements(certificate).next()?;
    let (_, signed) = elements(certificate).next()?;
    // The subject follows the version, serial number, signature algorithm, issuer and validity.
    let mut fields = elements(signed);
    let (VERSION, _) = fields.next()? else { return None };
    let (_, subject) = fields.nth(4)?;

    // The subject is a sequence of sets of attributes, and each attribute is an identifier and a value.
    let names = elements(subject).flat_map(|(_, set)| elements(set)).filter_map(|(_, attribute)| {
        let mut parts = elements(attribute);
        let identifier = parts.next()?;
        if identifier == (OBJECT_IDENTIFIER, COMMON_NAME) { parts.next() } else { None }
    });
    match names.last()? {
        (UTF8_STRING | PRINTABLE_STRING | TELETEX_STRING | IA5_STRING, name @ [_, ..]) => str::from_utf8(name).ok(),
        _ => None,
    }
}

/// The key in a DER `SubjectPublicKeyInfo`, without its algorithm.
pub(crate) fn public_key(info: &[u8]) -> Option<&[u8]> {
    let (BIT_STRING, [0, key @ ..]) = elements(elements(info).next()?.1).nth(1)? else { return None };
    Some(key)
}

/// The tags and contents of consecutive DER elements, up to the first malformed one.
fn elements(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        // A length below 128 takes one byte. Otherwise that byte says how many follow.
        let (tag, length, rest) = match input {
            [tag, length @ ..=0x7f, rest @ ..] | [tag, 0x81, length, rest @ ..] => (tag, u16::from(*length), rest),
            [tag, 0x82, high, low, rest @ ..] => (tag, u16::from_be_bytes([*high, *low]), rest),
            _ => return None,
        };
        let (contents, rest) = rest.split_at_checked(length.into())?;
        input = rest;
        Some((*tag, contents))
    })
}

const VERSION: u8 = 0xa0;
const BIT_STRING: u8 = 3;
const OBJECT_IDENTIFIER: u8 = 6;
const UTF8_STRING: u8 = 12;
const PRINTABLE_STRING: u8 = 19;
const TELETEX_STRING: u8 = 20;
const IA5_STRING: u8 = 22;
/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
