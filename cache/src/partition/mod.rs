//! Which group holds which slots.

mod map;

pub use map::{GROUPS_MAX, SlotMap, SlotSet, Span};
