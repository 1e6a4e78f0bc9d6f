//! The search for the common name in a client's certificate.

use super::PAYLOAD;
use super::cap::Cap;

pub(super) fn common_name(input: &[u8]) -> bool {
    Cap::BINARY.check(input.len(), || triune_listener::tls::common_name(input)).is_some()
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let der = |tag, contents: &[u8]| [&[tag, contents.len() as u8], contents].concat();
    let attribute = der(0x30, &[der(6, &[0x55, 4, 3]), der(12, PAYLOAD.as_bytes())].concat());
    let (name, empty) = (der(0x30, &der(0x31, &attribute)), der(0x30, &[]));
    let fields = [der(0xa0, &der(2, &[2])), der(2, &[1]), empty.clone(), name.clone(), empty, name];
    vec![der(0x30, &der(0x30, &fields.concat()))]
}
