//! The one list of what can be wrong with a cluster. Each entry is both a Prometheus alert and a kind of
//! [`Problem`](crate::Problem).
//!
//! To add one, list it here, report it in `problems.rs` or `backlogs.rs`, and give it a rule in
//! `deploy/monitoring/alerts.yml`, a case in `alerts.test.yml` and a section in `docs/operating/monitoring.md`.
//! `node/tests/house/alerts.rs` checks all of that.
//! A rule needs no metric of its own: `triune_problems` counts each member's problems by their alert.

macro_rules! alerts {
    ($($name:ident,)*) => {
        /// A kind of problem. The page "Monitoring" of the book has the runbook of each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum Alert {
            $(#[doc = concat!("The alert `Triune", stringify!($name), "`.")] $name,)*
        }

        impl Alert {
            /// All alerts that members can detect, in the order of the rules.
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            /// Returns the name of the Prometheus rule.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => concat!("Triune", stringify!($name)),)*
                }
            }
        }
    };
}

alerts! {
    NoLeader,
    DataGroupNoLeader,
    MemberDown,
    MemberBehind,
    StateRepairing,
    StateDiverged,
    StateDisputed,
    NoFaultTolerance,
    SettingsDiffer,
    GroupDegraded,
    MoveBlocked,
    FrequentElections,
    MemberSlow,
    DiskSlow,
    DiskFilling,
    DiskLow,
    PurgeOverdue,
    DisksFull,
    MemoryPressure,
    Alarm,
    RecordsCorrupt,
    BucketFailing,
    ObjectLost,
    BackgroundWorkFailing,
    LimitNear,
    ConsumerGroupStuck,
    RecordsHeld,
    DelayTargetMissing,
    SourceStalled,
    SourceRejections,
    TrackingFailing,
    ArchiveBehind,
    ArchiveNotCurrent,
    ReplacedClusterRunning,
    ArchiveGap,
    StandbyBehind,
    StandbyFailing,
    ClockSkew,
    FileUnreadable,
    CertificateUnusable,
    IssuerKeysUnavailable,
    CertificateExpiring,
}
