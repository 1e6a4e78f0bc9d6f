//! A member's own HTTP requests, such as those to the issuer of tokens. They are rare, so each has its own connection.

use std::io;
use std::sync::Arc;

use axum::body::{Body, to_bytes};
use axum::http::{Request, Response, header};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use triune_transport::tcp::Stream;

/// Why [`exchange`] has no response.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExchangeError {
    /// Nothing was sent. Correct the URL.
    #[error("the URL has no host, or is invalid")]
    InvalidUrl,
    /// Nothing was sent. Retry later.
    #[error(transparent)]
    Connect(io::Error),
    /// Nothing was sent, because the handshake failed.
    #[error("the TLS handshake failed")]
    Tls(#[source] io::Error),
    /// The server may have received the request.
    #[error(transparent)]
    Http(#[from] hyper::Error),
    /// The response's body was cut short, or is too large.
    #[error(transparent)]
    Body(#[from] axum::Error),
}

/// Sends a request with an absolute URL, over TLS if `tls` is given. It follows no redirect, and uses no proxy. The
/// caller limits the time.
///
/// # Errors
/// If no response arrives, or its body has more than 1 MiB. A status other than 200 is not an error.
pub async fn exchange(
    request: Request<Bytes>,
    tls: Option<&Arc<ClientConfig>>,
) -> Result<Response<Bytes>, ExchangeError> {
    let mut request = request.map(Body::from);
    let url = request.uri().clone();
    let authority = url.authority().ok_or(ExchangeError::InvalidUrl)?;
    let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let addr = format!("{}:{port}", authority.host());
    request.headers_mut().insert(header::HOST, authority.as_str().parse().map_err(|_| ExchangeError::InvalidUrl)?);
    // Only a proxy expects the host in the first line.
    *request.uri_mut() =
        url.path_and_query().map_or("/", |path| path.as_str()).parse().map_err(|_| ExchangeError::InvalidUrl)?;

    let socket = TcpStream::connect(&addr).await.map_err(ExchangeError::Connect)?;
    let stream = match tls {
        Some(tls) => Stream::connect_tls(socket, Arc::clone(tls), &addr).await.map_err(ExchangeError::Tls)?,
        None => socket.into(),
    };
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    // The block owns `sender`. Its end therefore ends the connection, and a failure of that ends the block.
    let reading = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok(Response::from_parts(head, to_bytes(Body::new(body), BODY_BYTES_MAX).await?))
    };
    let (response, _closed) = tokio::join!(reading, connection);
    response
}

const BODY_BYTES_MAX: usize = 1 << 20;
