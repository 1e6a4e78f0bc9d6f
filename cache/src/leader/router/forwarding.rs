//! Sends each durable request to where it can run: to this member's replica, or over the link to a data group's leader.
//!
//! | group | this member | the request goes to |
//! |---|---|---|
//! | 0 | has a replica | that replica, which resends it after an election |
//! | a data group | leads | that replica |
//! | a data group | does not lead, with or without a replica | the leader (`local/forwarded.rs`) |
//!
//! A request is forwarded at most once. If its link ends, a read has not run, and neither has a write if the leader has sent
//! its `End` boundary. For any other batch that writes, `receipts.rs` finds out whether it has run.

use triune_transport::{GroupId, Nanos};

use super::{Router, UplinkStage};
use crate::Batch;
use crate::leader::local::Effect;
use crate::messages::{DOUBT_WAIT, DurableRequest, DurableResult, FIRST_GROUP, Request, ToLeader, TxnCall};

/// A request that waits for the response of a leader on another member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outstanding {
    group: GroupId,
    writes: bool,
    sent_at: Nanos,
}

impl Router {
    /// Sends a request that no connection waits for, and returns its number.
    pub(crate) fn request(&mut self, group: GroupId, request: DurableRequest) -> u64 {
        let call = self.next_number();
        self.submit(call, group, request);
        call
    }

    /// Sends a request under the number `call`. Its result comes back through `Server::on_durable_result`.
    pub(crate) fn submit(&mut self, call: u64, group: GroupId, mut request: DurableRequest) {
        if group == FIRST_GROUP || matches!(request, DurableRequest::CatchUp) {
            self.effects.push(Effect::Durable(call, group, request));
        } else if let Some(leader) =
            self.by_group[group].local_leader.as_mut().filter(|leader| leader.accepts_request(request.is_finish()))
        {
            leader.begin_request(call, None);
            self.effects.push(Effect::Durable(call, group, request));
        } else if self.reachable_leader(group).is_some() {
            // An inquiry has the receipt of its write.
            if let DurableRequest::Write(Batch { receipt: receipt @ None, .. }) = &mut request {
                *receipt = Some(Box::new(self.begin_write(call, group)));
            }
            self.outstanding.insert(call, Outstanding { group, writes: request.writes(), sent_at: self.time.now });
            self.send_to_leader(group, ToLeader::Request(Request::new(call, request)));
        } else {
            self.results.push((call, DurableResult::NotRun));
        }
    }

    /// Sends a coordinator's call to a data group, and returns its number.
    pub(crate) fn submit_txn(&mut self, group: GroupId, txn_call: TxnCall) -> u64 {
        let call = self.next_number();

        let request = DurableRequest::Txn(Box::new(txn_call));
        if !self.is_active(group) {
            // The coordinator's layout is older or newer than this one.
            self.results.push((call, DurableResult::NotRun));
        } else if !self.is_following(group) {
            self.results.push((call, DurableResult::Rejected(unavailable(group))));
        } else if self.by_group[group].local_leader.is_none() {
            self.submit(call, group, request);
        } else {
            self.submit(call, group, DurableRequest::InTerm(self.by_group[group].epoch, Box::new(request)));
        }
        call
    }

    /// Cancels a request whose result nothing waits for any more.
    pub(crate) fn cancel(&mut self, call: u64) {
        self.forget_write(call);
        self.withdraw(call);
        if self.outstanding.remove(&call).is_none() {
            self.for_each_leader(|leader, _| _ = leader.end_request(call));
            self.effects.push(Effect::Cancel(call));
        }
    }

    /// Asks the leader not to start a forwarded request. Its result is then [`DurableResult::NotRun`].
    pub(crate) fn withdraw(&mut self, call: u64) {
        if let Some(outstanding) = self.outstanding.get(&call) {
            self.send_to_leader(outstanding.group, ToLeader::Cancel(call));
        }
    }

    /// Whether durable requests for this group travel over a link.
    pub(crate) fn forwards_to(&self, group: GroupId) -> bool {
        group != FIRST_GROUP && self.by_group[group].local_leader.is_none()
    }

    pub(crate) fn has_outstanding(&self) -> bool {
        !self.outstanding.is_empty()
    }

    /// Records that the group's leader has responded to `call`. Returns whether anything waits for that.
    pub(crate) fn take_outstanding(&mut self, call: u64) -> bool {
        self.outstanding.remove(&call).is_some()
    }

    /// Ends the requests on the group's uplink, which is about to be dropped.
    pub(crate) fn abandon_requests(&mut self, group: GroupId) {
        let has_ended = self.by_group[group].uplink.as_ref().is_some_and(|uplink| uplink.stage == UplinkStage::Ended);
        for (call, outstanding) in self.outstanding.extract_if(.., |_, outstanding| outstanding.group == group) {
            let may_have_run = outstanding.writes && !has_ended;
            self.results.push((call, if may_have_run { DurableResult::Unknown } else { DurableResult::NotRun }));
        }
    }

    /// Ends the requests whose leader has been silent for too long. One that responds to probes has its own time limits.
    pub(crate) fn expire_requests(&mut self) {
        let is_overdue = |Outstanding { group, writes, sent_at }: &Outstanding| {
            let silence = self.leader_silence(*group).min(self.time.now.since(*sent_at));
            silence >= if *writes { DOUBT_WAIT } else { READ_SILENCE_MAX }
        };
        let overdue = self.outstanding.iter().filter(|(_, outstanding)| is_overdue(outstanding));
        for (call, Outstanding { group, writes, .. }) in Vec::from_iter(overdue.map(|(call, it)| (*call, *it))) {
            self.cancel(call);
            self.results.push((
                call,
                if writes { DurableResult::Unknown } else { DurableResult::Rejected(unavailable(group)) },
            ));
        }
    }

    /// Starts the requests that other members have forwarded to the group's leader. Call it after a whole frame, so that a
    /// cancellation that has followed a request through a delay still stops it.
    pub(crate) fn start_forwarded(&mut self, group: GroupId) {
        let Some(leader) = &mut self.by_group[group].local_leader else { return };
        for (caller, request) in leader.take_requests() {
            self.sequence += 1;
            leader.begin_request(self.sequence, Some(caller));
            self.effects.push(Effect::Durable(self.sequence, group, request));
        }
    }

    /// Starts or stops the reports of the data group's ready keys. Call it before the first attempt of a blocking command.
    pub(crate) fn await_keys(&mut self, group: GroupId, awaits_keys: bool) {
        if let Some(uplink) = &mut self.by_group[group].uplink
            && group != FIRST_GROUP
            && uplink.awaits_keys != awaits_keys
        {
            uplink.awaits_keys = awaits_keys;
            self.send_to_leader(group, ToLeader::AwaitKeys(awaits_keys));
        }
    }
}

/// The error for a key whose data group this member cannot reach. Clients retry after `LOADING`.
pub(crate) fn unavailable(group: GroupId) -> String {
    format!("LOADING the key is in group {group}, which has no reachable leader; see `triune group list`")
}

/// How long a read waits for a silent leader. An election ends the wait sooner.
const READ_SILENCE_MAX: Nanos = Nanos::from_secs(4);
