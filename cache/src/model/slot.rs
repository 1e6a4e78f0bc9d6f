//! Maps keys to hash slots (Redis Cluster specification, "Key distribution model").

/// The number of hash slots. Clients rely on it.
pub const SLOTS: u16 = 16384;

/// Returns the slot of `key`. If the key has a non-empty `{tag}`, only the tag counts.
pub fn slot(key: &[u8]) -> u16 {
    crc16(tag(key).unwrap_or(key)) % SLOTS
}

/// Whether any two of the keys have different slots.
pub(crate) fn has_several_slots<'a>(keys: impl Iterator<Item = &'a [u8]>) -> bool {
    let mut slots = keys.map(slot);
    let first = slots.next();
    slots.any(|other| Some(other) != first)
}

/// Returns the bytes between the first `{` and the next `}`, unless there are none.
fn tag(key: &[u8]) -> Option<&[u8]> {
    let rest = key.get(key.iter().position(|&byte| byte == b'{')? + 1..)?;
    rest.get(..rest.iter().position(|&byte| byte == b'}')?).filter(|tag| !tag.is_empty())
}

/// CRC-16/XMODEM. The polynomial x¹⁶ + x¹² + x⁵ + 1 is sparse enough to need no table.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, &byte| {
        let top = (crc >> 8) ^ u16::from(byte);
        let quotient = top ^ (top >> 4);
        (crc << 8) ^ (quotient << 12) ^ (quotient << 5) ^ quotient
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_of_the_specification_hold() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(slot(b"foo"), 12182);
        assert_eq!(slot(b"foo{bar}{zap}"), slot(b"bar"));
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
        assert_eq!(tag(b"foo{}{bar}"), None);
    }
}
