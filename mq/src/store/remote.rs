//! What a member asks the leader of a data group, because it has no replica to read. A question changes nothing.

use super::{MqStore, QueueReply};

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Question {
    /// As [`Query::Arrival`](super::Query::Arrival). It is repeated until the steps have arrived.
    #[prost(uint64, tag = "5")]
    Arrival(u64),
}

#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub(crate) enum Answer {
    #[prost(message, tag = "2")]
    Arrival(Offsets),
}

/// -1 stands for a record that has no offset.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(crate) struct Offsets(#[prost(sint64, repeated, tag = "1")] Vec<i64>);

impl MqStore {
    /// Returns `None` if the question must be repeated.
    pub(super) fn answer(&self, question: Question) -> Option<Answer> {
        Some(match question {
            Question::Arrival(position) => {
                Answer::Arrival(Offsets(self.queue.arrival(position)?.iter().map(|it| it.unwrap_or(-1)).collect()))
            }
        })
    }
}

impl From<Answer> for QueueReply {
    fn from(answer: Answer) -> Self {
        match answer {
            Answer::Arrival(Offsets(all)) => Self::Arrival(all.into_iter().map(|it| (it >= 0).then_some(it)).collect()),
        }
    }
}
