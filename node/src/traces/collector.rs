//! The connection to the collector: OTLP over gRPC or over HTTP, with or without TLS.
//!
//! The library reads no variable about certificates, and has no HTTP client here. This file supplies both.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use opentelemetry::KeyValue;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::tonic_types::transport::{Certificate, ClientTlsConfig, Identity};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SpanExporter as _;
use rustls::ClientConfig;
use triune_listener::outgoing::exchange;
use triune_listener::tls::{ClientIdentity, read_client_config, system_client_config};

use super::variables::Variables;

/// Prepares the exporter. It connects at its first batch.
pub(super) fn connect(variables: &Variables, member: &str) -> anyhow::Result<SpanExporter> {
    let files = TlsFiles::named_by(variables)?;
    let endpoint = variables.of_exporter("ENDPOINT").unwrap_or("http://localhost");
    let has_tls = !endpoint.starts_with("http://");
    let mut exporter = if variables.wants_grpc() {
        let builder = SpanExporter::builder().with_tonic();
        // An endpoint without a scheme has TLS unless this variable is set.
        let is_insecure = !endpoint.contains("://") && variables.of_exporter("INSECURE") == Some("true");
        if has_tls && !is_insecure { builder.with_tls_config(files.for_grpc()?) } else { builder }.build()?
    } else {
        if has_tls && !endpoint.starts_with("https://") {
            bail!("the endpoint must begin with http:// or https://");
        }
        let timeout_ms = variables.of_exporter("TIMEOUT").and_then(|ms| ms.parse().ok());
        let client = Http {
            tls: has_tls.then(|| files.for_http().map(Arc::new)).transpose()?,
            timeout: timeout_ms.map_or(opentelemetry_otlp::OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Duration::from_millis),
        };
        SpanExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_http_client(client).build()?
    };
    exporter.set_resource(&resource(member));
    Ok(exporter)
}

/// Describes this member. What `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` say takes precedence.
fn resource(member: &str) -> Resource {
    let defaults = [
        KeyValue::new("service.name", "triune"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("service.instance.id", member.to_owned()),
    ];
    let detected = Resource::builder().build();
    // The SDK makes up a name if the variables have none.
    let given = detected.iter().filter(|(_, value)| !value.as_str().starts_with("unknown_service"));
    let given = given.map(|(key, value)| KeyValue::new(key.clone(), value.clone()));
    Resource::builder_empty().with_attributes(defaults).with_attributes(given).build()
}

/// The PEM files that the variables name.
struct TlsFiles<'a> {
    /// `None` means the CA certificates of the operating system.
    ca: Option<&'a Path>,
    identity: Option<ClientIdentity<'a>>,
}

impl<'a> TlsFiles<'a> {
    fn named_by(variables: &'a Variables) -> anyhow::Result<Self> {
        let path = |option| variables.of_exporter(option).map(Path::new);
        match (path("CERTIFICATE"), path("CLIENT_CERTIFICATE"), path("CLIENT_KEY")) {
            (ca, None, None) => Ok(Self { ca, identity: None }),
            (Some(ca), Some(cert), Some(key)) => {
                Ok(Self { ca: Some(ca), identity: Some(ClientIdentity { cert, key }) })
            }
            _ => bail!("a client certificate needs all of CERTIFICATE, CLIENT_CERTIFICATE and CLIENT_KEY"),
        }
    }

    fn for_http(&self) -> anyhow::Result<ClientConfig> {
        Ok(self.ca.map_or_else(system_client_config, |ca| read_client_config(ca, self.identity))?)
    }

    fn for_grpc(&self) -> anyhow::Result<ClientTlsConfig> {
        let read =
            |path: &Path| triune_storage::text::read(path).with_context(|| format!("cannot read {}", path.display()));
        let mut config = match self.ca {
            Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read(ca)?)),
            None => ClientTlsConfig::new().with_native_roots(),
        };
        if let Some(ClientIdentity { cert, key }) = self.identity {
            config = config.identity(Identity::from_pem(read(cert)?, read(key)?));
        }
        Ok(config)
    }
}

#[derive(Debug)]
struct Http {
    tls: Option<Arc<ClientConfig>>,
    /// The library leaves the timeout of one attempt to its client.
    timeout: Duration,
}

#[async_trait]
impl HttpClient for Http {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        Ok(tokio::time::timeout(self.timeout, exchange(request, self.tls.as_ref())).await??)
    }
}
