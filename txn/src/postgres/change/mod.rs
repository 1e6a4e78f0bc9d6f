//! Change data capture (CDC): turns the change of a tracked row into cache keys and an event. It does no I/O.
//!
//! The trigger stores only what it alone knows: the text of the old and the new row, and the columns' names and types.
//!
//! ```text
//! change ─ image.rs ─▶ fields ─ layout.rs, value.rs ─▶ keys and JSON ─ event.rs ─▶ records
//! ```
//! Any role with the right `track` can write any change. So a malformed one is a [`Problem`], and stops nothing.

mod event;
mod image;
mod layout;
mod value;

use std::hash::{DefaultHasher, Hash, Hasher};

pub(super) use self::event::{Event, Origin};
use self::image::Image;
use self::layout::{Escaping, Layout};
use self::value::quoted;

/// The column `change` of `triune.calls`. `migration/tables.sql` describes its elements.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change<'a>(pub(super) &'a [Option<&'a str>]);

/// What a change means.
#[derive(Debug, Default)]
pub(super) struct Decoded<'a> {
    /// The keys of the old and the new row, as far as they can be built.
    pub(super) cache_keys: Vec<String>,
    pub(super) event: Option<Event<'a>>,
    /// A hash of the track and the record's key.
    pub(super) subject: Option<u64>,
    /// Whether it updates the key. `triune.order_changes` must then split it into a delete and an insert.
    pub(super) moves_key: bool,
    /// A problem that the database does not know yet.
    pub(super) problem: Option<Problem>,
}

/// Why a change goes to `triune.rejected`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Problem {
    #[error("the column {0} of a template does not exist, or may be one that was left out")]
    NoColumn(String),
    /// `triune.reject_problems` recognizes the start of this text.
    #[error("the row has more than {JSON_BYTES_MAX} bytes of JSON; leave its large columns out")]
    TooLarge,
    #[error("the row does not match its columns")]
    Malformed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Format {
    Json,
    Debezium,
    DebeziumWithSchema,
}

impl<'a> Change<'a> {
    pub(super) fn decode(self) -> Decoded<'a> {
        let mut decoded = Decoded::default();
        decoded.problem = self.decode_images(&mut decoded).err();
        if self.at(PROBLEM).is_some() {
            decoded.event = None;
            decoded.problem = None;
        }
        decoded.cache_keys.dedup();
        decoded
    }

    /// Fills in as much as it can, so that a rejected change still invalidates and is put in order.
    fn decode_images(self, decoded: &mut Decoded<'a>) -> Result<(), Problem> {
        let layout = Layout::parse(self.0.get(COLUMNS - 1..).unwrap_or_default(), self.format())?;
        let before = layout.image(self.at(BEFORE))?;
        let after = layout.image(self.at(AFTER))?;
        if let Some(template) = self.at(CACHE_KEY) {
            let template = layout.template(template)?;
            for image in before.iter().chain(&after) {
                decoded.cache_keys.extend(layout.fill(&template, image, Escaping::None)?);
            }
        }
        // An image that the filter has left out is there only for its cache key.
        let images = match self.at(OP) {
            None => return Ok(()),
            Some("u") => [before.as_ref(), after.as_ref()],
            Some("d") => [before.as_ref(), None],
            Some(_) => [None, after.as_ref()],
        };
        self.decode_event(&layout, images, decoded)
    }

    fn decode_event(
        self,
        layout: &Layout<'a>,
        [before, after]: [Option<&Image<'_>>; 2],
        decoded: &mut Decoded<'a>,
    ) -> Result<(), Problem> {
        let template = layout.template(self.at(KEY).unwrap_or_default())?;
        let key_places = template.places();
        let published = layout.published();
        let latest = after.or(before).ok_or(Problem::Malformed)?;
        let differs_in =
            |places: &[usize]| before.is_some_and(|old| places.iter().any(|&at| old.get(at) != latest.get(at)));

        let mut hasher = DefaultHasher::new();
        (self.at(RELATION), self.at(TRACK), Vec::from_iter(key_places.iter().map(|&at| latest.get(at))))
            .hash(&mut hasher);
        // A backfill has each key once.
        decoded.subject = (self.at(OP) != Some("r")).then(|| hasher.finish());
        decoded.moves_key = differs_in(&key_places);
        if after.is_some_and(|after| after.is_partial) {
            return Err(Problem::TooLarge);
        }
        if after.is_some() && before.is_some_and(|before| !before.is_partial) && !differs_in(&published) {
            return Ok(());
        }

        let mut event = self.event();
        event.after = after.map(|image| layout.object(&published, image)).transpose()?;
        if event.format == Format::Json {
            let escaping = if self.at(ESCAPING) == Some("escaped") { Escaping::Colons } else { Escaping::None };
            event.key = layout.fill(&template, latest, escaping)?;
        } else {
            event.key = Some(layout.object(&key_places, latest)?);
            event.before = before.map(|image| layout.object(&published, image)).transpose()?;
            event.table = [SCHEMA, TABLE].map(|position| quoted(self.at(position).unwrap_or_default()));
            // A row that has shrunk or is gone must get its record. Debezium also has only the key by default.
            if event.before.is_some() && event.json_bytes() > JSON_BYTES_MAX {
                event.before.clone_from(&event.key);
            }
        }
        if event.json_bytes() > JSON_BYTES_MAX {
            return Err(Problem::TooLarge);
        }
        if event.format == Format::DebeziumWithSchema {
            // Only the key is required. A sink could not add a required column, and a constraint can be dropped.
            let required = layout.not_null(&key_places, latest);
            event.key_fields = layout.fields(&key_places, &required);
            event.row_fields = layout.fields(&published, &required);
        }
        decoded.event = Some(event);
        Ok(())
    }

    /// Returns the event without anything of the row.
    fn event(self) -> Event<'a> {
        Event {
            topic: self.at(TOPIC).unwrap_or_default(),
            format: self.format(),
            op: self.at(OP).unwrap_or_default(),
            traceparent: self.at(TRACEPARENT),
            key: None,
            before: None,
            after: None,
            table: Default::default(),
            key_fields: String::new(),
            row_fields: String::new(),
        }
    }

    fn format(self) -> Format {
        match self.at(FORMAT) {
            Some("debezium") => Format::Debezium,
            Some("debezium_with_schema") => Format::DebeziumWithSchema,
            _ => Format::Json,
        }
    }

    fn at(self, position: usize) -> Option<&'a str> {
        self.0.get(position - 1).copied().flatten()
    }
}

/// Decodes the elements of a change, for the fuzzer. Returns whether they give a record.
#[cfg(feature = "testing")]
pub fn decode_change(elements: &[Option<&str>]) -> bool {
    let origin = Origin { database: "", txn: 0, lsn: 0, committed_us: 0 };
    Change(elements).decode().event.is_some_and(|event| !event.records(origin).is_empty())
}

const JSON_BYTES_MAX: usize = 1_000_000;

// The elements of a change, counted from 1 as in SQL.
const RELATION: usize = 1;
const TOPIC: usize = 2;
const FORMAT: usize = 3;
const OP: usize = 4;
const KEY: usize = 5;
const BEFORE: usize = 6;
const AFTER: usize = 7;
const CACHE_KEY: usize = 8;
const TRACK: usize = 9;
const PROBLEM: usize = 10;
const SCHEMA: usize = 11;
const TRACEPARENT: usize = 12;
const TABLE: usize = 13;
const ESCAPING: usize = 14;
const COLUMNS: usize = 15;
