//! Gives the fuzz targets in `fuzz` access to the port's private decoders.

use bytes::BytesMut;

use super::authority::AuthorityRewriter;

/// Returns what the HTTP/2 server receives after these reads from a new connection.
pub fn rewrite_authority<'a>(reads: impl IntoIterator<Item = &'a [u8]>) -> BytesMut {
    let mut rewriter = AuthorityRewriter::default();
    let mut out = BytesMut::new();
    for read in reads {
        rewriter.push(read, &mut out);
    }
    out
}
