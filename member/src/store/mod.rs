//! What a store implements to run on a member, and the messages that carry its types through it.
//!
//! ```text
//! write ─ admit ─▶ leader: prepare? ─▶ log ─▶ every member: apply, or compares_hold + check + execute ─▶ answer
//! read ── admit_query ─▶ read index? ─▶ this member: read ─▶ answer
//! ask ──▶ leader: read index ─▶ request ─▶ response
//! ```
//! The simplest way to write a store is [`PlainStore`], as in `examples/map.rs`. Any other store implements
//! [`Operation`] for what it logs, and [`Engine`] for its replicated state, as in `examples/counter.rs`. It can add the
//! optional traits that [`Capabilities`] lists.

pub mod conformance;
mod engine;
mod kept_replies;
pub(crate) mod list;
mod messages;
mod optional;
mod plain;
pub(crate) mod status;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use triune_storage::{Disk, Epoch, OrderedStore, StateFile, StoreError, StoreView};
use triune_transport::{GroupId, Nanos};

pub use self::engine::{
    Branch, Context, Deferrable, Effect, Engine, Failure, FlushOutcome, FlushPriority, Job, Notice, Operation, Origin,
    Outcome, Properties, Setup, Space, Step, Weight,
};
pub use self::kept_replies::KeptReplies;
use self::list::{AllGroups, GroupsOf, Stores};
pub(crate) use self::messages::id_of;
pub use self::messages::{Event, Input, LeaderRequest, Op, Ops, Query, Reply};
pub use self::optional::{
    Admission, BackupGuard, Diagnostics, Groups, LeaderReply, LeaderState, LocalWork, MultiGroup, Permissions,
    Persistence, Preconditions, Resources, Resumable, Revisioned,
};
pub use self::plain::{
    Draft, Plain, PlainOp, PlainQuery, PlainRejection, PlainReply, PlainRun, PlainStore, PlainWrites, RowError, Rows,
};
use self::status::Status;
use crate::error::{AuthError, RequestError};
pub use crate::error::{OlderFormat, StateError, StoresMismatch};
pub use crate::format::command::{Body, CommandError, Payload, take_field};
pub use crate::format::rewind::{Jump, Rewound};
use crate::ids::CommandId;
pub use crate::ids::Ticket;
use crate::limits::LimitValues;
use crate::limits::footprint::{Footprint, FootprintLimit};
use crate::placement::Stripe;
pub use crate::random::Rng;
use crate::users::Account;
pub use crate::value::{Message, Value};

/// The optional traits that the store `E` implements.
///
/// | implement | if the store |
/// |---|---|
/// | [`Admission`] | validates calls before they are proposed or served |
/// | [`Permissions`] | serves users other than `root` |
/// | [`Preconditions`] | has compares, or rejects operations |
/// | [`Resumable`] | has operations that are too long for one turn |
/// | [`LocalWork`] | has timers, responds later, or gets inputs and notices |
/// | [`Persistence`] | tunes its flushes, or has its own files |
/// | [`Resources`] | has limits, or is large enough to matter for placement and quotas |
/// | [`Diagnostics`] | has statistics, or invariants to check |
/// | [`Revisioned`] | numbers its changes for clients |
/// | [`MultiGroup`] | has state in one group that refers to another |
/// | [`LeaderState`] | keeps something only at the leader, or proposes operations itself |
///
/// **The member calls a trait only if [`Engine::CAPABILITIES`] declares it:**
///
/// ```text
/// const CAPABILITIES: Capabilities<Self> = Capabilities::NONE.with_preconditions().with_local_work();
/// ```
// Each field is the method with that name, or its default. The value is a constant, so the calls through it are static.
#[expect(clippy::type_complexity, reason = "the signatures of the methods")]
pub struct Capabilities<E: Engine> {
    admit: fn(&mut E::Op, &E::Settings, &mut Rng) -> Result<(), RequestError>,
    admit_query: fn(&E::Query, &E::Settings, bool) -> Result<(), RequestError>,
    is_continuation: fn(&E::Query) -> bool,

    may_apply: fn(&E, &Account, &E::Op) -> Result<(), RequestError>,
    may_read: fn(&E, &Account, &E::Query) -> bool,

    before_entry: fn(&mut E),
    compares_hold: fn(&E, &Origin, &E::Op) -> Result<bool, Failure>,
    check: fn(&E, &Origin, &E::Op, Branch) -> Result<(), Failure>,
    apply: fn(&mut E, &mut Context<E>, &Origin, E::Op) -> Outcome<E::Reply>,

    resume: fn(&mut E, &mut Context<E>) -> Outcome<E::Reply>,
    awaits_input: fn(&E) -> bool,

    cancel: fn(&mut E, &BTreeSet<Ticket>),
    input: fn(&mut E, &mut Context<E>, E::Input),
    notice: fn(&mut E, &mut Context<E>, Notice),
    turn: fn(&mut E, &mut Context<E>) -> Result<(), StoreError>,
    next_turn: fn(&E) -> Option<Nanos>,

    open_file: fn(GroupId, &Arc<dyn OrderedStore>, &Arc<dyn Disk>) -> Result<Option<Arc<dyn StateFile>>, StoreError>,
    unload: fn(&mut E),
    can_defer_flush: fn(&E) -> bool,
    unflushed_bytes: fn(&E) -> usize,
    flush_overhead: fn(&E) -> Option<usize>,
    rows_done: fn(&mut E, &mut Context<E>, FlushOutcome),
    is_removing_rows: fn(&E) -> bool,

    set_limits: fn(&mut E, &LimitValues),
    quota_bytes: fn(&E) -> u64,
    stored_bytes: fn(&E) -> u64,
    memory_bytes: fn(&E) -> u64,
    footprint: fn(&E) -> Option<Footprint>,
    footprint_limit: fn(&E) -> Option<FootprintLimit>,
    is_full: fn(&mut dyn Iterator<Item = &Stores>) -> bool,

    report: fn(&E, &mut Status),
    check_invariants: fn(&E),

    revision: fn(&E) -> i64,
    stored_revision: fn(&dyn StoreView) -> Result<i64, StateError>,

    coordinate: fn(&mut dyn AllGroups),
    on_gossip: fn(&mut E, GroupId, Bytes),
    stripe: fn(&E) -> Stripe,
    backup_guard: fn() -> Option<BackupGuard<E>>,

    begin: fn(&mut E, &mut Context<E>, Epoch),
    end: fn(&mut E, &mut Context<E>),
    request: fn(&mut E, &mut Context<E>, &LeaderRequest) -> LeaderReply<Bytes>,
    decode_response: fn(Bytes) -> Option<E::Reply>,
    next_tick: fn(&E) -> Option<Nanos>,
    tick: fn(&mut E, &mut Context<E>),
    prepare: fn(&mut E, &mut Context<E>, CommandId, E::Op) -> Option<E::Op>,
    conclude: fn(&mut E, &mut Context<E>, CommandId),
}

impl<E: Engine> Capabilities<E> {
    /// The store implements only [`Engine`].
    pub const NONE: Self = Self {
        admit: |_, _, _| Ok(()),
        admit_query: |_, _, corrupt| if corrupt { Err(RequestError::Corrupt) } else { Ok(()) },
        is_continuation: |_| false,

        may_apply: |_, _, _| Err(AuthError::PermissionDenied.into()),
        may_read: |_, _, _| false,

        before_entry: |_| {},
        compares_hold: |_, _, _| Ok(true),
        check: |_, _, _, _| Ok(()),
        apply: |store, cx, origin, op| store.execute(cx, origin, op, Branch::Success),

        resume: |_, _| unreachable!("a store that pauses declares `with_resumable`"),
        awaits_input: |_| false,

        cancel: |_, _| {},
        input: |_, _, _| {},
        notice: |_, _, _| {},
        turn: |_, _| Ok(()),
        next_turn: |_| None,

        open_file: |_, _, _| Ok(None),
        unload: |_| {},
        can_defer_flush: |_| false,
        unflushed_bytes: |_| 0,
        flush_overhead: |_| Some(0),
        rows_done: |_, _, _| {},
        is_removing_rows: |_| false,

        set_limits: |_, _| {},
        quota_bytes: |_| 0,
        stored_bytes: |_| 0,
        memory_bytes: |_| 0,
        footprint: |_| None,
        footprint_limit: |_| None,
        is_full: |_| false,

        report: |_, _| {},
        check_invariants: |_| {},

        revision: |_| 0,
        stored_revision: |_| Ok(0),

        coordinate: |_| {},
        on_gossip: |_, _, _| {},
        stripe: |_| Stripe::default(),
        backup_guard: || None,

        begin: |_, _, _| {},
        end: |_, _| {},
        request: |_, _, _| LeaderReply::Retry,
        decode_response: |_| None,
        next_tick: |_| None,
        tick: |_, _| {},
        prepare: |_, _, _, op| Some(op),
        conclude: |_, _, _| {},
    };

    /// Declares [`Admission`].
    #[must_use]
    pub const fn with_admission(self) -> Self
    where
        E: Admission,
    {
        Self { admit: E::admit, admit_query: E::admit_query, is_continuation: E::is_continuation, ..self }
    }

    /// Declares [`Permissions`].
    #[must_use]
    pub const fn with_permissions(self) -> Self
    where
        E: Permissions,
    {
        Self { may_apply: E::may_apply, may_read: E::may_read, ..self }
    }

    /// Declares [`Preconditions`].
    #[must_use]
    pub const fn with_preconditions(self) -> Self
    where
        E: Preconditions,
    {
        Self {
            before_entry: E::before_entry,
            compares_hold: E::compares_hold,
            check: E::check,
            apply: E::apply,
            ..self
        }
    }

    /// Declares [`Resumable`].
    #[must_use]
    pub const fn with_resumable(self) -> Self
    where
        E: Resumable,
    {
        Self { resume: E::resume, awaits_input: E::awaits_input, ..self }
    }

    /// Declares [`LocalWork`].
    #[must_use]
    pub const fn with_local_work(self) -> Self
    where
        E: LocalWork,
    {
        Self { cancel: E::cancel, input: E::input, notice: E::notice, turn: E::turn, next_turn: E::next_turn, ..self }
    }

    /// Declares [`Persistence`].
    #[must_use]
    pub const fn with_persistence(self) -> Self
    where
        E: Persistence,
    {
        Self {
            open_file: E::open_file,
            unload: E::unload,
            can_defer_flush: E::can_defer_flush,
            unflushed_bytes: E::unflushed_bytes,
            flush_overhead: E::flush_overhead,
            rows_done: E::rows_done,
            is_removing_rows: E::is_removing_rows,
            ..self
        }
    }

    /// Declares [`Resources`].
    #[must_use]
    pub const fn with_resources(self) -> Self
    where
        E: Resources,
    {
        Self {
            set_limits: E::set_limits,
            quota_bytes: E::quota_bytes,
            stored_bytes: E::stored_bytes,
            memory_bytes: E::memory_bytes,
            footprint: E::footprint,
            footprint_limit: E::footprint_limit,
            is_full: |groups| E::is_full(groups.filter_map(Stores::get)),
            ..self
        }
    }

    /// Declares [`Diagnostics`].
    #[must_use]
    pub const fn with_diagnostics(self) -> Self
    where
        E: Diagnostics,
    {
        Self { report: E::report, check_invariants: E::check_invariants, ..self }
    }

    /// Declares [`Revisioned`].
    #[must_use]
    pub const fn with_revisioned(self) -> Self
    where
        E: Revisioned,
    {
        Self { revision: E::revision, stored_revision: E::stored_revision, ..self }
    }

    /// Declares [`MultiGroup`].
    #[must_use]
    pub const fn with_multi_group(self) -> Self
    where
        E: MultiGroup,
    {
        Self {
            coordinate: |groups| E::coordinate(&mut GroupsOf::new(groups)),
            on_gossip: E::on_gossip,
            stripe: E::stripe,
            backup_guard: E::backup_guard,
            ..self
        }
    }

    /// Declares [`LeaderState`].
    #[must_use]
    pub const fn with_leader_state(self) -> Self
    where
        E: LeaderState,
    {
        Self {
            begin: E::begin,
            end: E::end,
            request: serve_request,
            decode_response: |response| E::Response::decode(response).ok().map(Into::into),
            next_tick: E::next_tick,
            tick: E::tick,
            prepare: E::prepare,
            conclude: E::conclude,
            ..self
        }
    }
}

impl<E: Engine> fmt::Debug for Capabilities<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Capabilities").finish_non_exhaustive()
    }
}

/// Decodes a request for [`LeaderState::request`], and encodes the response.
fn serve_request<E: LeaderState>(store: &mut E, cx: &mut Context<E>, request: &LeaderRequest) -> LeaderReply<Bytes> {
    // A leader request that does not decode may come from a newer version, which a later leader has.
    let Some(request) = request.get::<E>() else { return LeaderReply::Retry };
    match store.request(cx, request) {
        LeaderReply::Now(response) => LeaderReply::Now(response.encode_to_vec().into()),
        LeaderReply::Retry => LeaderReply::Retry,
    }
}
