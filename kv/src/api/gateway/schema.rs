//! The methods and messages of the `.proto` files as tables, which `proto/generate` writes.

pub(super) struct Method {
    /// The gRPC path.
    pub(super) path: &'static str,
    pub(super) request: &'static Message,
    pub(super) response: &'static Message,
    pub(super) streams_requests: bool,
    pub(super) streams_responses: bool,
}

impl Method {
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        METHODS.iter().find(|method| method.path == path)
    }
}

pub(super) struct Message(pub(super) &'static [Field]);

pub(super) struct Field {
    pub(super) number: u32,
    pub(super) name: &'static str,
    /// The name in camel case, which requests may use too.
    pub(super) json_name: &'static str,
    pub(super) label: Label,
    pub(super) kind: Kind,
}

impl Field {
    const fn new(number: u32, name: &'static str, json_name: &'static str, label: Label, kind: Kind) -> Self {
        Self { number, name, json_name, label, kind }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Label {
    Single,
    Repeated,
    /// At most one of a message's fields with this label is set.
    OneOf,
}

#[derive(Clone, Copy)]
pub(super) enum Kind {
    Bool,
    Int64,
    Uint32,
    Uint64,
    String,
    Bytes,
    /// The names of the values 0, 1, and so on.
    Enum(&'static [&'static str]),
    Message(&'static Message),
}

include!("../../../proto/generated/schema.rs");
