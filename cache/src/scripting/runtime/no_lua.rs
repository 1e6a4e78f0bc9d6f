//! A stub interpreter for when the crate is built without the feature `lua`. No script compiles then.

use super::{Host, Invocation, Signature};
use crate::Writer;
use crate::model::error::{Error, Result};

#[derive(Debug)]
pub(super) struct Interpreter;

#[derive(Debug)]
pub(super) enum Compiled {}

impl Interpreter {
    pub(super) fn new() -> Self {
        Self
    }

    pub(super) fn compile(&self, _: &[u8]) -> Result<Compiled> {
        Err(MISSING)
    }

    pub(super) fn load(&self, _: &[u8], _: &mut dyn Host) -> Result<Vec<(Signature, Compiled)>> {
        Err(MISSING)
    }

    pub(super) fn call(&self, code: &Compiled, _: &Invocation<'_>, _: &mut dyn Host, _: &mut Writer<'_>) {
        match *code {}
    }

    pub(super) fn collect_garbage(&self) -> bool {
        true
    }
}

pub(crate) fn sha1(_: &[u8]) -> String {
    String::new()
}

const MISSING: Error = Error::new("UNSUPPORTED this server was built without the feature `lua`");
