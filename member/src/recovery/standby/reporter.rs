//! Uploads the record of a standby's member, as rarely as its readers allow.

use crate::recovery::archive::{Archive, ArchiveError, StandbyRecord};

#[derive(Default)]
pub(super) struct Reporter {
    /// What the bucket has, as far as this process knows.
    last: Option<StandbyRecord>,
}

impl Reporter {
    /// Uploads `record`, unless the last one is recent and differs only in the progress.
    pub(super) fn report(&mut self, archive: &Archive, record: StandbyRecord) -> Result<(), ArchiveError> {
        if self.last.as_ref().is_none_or(|last| is_news(last, &record)) {
            // After a failure, the bucket may have either.
            self.last = None;
            archive.put_standby(&record)?;
            self.last = Some(record);
        }
        Ok(())
    }

    /// Reads the record back, so that a lost one is uploaded again. Returns whether another running process has
    /// replaced it.
    pub(super) fn find_duplicate(&mut self, archive: &Archive) -> Result<bool, ArchiveError> {
        // Before its first upload, a process would find the record of its own earlier run.
        let Some(last) = &self.last else { return Ok(false) };
        let found = archive.standby(last)?;
        let is_duplicate = found.as_ref().is_some_and(|found| found.process != 0 && found.process != last.process);
        if found != self.last {
            self.last = None;
        }
        Ok(is_duplicate)
    }
}

fn is_news(last: &StandbyRecord, next: &StandbyRecord) -> bool {
    let is_due = next.put_at_ms.abs_diff(last.put_at_ms) >= StandbyRecord::RENEWAL_MS;
    let has_caught_up = last.backlog_ms > 0 && next.backlog_ms == 0;
    // A promotion waits for the exact cut. Otherwise it only matters whether there is one.
    let has_moved =
        if next.settled.is_some() { next.cut != last.cut } else { next.cut.is_some() != last.cut.is_some() };
    let rest = StandbyRecord { cut: last.cut, put_at_ms: last.put_at_ms, backlog_ms: last.backlog_ms, ..next.clone() };
    is_due || has_caught_up || has_moved || rest != *last
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::Arc;

    use triune_storage::testing::MemObjects;
    use triune_transport::ClusterId;

    use super::*;
    use crate::recovery::archive::CutKey;

    fn archive() -> Archive {
        Archive::new(Arc::new(MemObjects::default()), ClusterId(1))
    }

    fn cut(second: u64) -> CutKey {
        CutKey { log_ms: second * 1_000, wall_time_ms: second * 1_000, since_ms: 1 }
    }

    fn record(second: u64) -> StandbyRecord {
        let put_at_ms = second * 1_000;
        StandbyRecord { member: "a".into(), process: 1, cut: Some(cut(second)), put_at_ms, ..StandbyRecord::default() }
    }

    #[test]
    fn progress_is_uploaded_once_a_minute_and_shows_no_lag_until_it_stops() {
        let archive = archive();
        let mut reporter = Reporter::default();
        let mut versions = BTreeSet::new();
        for second in 0..180 {
            reporter.report(&archive, record(second)).unwrap();
            let found = archive.standbys().unwrap().remove(0);
            assert_eq!(found.lag_ms(cut(second)), Some(0));
            versions.insert(found.put_at_ms);
        }
        assert_eq!(versions.len(), 3);
        assert_eq!(archive.standbys().unwrap()[0].lag_ms(cut(220)), Some(100_000));

        reporter.report(&archive, StandbyRecord { error: Some("why".into()), ..record(179) }).unwrap();
        assert!(archive.standbys().unwrap()[0].error.is_some());
    }

    #[test]
    fn only_another_running_process_is_a_duplicate() {
        let archive = archive();
        let mut reporter = Reporter::default();
        for (process, is_duplicate) in [(0, false), (2, true), (1, false)] {
            reporter.report(&archive, record(0)).unwrap();
            assert_eq!(archive.standbys().unwrap(), [record(0)]);
            archive.put_standby(&StandbyRecord { process, ..record(0) }).unwrap();
            assert_eq!(reporter.find_duplicate(&archive), Ok(is_duplicate), "{process}");
        }
    }
}
