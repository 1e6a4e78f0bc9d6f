//! Finds the common name, the dates and the key in an X.509 certificate (RFC 5280, section 4.1). It verifies nothing.
//!
//! Only the needed fields are decoded. [`x509_cert::Certificate`] would reject certificates that rustls accepts, such
//! as one with a long serial number, or a CA that is valid from before 1970.

use x509_cert::der::asn1::{AnyRef, ObjectIdentifier};
use x509_cert::der::oid::db::rfc4519::CN;
use x509_cert::der::{Decode as _, Encode as _, SliceReader, Tag, Tagged as _};
use x509_cert::spki::SubjectPublicKeyInfoRef;
use x509_cert::time::Time;

/// When a certificate is valid, as Unix time in seconds.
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
    let mut fields = signed_fields(certificate)?;
    let _version = fields.next().filter(is_version)?;
    // The subject follows the serial number, signature algorithm, issuer and validity.
    let subject = fields.nth(4)?;

    // The subject is a sequence of sets of attributes, and each attribute is an identifier and a value.
    let identifier = |attribute| children(attribute).next()?.decode_as::<ObjectIdentifier>().ok();
    let attribute = children(subject).flat_map(children).filter(|it| identifier(*it) == Some(CN)).last()?;
    let name = children(attribute).nth(1)?;
    let is_text = matches!(name.tag(), Tag::Utf8String | Tag::PrintableString | Tag::TeletexString | Tag::Ia5String);
    if is_text && !name.value().is_empty() { str::from_utf8(name.value()).ok() } else { None }
}

/// Returns the dates of a certificate in DER. A start before 1970 is returned as 0.
pub(super) fn validity(certificate: &[u8]) -> Option<Validity> {
    // The validity follows the serial number, signature algorithm and issuer. An old CA may have no version.
    let mut times = children(signed_fields(certificate)?.skip_while(is_version).nth(3)?);
    let not_before_s = unix_seconds(times.next()?).unwrap_or(0);
    let not_after_s = unix_seconds(times.next()?)?;
    Some(Validity { not_before_s, not_after_s })
}

/// The key in a DER `SubjectPublicKeyInfo`, without its algorithm.
pub(crate) fn public_key(info: &[u8]) -> Option<&[u8]> {
    SubjectPublicKeyInfoRef::from_der(info).ok()?.subject_public_key.as_bytes()
}

/// The fields of the `TBSCertificate`.
fn signed_fields(certificate: &[u8]) -> Option<impl Iterator<Item = AnyRef<'_>>> {
    children(AnyRef::from_der(certificate).ok()?).next().map(children)
}

fn is_version(field: &AnyRef<'_>) -> bool {
    field.tag().is_context_specific()
}

fn unix_seconds(time: AnyRef<'_>) -> Option<u64> {
    let time = Time::from_der(&time.to_der().ok()?).ok()?;
    Some(time.to_unix_duration().as_secs())
}

/// The elements of a sequence or a set, up to the first malformed one.
fn children(parent: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(parent.value()).ok();
    std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
}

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
