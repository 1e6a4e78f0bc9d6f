//! The search for the common name in a client's certificate.

use super::PAYLOAD;
use super::cap::Cap;

pub(super) fn common_name(input: &[u8]) -> bool {
    Cap::BINARY.check(input.len(), || triune_listener::tls::common_name(input)).is_some()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let der = |tag, contents: &[u8]| [&[tag, contents.len() as u8], contents].concat();
    // DER tags: 0x30 sequence, 0x31 set, 2 integer, 6 object id, 12 UTF-8 string. The id 2.5.4.3 is the common name.
    let attribute = der(0x30, &[der(6, &[0x55, 4, 3]), der(12, PAYLOAD.as_bytes())].concat());
    let name = der(0x30, &der(0x31, &attribute));
    let empty = der(0x30, &[]);
    // Version, serial number, signature algorithm, issuer, validity, subject.
    let fields = [der(0xa0, &der(2, &[2])), der(2, &[1]), empty.clone(), name.clone(), empty, name];
    vec![der(0x30, &der(0x30, &fields.concat()))]
}
