//! A member's own HTTP requests, such as those to the issuer of tokens. They are rare, so each has its own connection.

use std::sync::Arc;

use anyhow::Context as _;
use axum::body::{Body, to_bytes};
use axum::http::{Request, Response, header};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use tokio::net::TcpStream;
use triune_transport::tcp::Stream;

/// Sends a request with an absolute URL, over TLS if `tls` is given. It follows no redirect, and uses no proxy. The
/// caller limits the time.
///
/// # Errors
/// If no response arrives, or its body has more than 1 MiB. A status other than 200 is no error.
pub async fn exchange(request: Request<Bytes>, tls: Option<&Arc<ClientConfig>>) -> anyhow::Result<Response<Bytes>> {
    let mut request = request.map(Body::from);
    let url = request.uri().clone();
    let authority = url.authority().context("the URL has no host")?;
    let port = authority.port_u16().unwrap_or(if tls.is_some() { 443 } else { 80 });
    let addr = format!("{}:{port}", authority.host());
    request.headers_mut().insert(header::HOST, authority.as_str().parse()?);
    // Only a proxy expects the host in the first line.
    *request.uri_mut() = url.path_and_query().map_or("/", |path| path.as_str()).parse()?;

    let socket = TcpStream::connect(&addr).await?;
    let stream = match tls {
        Some(tls) => Stream::connect_tls(socket, Arc::clone(tls), &addr).await.context("TLS failed; check the CA")?,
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
