//! Short names for messages, in the words of each protocol's paper.
//!
//! | notation | meaning |
//! |--|--|
//! | `t2`, `e2` | term 2 of Raft, epoch 2 of Zab |
//! | `b2.3` | a ballot of Paxos: round 2 of the third node |
//! | `#5` | the log entry at index 5 |
//! | `#5 x` | the same entry, with its command if that is a short word |

mod commit;
mod consensus;

pub use commit::{CommitLabel, outcome};
pub use consensus::{Vocabulary, entries, entry};

/// A message that can be drawn as an arrow.
pub trait Label {
    /// The message's name, and the few fields that a reader needs to follow the protocol.
    fn label(&self) -> String;

    /// Whether the message is sent periodically to detect failures. Pictures usually leave these out.
    fn is_heartbeat(&self) -> bool {
        false
    }
}
