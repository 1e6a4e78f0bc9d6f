//! The lag of the archive and its standbys, as shown to operators.

use serde::{Deserialize, Serialize};
use triune_member::recovery::ArchiveStatus;

use crate::text::{duration, utc};

/// The state of continuous archiving. Timestamps are Unix time in ms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Archive {
    /// The archive lag: the window of writes that a restore would lose.
    pub age_ms: u64,
    /// The time of the latest consistent cut, if it is a restore point. An idle cluster takes no cuts.
    ///
    /// It is `None` while a group waits for its base snapshot, as after a restore, a promotion or a gap.
    pub last_cut_ms: Option<u64>,
    /// Why the last attempt failed, unless one has succeeded since.
    pub error: Option<String>,
    /// How many gaps the archive has had. `triune archive list` shows those that have not expired.
    pub gaps: u64,
    /// The start of the last gap, and its end unless it is still open.
    pub last_gap: Option<(u64, Option<u64>)>,
    /// The members of all standbys.
    pub standbys: Vec<StandbyMember>,
    /// Whether restores and standbys use this cluster's archive. `None` until the bucket has been read.
    pub is_current: Option<bool>,
    /// The public keys to which the archive is encrypted.
    pub recipients: Vec<String>,
}

/// One member of a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct StandbyMember {
    /// The ID of its standby, in hexadecimal.
    pub standby: String,
    /// The member's name.
    pub name: String,
    /// The lag behind the last cut. `None` while the member imports base snapshots.
    pub lag_ms: Option<u64>,
    /// Why the member does not follow the archive, or could not take over.
    pub error: Option<String>,
}

impl Archive {
    pub(crate) fn new(status: &ArchiveStatus) -> Self {
        let standbys = status.standbys.iter().map(|record| StandbyMember {
            standby: format!("{:016x}", record.standby),
            name: record.member.clone(),
            lag_ms: status.lag_ms_of(record),
            error: record.error.clone(),
        });
        let recipients = status.recipients.as_deref().unwrap_or_default();
        Self {
            age_ms: status.age_ms,
            last_cut_ms: status.last_cut.filter(|cut| cut.is_restorable()).map(|cut| cut.wall_time_ms),
            error: status.error.clone(),
            gaps: status.gaps,
            last_gap: status.last_gap.map(|gap| (gap.from_wall_time_ms, gap.to_wall_time_ms)),
            standbys: standbys.collect(),
            is_current: status.role.map(|role| role.is_current()),
            recipients: recipients.split_terminator(',').map(str::to_owned).collect(),
        }
    }

    /// Returns one sentence for the age, one for encryption, one for the last gap, and one for each standby.
    pub fn summary(&self) -> String {
        let age = if self.has_restore_point() {
            format!("The archive is {} behind.", duration(self.age_ms))
        } else {
            "The archive has no restore point yet.".into()
        };
        age + &self.details()
    }

    /// Chooses among the members' views. One that knows no restore point gives its own uptime as the age.
    pub(crate) fn best_informed<'a>(views: impl Iterator<Item = &'a Self>) -> Option<&'a Self> {
        views.min_by_key(|view| (!view.has_restore_point(), view.age_ms))
    }

    /// Returns the start of a gap that has not ended. The last restore point is from then.
    pub(crate) fn open_gap_ms(&self) -> Option<u64> {
        self.last_gap.and_then(|(from, to)| to.is_none().then_some(from))
    }

    /// During a gap, the restore points from before it remain.
    pub(crate) const fn has_restore_point(&self) -> bool {
        self.last_cut_ms.is_some() || self.last_gap.is_some()
    }

    /// Returns the sentences of the summary that follow the age, each with a space before it.
    pub(crate) fn details(&self) -> String {
        let mut text = String::new();
        if !self.recipients.is_empty() {
            text += " It is encrypted.";
        }
        if let Some((from, to)) = self.last_gap {
            let to = to.map_or("now".into(), |to| format!("{} UTC", utc(to)));
            text += &format!(" It has a gap from {} UTC to {to}.", utc(from));
            if self.gaps > 1 {
                text += &format!(" That is the last of {} gaps.", self.gaps);
            }
        }
        for members in self.standbys.chunk_by(|a, b| a.standby == b.standby) {
            let lags: Option<Vec<_>> = members.iter().map(|member| member.lag_ms).collect();
            let lag_ms = lags.and_then(|lags| lags.into_iter().max());
            let state = lag_ms
                .map_or("is importing base snapshots".into(), |ms| format!("is {} behind the archive", duration(ms)));
            text += &format!(" Standby {} {state}.", members.first().map_or("", |member| &member.standby));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use triune_member::recovery::archive::CutKey;

    use super::*;

    #[test]
    fn a_restarted_member_does_not_hide_the_age_that_the_others_know() {
        let restarted = Archive { age_ms: 3_000, ..Archive::default() };
        let informed = Archive { age_ms: 3_600_000, last_cut_ms: Some(7), ..Archive::default() };
        assert_eq!(Archive::best_informed([&restarted, &informed].into_iter()), Some(&informed));
    }

    #[test]
    fn a_cut_is_not_shown_before_the_first_bases_are_complete() {
        let without_bases = CutKey { log_ms: 5, wall_time_ms: 7, since_ms: 0 };
        let mut status = ArchiveStatus::default();
        status.last_cut = Some(without_bases);
        let archive = Archive::new(&status);
        assert_eq!(archive.last_cut_ms, None);
        assert_eq!(archive.summary(), "The archive has no restore point yet.");

        status.last_cut = Some(CutKey { since_ms: 5, ..without_bases });
        let archive = Archive::new(&status);
        assert_eq!(archive.last_cut_ms, Some(7));
        assert!(archive.summary().ends_with(" behind."));
    }
}
