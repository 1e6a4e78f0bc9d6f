//! Heuristic decisions at the coordinator: an operator's own, and the heuristic damage that participants report. Both
//! are logged and shown until an operator clears them.
//!
//! Only two-phase commit uses this file.

use bytes::Bytes;
use triune_transport::{Nanos, NodeId};

use super::log::Record;
use super::{CoordinatorState, Ledger, Report};
use crate::commit::types::AUDIT_BYTES_MAX;
use crate::commit::{Digest, Effect, Effects, Event, IoSeq, Outcome, Phase, ResolveError, TxnId, TxnView};

impl<C: CoordinatorState> Ledger<C> {
    /// Records that an operator decides in place of another site.
    pub(crate) fn record_heuristic<M>(&mut self, txn: TxnId, outcome: Outcome, mut by: Bytes, out: &mut Effects<M>) {
        by.truncate(AUDIT_BYTES_MAX);
        self.report(txn, Report { node: self.config.node, taken: outcome, decided: outcome, by: by.clone() }, out);
        out.event(Event::Heuristic { txn, outcome, by });
    }

    /// Reports damage, once, if the outcome that `node` has applied differs from the decision.
    pub(crate) fn report_if_damaged<M>(
        &mut self,
        txn: TxnId,
        node: NodeId,
        taken: Outcome,
        decided: Outcome,
        out: &mut Effects<M>,
    ) {
        let report = Report { node, taken, decided, by: Bytes::new() };
        if taken != decided && !self.reports.get(&txn).is_some_and(|reports| reports.contains(&report)) {
            self.report(txn, report, out);
            out.event(Event::Damage { txn, node, taken, decided });
        }
    }

    fn report<M>(&mut self, txn: TxnId, report: Report, out: &mut Effects<M>) {
        self.reports.entry(txn).or_default().push(report.clone());
        self.journal.force(Record::<C>::Reported { txn, report }.to_bytes(), out);
    }

    /// Clears the transaction's heuristic decisions, at an operator's request.
    pub(crate) fn on_forget<M>(&mut self, txn: TxnId, out: &mut Effects<M>) {
        let (result, after) = match self.reports.remove(&txn) {
            Some(_) => (Ok(()), self.journal.force(Record::<C>::Cleared { txn }.to_bytes(), out)),
            None => (Err(ResolveError::Unknown), IoSeq::NONE),
        };
        out.push(Effect::Resolved { txn, result, after });
    }

    /// Adds the reports to the entries' views, which are sorted by id.
    pub(super) fn show_reports(&self, views: &mut Vec<TxnView>) {
        for (&txn, reports) in &self.reports {
            // An operator's decision precedes the damage that it causes, and the damage matters more.
            let (Some(first), Some(last)) = (reports.first(), reports.last()) else { continue };
            let heuristic = Some(last.taken);
            let resolved_by = first.by.clone();
            let at = views.partition_point(|view| view.txn < txn);
            if let Some(view) = views.get_mut(at).filter(|view| view.txn == txn) {
                view.heuristic = heuristic;
                view.resolved_by = resolved_by;
            } else {
                let phase = Phase::Finished;
                let outcome = Some(last.decided);
                let waits_for = Vec::new();
                views
                    .insert(at, TxnView { txn, phase, outcome, heuristic, resolved_by, waits_for, since: Nanos::ZERO });
            }
        }
    }

    pub(super) fn digest_reports(&self, to: &mut Digest<'_>) {
        to.ordered(&self.reports, |to, (txn, reports)| {
            to.txn(*txn);
            to.unordered(reports, |to, report| {
                to.node(report.node);
                to.outcome(Some(report.taken));
            });
        });
    }
}
