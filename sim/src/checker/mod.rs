//! History checkers. A history records the calls of all clients, with their times and responses.
//!
//! [`wgl`] searches for any linearization, for a model such as [`register`]. [`order`] checks a history against the
//! order that a watch has reported from the first revision on. [`atomic`] checks transactions across stores.
//!
//! All times come from one clock that the clients share: virtual time, or one machine's monotonic clock. An operation
//! without a response has an unknown outcome: it took effect once, at any time after its call, or never.

pub mod atomic;
pub mod order;
pub mod register;
pub mod wgl;

use std::collections::BTreeMap;

use triune_transport::Nanos;

/// One client call and its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<O, R> {
    /// The caller. A client has one call in progress at a time, but may continue after an unknown outcome.
    pub client: u64,
    /// The invocation time.
    pub call: Nanos,
    /// The request with its arguments.
    pub op: O,
    /// The response and its time; `None` if the outcome is unknown. An operation that is known *not* to have happened
    /// (rejected before it was proposed) does not belong in a history.
    pub ret: Option<(Nanos, R)>,
}

/// A history that no run can produce. The code that recorded it has a bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Malformed {
    /// A response precedes its call.
    #[error("client {client}: returned at {ret:?}, before its call at {call:?}")]
    ReturnedBeforeCall { client: u64, call: Nanos, ret: Nanos },
    /// A client made a call before its previous one returned.
    #[error("client {client}: calls at {call:?} while its last call is open until {open_until:?}")]
    Overlap {
        client: u64,
        call: Nanos,
        /// When the earlier call returned.
        open_until: Nanos,
    },
}

/// Checks that each response follows its call and that no client has two calls open.
///
/// # Errors
/// The first inconsistency found.
pub fn validate<O, R>(history: &[Operation<O, R>]) -> Result<(), Malformed> {
    let mut sorted: Vec<_> = history.iter().collect();
    sorted.sort_by_key(|o| o.call);
    let mut open: BTreeMap<u64, Nanos> = BTreeMap::new();
    for operation in sorted {
        let Operation { client, call, .. } = *operation;
        if let Some(open_until) = open.get(&client).copied().filter(|open_until| *open_until > call) {
            return Err(Malformed::Overlap { client, call, open_until });
        }
        if let Some((ret, _)) = &operation.ret {
            if *ret < call {
                return Err(Malformed::ReturnedBeforeCall { client, call, ret: *ret });
            }
            open.insert(client, *ret);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn op(client: u64, call: u64, ret: Option<u64>) -> Operation<(), ()> {
        Operation { client, call: Nanos(call), op: (), ret: ret.map(|at| (Nanos(at), ())) }
    }

    #[test]
    fn a_malformed_history_is_reported() {
        assert_eq!(validate(&[op(1, 5, Some(9)), op(1, 0, Some(5)), op(2, 3, None), op(2, 4, Some(5))]), Ok(()));
        assert!(matches!(validate(&[op(1, 5, Some(4))]), Err(Malformed::ReturnedBeforeCall { client: 1, .. })));
        assert!(matches!(validate(&[op(1, 0, Some(9)), op(1, 8, None)]), Err(Malformed::Overlap { client: 1, .. })));
    }
}
