//! Generates the types that have one variant or field for each store. All logic is in `dispatch.rs` and `messages.rs`.
//!
//! It also generates two macros, in whose bodies `E` is the type of one store:
//! - `each_store!(E => body)` repeats the body for every store, in the order of the list.
//! - `match_store!(Op(op) = value, E => body)` runs the body for the store that `value` belongs to.

macro_rules! stores {
    ($($(#[$cfg:meta])* $name:ident: $Variant:ident($Engine:ty),)*) => {
        /// A logged operation of any store.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "one variant for each store")]
        pub enum Op { $($(#[$cfg])* $Variant($name::Op),)* }

        /// A read of any store.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "one variant for each store")]
        pub enum Query { $($(#[$cfg])* $Variant($name::Query),)* }

        /// A question to any store that only its leader can answer.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "one variant for each store")]
        pub enum LeaderRequest { $($(#[$cfg])* $Variant($name::Request),)* }

        /// A one-way message to any store.
        #[derive(Debug)]
        #[expect(missing_docs, reason = "one variant for each store")]
        pub enum Input { $($(#[$cfg])* $Variant($name::Input),)* }

        /// A one-way message from any store.
        #[derive(Debug)]
        #[expect(missing_docs, reason = "one variant for each store")]
        pub enum Event { $($(#[$cfg])* $Variant($name::Event),)* }

        /// The result of a call: a store's answer, or the member's own answer to the call of the same name.
        #[derive(Clone, Debug, PartialEq)]
        #[expect(missing_docs, reason = "one variant for each store or call")]
        pub enum Reply {
            $($(#[$cfg])* $Variant($name::Answer),)*
            /// Answers [`Ops::All`]: whether all compares held, and one reply for each operation, in order.
            Commit { succeeded: bool, replies: Vec<Reply> },
            Status(Box<crate::member::status::Status>),
            Groups(Vec<crate::member::status::GroupStatus>),
            /// The probe's index in the log, and the group's configuration there.
            Probe { index: u64, config: std::sync::Arc<triune_consensus::Configuration> },
            Digest(u64),
            MoveLeader,
            Health,
            Defragment,
        }

        /// The local settings of every store.
        #[derive(Clone, Debug, Default)]
        #[expect(missing_docs, reason = "one field for each store")]
        pub struct Limits { $($(#[$cfg])* pub $name: $name::Limits,)* }

        /// The stores of one group. `None` for a store that the group does not have.
        #[derive(Debug, Default)]
        pub(super) struct Stores { $($(#[$cfg])* $name: Option<Box<$Engine>>,)* }

        /// What the stores of one group have read from disk.
        #[derive(Debug, Default)]
        pub(super) struct Loaded { $($(#[$cfg])* $name: Option<<$Engine as engine::Engine>::Stored>,)* }

        /// Connects a store to its variant or field in the generated types.
        pub(super) trait Listed: engine::LeaderState<Op: Into<Op>, Answer: Into<Reply>> {
            /// Identifies the store in frames and tables.
            const ID: u32 = *<Self::Op as engine::Operation>::NUMBERS.start();
            fn of(stores: &Stores) -> Option<&Self>;
            fn slot(stores: &mut Stores) -> &mut Option<Box<Self>>;
            fn loaded(loaded: &mut Loaded) -> &mut Option<Self::Stored>;
            fn limits(limits: &Limits) -> &Self::Limits;
            fn event(event: Self::Event) -> Event;
        }

        $(
            $(#[$cfg])*
            impl Listed for $Engine {
                fn of(stores: &Stores) -> Option<&Self> { stores.$name.as_deref() }
                fn slot(stores: &mut Stores) -> &mut Option<Box<Self>> { &mut stores.$name }
                fn loaded(loaded: &mut Loaded) -> &mut Option<Self::Stored> { &mut loaded.$name }
                fn limits(limits: &Limits) -> &Self::Limits { &limits.$name }
                fn event(event: Self::Event) -> Event { Event::$Variant(event) }
            }
            $(#[$cfg])*
            impl From<$name::Op> for Op {
                fn from(op: $name::Op) -> Self { Self::$Variant(op) }
            }
            $(#[$cfg])*
            impl From<$name::Query> for Query {
                fn from(query: $name::Query) -> Self { Self::$Variant(query) }
            }
            $(#[$cfg])*
            impl From<$name::Answer> for Reply {
                fn from(answer: $name::Answer) -> Self { Self::$Variant(answer) }
            }
        )*

        /// The type of each store under the name of its variant, for the macros below.
        mod engines {
            use super::*;
            $($(#[$cfg])* pub(super) type $Variant = $Engine;)*
        }

        macro_rules! each_store {
            ($E:ident => $body:expr) => {{
                $($(#[$cfg])* { type $E = crate::member::stores::engines::$Variant; $body; })*
            }};
        }

        macro_rules! match_store {
            ($Enum:ident($inner:pat) = $value:expr, $E:ident => $body:expr) => {
                match $value {
                    $($(#[$cfg])* $Enum::$Variant($inner) => { type $E = crate::member::stores::engines::$Variant; $body })*
                }
            };
        }
    };
}
