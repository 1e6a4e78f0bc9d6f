//! The trace context of a caller, in the form of the header `traceparent` (W3C Trace Context, section 3.2).

use std::fmt;

/// Identifies a span of a caller's trace. It is displayed as the value of a `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The ID of the trace. It is not 0.
    pub trace_id: u128,
    /// The ID of the caller's span. It is not 0.
    pub span_id: u64,
    /// Bit 0 indicates whether the caller records the trace. The other bits are passed on unchanged.
    pub flags: u8,
}

impl TraceContext {
    /// The name of the header, in gRPC metadata and in a Kafka record.
    pub const HEADER: &'static str = "traceparent";

    /// Reads the value of the header. Returns `None` if it is malformed, and the header must then be ignored.
    pub fn parse(header: &[u8]) -> Option<Self> {
        let mut fields = header.split(|byte| *byte == b'-');
        let version = hex(fields.next()?, 2)?;
        let trace_id = hex(fields.next()?, 32)?;
        let span_id = hex(fields.next()?, 16)? as u64;
        let flags = hex(fields.next()?, 2)? as u8;
        // A later version may add fields, and the version 255 is forbidden.
        let has_valid_version = if version == 0 { fields.next().is_none() } else { version != 0xff };
        (has_valid_version && trace_id != 0 && span_id != 0).then_some(Self { trace_id, span_id, flags })
    }

    /// Whether the caller records this trace.
    pub const fn is_sampled(self) -> bool {
        self.flags & 1 != 0
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, self.flags)
    }
}

/// Reads exactly `len` lower-case digits.
fn hex(digits: &[u8], len: usize) -> Option<u128> {
    if digits.len() != len {
        return None;
    }
    digits.iter().try_fold(0, |number: u128, digit| {
        let value = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => return None,
        };
        Some(number << 4 | u128::from(value))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const IDS: &str = "0af7651916cd43dd8448eb211c80319c-00f067aa0ba902b7";

    fn parsed(header: &str) -> Option<TraceContext> {
        TraceContext::parse(header.as_bytes())
    }

    #[test]
    fn only_bit_0_of_the_flags_means_sampled_and_all_are_passed_on() {
        for (flags, is_sampled) in [("00", false), ("01", true), ("02", false), ("03", true)] {
            let header = format!("00-{IDS}-{flags}");
            let context = parsed(&header).unwrap();
            assert_eq!((context.is_sampled(), context.to_string()), (is_sampled, header));
        }
    }

    #[test]
    fn a_later_version_may_have_more_fields() {
        assert_eq!(parsed(&format!("01-{IDS}-01-more")).unwrap().to_string(), format!("00-{IDS}-01"));
    }

    #[test]
    fn a_malformed_header_is_no_context() {
        for header in [
            String::new(),
            format!("00-{IDS}"),
            format!("00-{IDS}-1"),
            format!("00-{IDS}-+1"),
            format!("00-{IDS}-01-more"),
            format!("ff-{IDS}-01"),
            format!("00-{}-01", IDS.to_uppercase()),
            format!("00-{:032}-00f067aa0ba902b7-01", 0),
            format!("00-0af7651916cd43dd8448eb211c80319c-{:016}-01", 0),
        ] {
            assert_eq!(parsed(&header), None, "{header}");
        }
    }
}
