//! Runs the coordinators of transactions across groups, as their shell does, and the clients that read concurrently.

use triune_member::api::{Header, Reply, Request, RequestError, RequestId, WaitPolicy};
use triune_transport::Nanos;
use triune_txn::global::{Next, is_for_data_group};

use super::{Ev, Simulation};

impl Simulation {
    /// After the other clients have stopped, this one continues until it has read the final state.
    pub(super) fn ask_spanning(&mut self) -> Result<(), String> {
        let Some(clients) = self.spanning.as_mut().filter(|clients| !clients.has_read_last) else { return Ok(()) };
        self.events
            .push(self.now.after(clients.rng.exponential(Nanos::from_millis(12 * self.slowdown))), Ev::SpanningClient);
        let alive: Vec<usize> = (0..self.nodes.len()).filter(|n| self.nodes[*n].member.is_some()).collect();
        let Some(&n) = clients.rng.pick(&alive) else { return Ok(()) };
        if !self.stopped {
            let table = self.nodes[n].member.as_ref().expect("it runs").placement();
            if let Some(call) = clients.move_slots(&Vec::from_iter(table.rows.keys().copied())) {
                self.call_member(n, call);
                return Ok(());
            }
            if let Some((n, calls)) = clients.drop_coordinator() {
                self.cancel_forwarded_calls(n, calls);
                return Ok(());
            }
            if clients.may_get() && clients.rng.coin() {
                self.send_on_new_connection(n, |clients, socket| clients.get(socket));
                return Ok(());
            }
        }
        clients.begin(n, self.now, self.stopped).map_or(Ok(()), |token| self.step_coordinator(token))
    }

    pub(super) fn step_coordinator(&mut self, token: u64) -> Result<(), String> {
        let clients = self.spanning.as_mut().expect("it has a coordinator");
        let Some(n) = clients.drivers.get(&token).map(|driver| driver.member) else { return Ok(()) };
        // A member that does not know the cluster's time guesses it.
        let guess_ms = u64::try_from(self.nodes[n].clock.wall_ms_at(self.now)).unwrap_or(0);
        let log_ms = self.nodes[n].time(self.now).map_or(guess_ms, |time| time.log_ms);
        match clients.step(token, self.now, log_ms, &mut self.counters)? {
            Some(Next::Calls { calls, timeout }) => {
                for (place, call) in calls.into_iter().enumerate() {
                    self.next_request += 1;
                    let id = RequestId(self.next_request);
                    self.spanning.iter_mut().for_each(|clients| clients.called(id, token, place));
                    if is_for_data_group(&call) {
                        self.forward_call(n, id, call, timeout);
                    } else {
                        let wait = WaitPolicy { timeout, ..WaitPolicy::default() };
                        self.tell_member(n, Request::Call { id, wait, call });
                    }
                }
            }
            Some(Next::Pause(time)) => self.events.push(self.now.after(time), Ev::Coordinator(token)),
            Some(Next::Done(_)) | None => {}
        }
        Ok(())
    }

    pub(super) fn coordinator_answered(&mut self, id: RequestId, answer: Result<(Header, Reply), RequestError>) {
        let Some(clients) = &mut self.spanning else { return };
        if let Some(token) = clients.answered(id, answer, &mut self.counters) {
            // Occasionally it is so slow that recovery overtakes it, or its deadline passes.
            let is_slow = clients.has_faults && clients.rng.below(60) == 0;
            let slowest = if is_slow { Nanos::from_millis(1_500) } else { Nanos::from_micros(200) };
            self.events.push(self.now.after(clients.rng.span(Nanos::ZERO, slowest)), Ev::Coordinator(token));
        }
    }
}
