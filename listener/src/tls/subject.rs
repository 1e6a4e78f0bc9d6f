//! Finds the common name, the dates and the key in an X.509 certificate (RFC 5280, section 4.1). It verifies nothing.

use std::time::UNIX_EPOCH;

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The first second.
    pub not_before_s: u64,
    /// The last second.
    pub not_after_s: u64,
}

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

/// Returns the dates of a certificate in DER. A date before 1970 is returned as 0.
pub(super) fn validity(certificate: &[u8]) -> Option<Validity> {
    let (_, certificate) = elements(certificate).next()?;
    let (_, signed) = elements(certificate).next()?;
    // The validity follows the serial number, signature algorithm and issuer. An old CA may have no version.
    let (_, validity) = elements(signed).skip_while(|(tag, _)| *tag == VERSION).nth(3)?;
    let mut times = elements(validity).map(|(tag, text)| seconds(tag, str::from_utf8(text).ok()?));
    let not_before_s = times.next()??;
    let not_after_s = times.next()??;
    Some(Validity { not_before_s, not_after_s })
}

/// Reads `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ` (section 4.1.2.5).
fn seconds(tag: u8, text: &str) -> Option<u64> {
    let text = match tag {
        UTC_TIME if text < "50" => format!("20{text}"),
        UTC_TIME => format!("19{text}"),
        GENERALIZED_TIME => text.to_owned(),
        _ => return None,
    };
    if text.as_str() < "1970" {
        return Some(0);
    }
    let date = [text.get(..4)?, text.get(4..6)?, text.get(6..8)?].join("-");
    let time = [text.get(8..10)?, text.get(10..12)?, text.get(12..)?].join(":");
    Some(humantime::parse_rfc3339(&format!("{date}T{time}")).ok()?.duration_since(UNIX_EPOCH).ok()?.as_secs())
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
const UTC_TIME: u8 = 23;
const GENERALIZED_TIME: u8 = 24;
/// The object identifier 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_read_in_both_encodings() {
        // From 2050 on, a year has four digits.
        for (year, seconds) in [(1960, 0), (1999, 915_148_800), (2049, 2_493_072_000), (2050, 2_524_608_000)] {
            let mut params = rcgen::CertificateParams::default();
            params.not_before = rcgen::date_time_ymd(year, 1, 1);
            params.not_after = rcgen::date_time_ymd(2100, 1, 1);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            let expected = Validity { not_before_s: seconds, not_after_s: 4_102_444_800 };
            assert_eq!(validity(certificate.der()), Some(expected));
        }
    }
}
