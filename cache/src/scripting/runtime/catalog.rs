//! Function libraries, as they are stored, listed and dumped. `cache/docs/formats.md` describes the encoding.
//!
//! The whole [`Catalog`] is one value in a hidden database, so it is replicated like a key.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;

use super::header::ScriptFlags;
use crate::model::error::{Error, Result};
use crate::model::rdb;
use crate::{Writer, glob_match};

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Catalog {
    #[prost(message, repeated, tag = "1")]
    pub(crate) libraries: Vec<Library>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Library {
    /// A random number, drawn at each load. It tells an interpreter whether its compiled form is current.
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(bytes = "bytes", tag = "3")]
    pub(crate) code: Bytes,
    #[prost(message, repeated, tag = "4")]
    pub(crate) functions: Vec<Signature>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Signature {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(bytes = "vec", optional, tag = "2")]
    pub(crate) description: Option<Vec<u8>>,
    /// The bits of [`ScriptFlags`], such as `no-writes`.
    #[prost(uint32, tag = "3")]
    pub(crate) flags: u32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct CatalogSize {
    pub(crate) libraries: usize,
    pub(crate) functions: usize,
}

impl Catalog {
    pub(crate) fn find(&self, name: &[u8]) -> Option<(&Library, &Signature)> {
        self.functions().find(|(_, function)| function.name.as_bytes().eq_ignore_ascii_case(name))
    }

    /// Whether a library has exactly this code, which includes its name.
    pub(crate) fn has_code(&self, code: &[u8]) -> bool {
        self.libraries.iter().any(|library| library.code == code)
    }

    /// Removes a library, and returns whether it existed.
    pub(crate) fn remove(&mut self, name: &[u8]) -> bool {
        let before = self.libraries.len();
        self.libraries.retain(|library| library.name.as_bytes() != name);
        self.libraries.len() < before
    }

    /// Adds a library, unless its name or that of a function is taken. After an error the catalog must be discarded.
    pub(crate) fn add(&mut self, library: Library) -> Result {
        if self.remove(library.name.as_bytes()) {
            return Err(format!("ERR Library {} already exists", library.name).into());
        }
        self.libraries.push(library);
        let mut names = BTreeSet::new();
        for (_, function) in self.functions() {
            if !names.insert(function.name.to_ascii_lowercase()) {
                return Err(format!("ERR Function {} already exists", function.name).into());
            }
        }
        if names.len() > FUNCTIONS_MAX || self.encoded_len() > BYTES_MAX { Err(FULL) } else { Ok(()) }
    }

    pub(crate) fn size(&self) -> CatalogSize {
        let functions = self.libraries.iter().map(|library| library.functions.len()).sum();
        CatalogSize { libraries: self.libraries.len(), functions }
    }

    /// `FUNCTION LIST [LIBRARYNAME pattern] [WITHCODE]`
    pub(crate) fn list(&self, mut options: &[&[u8]], out: &mut Writer<'_>) -> Result {
        let mut with_code = false;
        let mut pattern = None;
        while let Some(option) = options.split_off_first() {
            if !with_code && option.eq_ignore_ascii_case(b"withcode") {
                with_code = true;
            } else if pattern.is_none() && option.eq_ignore_ascii_case(b"libraryname") {
                pattern =
                    Some(*options.split_off_first().ok_or(Error::new("ERR library name argument was not given"))?);
            } else {
                return Err(Error::join(&[b"ERR Unknown argument ", option]));
            }
        }
        let pattern = pattern.unwrap_or(b"*").to_ascii_lowercase();
        let listed =
            self.libraries.iter().filter(|library| glob_match(&pattern, library.name.to_lowercase().as_bytes()));
        out.array(listed.clone().count());
        for library in listed {
            library.describe(with_code, out);
        }
        Ok(())
    }

    pub(crate) fn dump(&self) -> Vec<u8> {
        let mut encoder = rdb::Encoder::default();
        for library in &self.libraries {
            encoder.byte(RDB_FUNCTION);
            encoder.string(&library.code);
        }
        encoder.finish()
    }

    fn functions(&self) -> impl Iterator<Item = (&Library, &Signature)> {
        self.libraries.iter().flat_map(|library| library.functions.iter().map(move |function| (library, function)))
    }
}

impl Library {
    fn describe(&self, with_code: bool, out: &mut Writer<'_>) {
        out.map(3 + usize::from(with_code));
        for text in ["library_name", &self.name, "engine", "LUA", "functions"] {
            out.bulk(text.as_bytes());
        }
        out.array(self.functions.len());
        for Signature { name, description, flags } in &self.functions {
            out.map(3);
            for text in ["name", name, "description"] {
                out.bulk(text.as_bytes());
            }
            out.optional(description.as_deref());
            out.bulk(b"flags");
            let flags = ScriptFlags(*flags).names();
            out.set(flags.len());
            for flag in flags.iter() {
                out.simple(flag);
            }
        }
        if with_code {
            out.bulk(b"library_code");
            out.bulk(&self.code);
        }
    }
}

/// Returns the code of each library in the result of [`Catalog::dump`].
pub(crate) fn read_dump(payload: &[u8]) -> Result<Vec<Bytes>> {
    let mut decoder =
        rdb::Decoder::open(payload).ok_or(Error::new("ERR DUMP payload version or checksum are wrong"))?;
    let mut codes = Vec::new();
    let mut bytes = 0;
    while !decoder.is_empty() {
        if decoder.byte() != Ok(RDB_FUNCTION) {
            return Err(Error::new("ERR given type is not a function"));
        }
        let code = decoder.string().or(Err(Error::new("ERR Failed loading library payload")))?;
        bytes += code.len();
        if bytes > BYTES_MAX || codes.len() == FUNCTIONS_MAX {
            return Err(FULL);
        }
        codes.push(Bytes::copy_from_slice(&code));
    }
    Ok(codes)
}

/// Redis' `RDB_OPCODE_FUNCTION2`.
const RDB_FUNCTION: u8 = 245;
const BYTES_MAX: usize = 8 << 20;
const FUNCTIONS_MAX: usize = 4096;
const FULL: Error = Error::new("LIMIT the libraries may have 8 MiB and 4096 functions together; delete some first");
