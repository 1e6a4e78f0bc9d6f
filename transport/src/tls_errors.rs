//! Says in one sentence why TLS has failed, and what to do.
//!
//! rustls rejects some certificates that OpenSSL accepts, and names the reason only by an identifier in its code.

use std::error::Error;
use std::{fmt, io};

use rustls::{AlertDescription, CertificateError};

/// An error of rustls, which `Display` explains.
#[derive(Clone, Debug, PartialEq)]
pub struct Explained(pub rustls::Error);

impl Explained {
    /// Finds an error of rustls in `error` or among its causes.
    pub fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        if let Some(found) = error.downcast_ref::<rustls::Error>() {
            return Some(Self(found.clone()));
        }
        if let Some(found) = error.downcast_ref::<Self>() {
            return Some(found.clone());
        }
        // The source of an `io::Error` skips the error that it wraps.
        match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
            Some(wrapped) => Self::find(wrapped),
            None => Self::find(error.source()?),
        }
    }
}

/// Replaces an error of rustls by its explanation, and keeps the kind.
pub fn explain(error: io::Error) -> io::Error {
    match Explained::find(&error) {
        Some(explained) => io::Error::new(error.kind(), explained),
        None => error,
    }
}

impl From<rustls::Error> for Explained {
    fn from(error: rustls::Error) -> Self {
        Self(error)
    }
}

impl Error for Explained {}

impl fmt::Display for Explained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.0 {
            rustls::Error::InvalidCertificate(error) => return certificate(error, f),
            rustls::Error::AlertReceived(alert) => alert_text(*alert),
            rustls::Error::NoCertificatesPresented => "the other end has sent no certificate; give it one",
            rustls::Error::PeerIncompatible(_) => INCOMPATIBLE,
            rustls::Error::NoApplicationProtocol => WRONG_PORT,
            rustls::Error::InvalidMessage(_) => "the other end does not use TLS; check the port and its settings",
            other => return write!(f, "the TLS session is broken ({other}); connect again"),
        })
    }
}

fn certificate(error: &CertificateError, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    use CertificateError::*;
    f.write_str(match error {
        UnknownIssuer => {
            "the certificate is from an issuer that is not trusted; check the CA file, and put any intermediate \
             certificates after the certificate in its file"
        }
        NotValidForNameContext { expected, presented } => {
            let name = expected.to_str();
            let has = match presented.as_slice() {
                [] => "its common name does not count".to_owned(),
                names => format!("it has {}", Vec::from_iter(names.iter().map(|it| bare_name(it))).join(", ")),
            };
            return write!(f, "the certificate is not valid for {name} ({has}); add that name to its subjectAltName");
        }
        ExpiredContext { time, not_after } => {
            let seconds = time.as_secs().saturating_sub(not_after.as_secs());
            return write!(f, "the certificate expired {} ago; renew it, or correct the clock", span(seconds));
        }
        NotValidYetContext { time, not_before } => {
            let seconds = not_before.as_secs().saturating_sub(time.as_secs());
            return write!(f, "the certificate is not valid for another {}; correct the clock", span(seconds));
        }
        InvalidPurposeContext { required, .. } => {
            return write!(f, "the certificate is not meant for {required}; add that to its extendedKeyUsage");
        }
        UnsupportedSignatureAlgorithmContext { .. } | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "the certificate or its issuer uses an unsupported algorithm, such as SHA-1 or P-521; issue it with \
             SHA-256, and a key of RSA, P-256, P-384 or Ed25519"
        }
        BadSignature => {
            "the certificate's signature is not valid; check that the CA file has its issuer and not another of that \
             name, and that each RSA key has at least 2048 bits"
        }
        Other(other) => other.0.downcast_ref().map_or(MALFORMED, webpki_text),
        _ => MALFORMED,
    })
}

const fn webpki_text(error: &webpki::Error) -> &'static str {
    match error {
        webpki::Error::UnsupportedCertVersion => {
            "the certificate has X.509 version 1, which `openssl x509 -req` makes without extensions; issue it again \
             with a subjectAltName in -extfile"
        }
        webpki::Error::CaUsedAsEndEntity => {
            "the certificate is marked as a CA, as `openssl req -x509` does by default; issue it again with \
             -addext basicConstraints=CA:FALSE"
        }
        webpki::Error::EndEntityUsedAsCa | webpki::Error::PathLenConstraintViolated => {
            "an intermediate certificate may not sign others; issue it again with basicConstraints=CA:TRUE, and check \
             the pathlen of its issuers"
        }
        webpki::Error::UnsupportedCriticalExtension => {
            "the certificate has a critical extension that is not supported; issue it again without that"
        }
        webpki::Error::NameConstraintViolation => {
            "the certificate has a name that its CA may not sign for; check the nameConstraints of the CA"
        }
        _ => MALFORMED,
    }
}

const fn alert_text(alert: AlertDescription) -> &'static str {
    use AlertDescription::*;
    match alert {
        CertificateRequired => "the other end requires a certificate; give this end one",
        UnknownCA => "the other end does not trust the issuer of this end's certificate; check its CA file",
        CertificateExpired => "the other end finds this end's certificate expired; renew it, or correct the clock",
        BadCertificate | UnsupportedCertificate | CertificateRevoked | CertificateUnknown | DecryptError => {
            "the other end rejects this end's certificate; its log has the reason"
        }
        ProtocolVersion | InsufficientSecurity => INCOMPATIBLE,
        NoApplicationProtocol => WRONG_PORT,
        _ => "the other end has aborted TLS, as when it needs a certificate or other ciphers; its log has the reason",
    }
}

/// rustls lists a name as `DnsName("db")` or `IpAddress(10.0.0.1)`.
fn bare_name(name: &str) -> &str {
    name.split_once('(').map_or(name, |(_, rest)| rest.trim_matches(['"', ')']))
}

fn span(seconds: u64) -> String {
    if seconds < 2 * 86_400 { format!("{seconds} s") } else { format!("{} days", seconds / 86_400) }
}

const MALFORMED: &str = "the certificate is malformed or does not follow RFC 5280; issue it again with a current tool";
const INCOMPATIBLE: &str = "the two ends have no TLS version or cipher in common; enable TLS 1.3, or TLS 1.2 with ECDHE \
                            and AES-GCM, at the other end";
const WRONG_PORT: &str = "the two ends speak different protocols; check the port";
