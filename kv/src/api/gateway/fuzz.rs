//! The gateway's entry point for `fuzz`.

use super::routes::ROUTES;
use super::schema::Method;
use super::splitter::Splitter;
use super::{from_json, to_json};

/// Returns whether `json` is a valid request for the gateway's path number `route`.
///
/// # Panics
/// If the request changes on a round trip through protobuf, or a stream would split it in the wrong place.
pub fn json_request(route: usize, json: &[u8]) -> bool {
    let Some(method) = ROUTES.get(route).and_then(|(_, path)| Method::find(path)) else { return false };
    let normalize = |json: &[u8]| {
        let wire = from_json::convert(method.request, json).ok()?;
        let mut out = String::new();
        to_json::convert(method.request, &wire, &mut out).expect("the message matches its schema");
        Some(out)
    };
    let (first, _) = json.split_at(Splitter::default().find_end(json).unwrap_or(json.len()));
    let Some(normal) = normalize(json) else { return false };
    assert_eq!(normalize(first).as_ref(), Some(&normal));
    assert_eq!(normalize(normal.as_bytes()), Some(normal));
    true
}
