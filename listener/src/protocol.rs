//! The description of a protocol, for the code that all ports share.

/// Describes a client protocol.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    /// Names the port in errors and in the log.
    pub name: &'static str,
    /// The protocols that TLS offers (RFC 7301), best first.
    pub alpn: &'static [&'static str],
    /// What a client without TLS receives on a port that requires it. May be empty.
    pub plain_reply: &'static [u8],
    /// What a client beyond the limit on connections receives. May be empty.
    pub rejection: &'static [u8],
}

impl Protocol {
    /// Describes a protocol that sends nothing to a rejected client, because an error can only be sent in response to a
    /// decoded request.
    pub const fn binary(name: &'static str) -> Self {
        Self { name, alpn: &[], plain_reply: b"", rejection: b"" }
    }

    /// Describes HTTP, in the versions that `alpn` names.
    pub const fn http(name: &'static str, alpn: &'static [&'static str]) -> Self {
        // The response of Go's HTTP server.
        let plain_reply = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n";
        Self { name, alpn, plain_reply, rejection: b"" }
    }
}
