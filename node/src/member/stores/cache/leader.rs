//! What only the leader does for the cache.

use triune_storage::Epoch;
use triune_transport::Nanos;

use super::sweeper::Sweeper;
use super::{Cache, Request};
use crate::member::stores::engine::{Context, LeaderState};

impl LeaderState for Cache {
    type Request = Request;
    type Response = ();

    fn begin(&mut self, _: &mut Context<Self>, _: Epoch) {
        self.sweeper = Sweeper::default();
    }

    fn next_tick(&self) -> Option<Nanos> {
        self.sweeper.next_tick(&self.durable)
    }

    fn tick(&mut self, cx: &mut Context<Self>) {
        if let Some(op) = self.sweeper.tick(cx.now, &self.durable) {
            cx.propose(op);
        }
    }
}
