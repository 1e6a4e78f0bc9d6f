//! Members that exchange reports without delay, while their clocks are wrong in different ways.

use super::*;

const NOON: u64 = 1_700_000_000_000;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

struct Member {
    clocks: Clocks,
    now: Nanos,
    wall_ms: u64,
    is_connected: bool,
}

/// Its first member leads.
struct Cluster {
    members: Vec<Member>,
    voter_count: u64,
}

impl Member {
    fn start(index: usize, wall_ms: u64, stamp_ms: u64) -> Self {
        let now = Nanos::from_secs(7 * index as u64);
        let clocks = Clocks::new(NodeId(index as u64), now, wall_ms, stamp_ms, Nanos::from_secs(1));
        Self { clocks, now, wall_ms, is_connected: true }
    }

    fn jump(&mut self, ms: u64) {
        self.now = self.now.after(Nanos::from_millis(ms));
    }
}

impl Cluster {
    /// Starts as many of the voters as there are `walls`, after all were down.
    fn start(voter_count: u64, end: Time, walls: &[u64]) -> Self {
        let members = walls.iter().enumerate().map(|(index, wall_ms)| Member::start(index, *wall_ms, end.log_ms));
        let mut cluster = Self { members: members.collect(), voter_count };
        cluster.members[0].clocks.set_log_end(Some(end));
        cluster.exchange();
        cluster
    }

    fn at_noon(voter_count: u64) -> Self {
        Self::start(voter_count, ended_at(NOON), &vec![NOON; voter_count as usize])
    }

    fn exchange(&mut self) {
        let voters = BTreeSet::from_iter((0..self.voter_count).map(NodeId));
        for member in &mut self.members {
            member.clocks.on_wall(member.now, member.wall_ms);
            member.clocks.review(member.now, voters.clone());
        }
        let connected = Vec::from_iter((0..self.members.len()).filter(|index| self.members[*index].is_connected));
        for from in connected.repeat(3) {
            for &to in connected.iter().filter(|to| **to != from) {
                let sender = &self.members[from];
                let report = sender.clocks.report_for(sender.now, NodeId(to as u64));
                let receiver = &mut self.members[to];
                receiver.clocks.on_report(receiver.now, NodeId(from as u64), report);
                receiver.clocks.review(receiver.now, voters.clone());
            }
        }
    }

    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 250 {
            for member in &mut self.members {
                member.jump(250);
                member.wall_ms += 250;
            }
            self.exchange();
        }
    }

    fn time(&self, index: usize) -> Option<Time> {
        self.members[index].clocks.time(self.members[index].now)
    }

    /// Checks the connected members, within the rounding of a few reports.
    #[track_caller]
    fn assert_shows(&self, log_ms: u64, wall_ms: u64) {
        for index in (0..self.members.len()).filter(|index| self.members[*index].is_connected) {
            let time = self.time(index).expect("the time is known");
            let errors = [time.log_ms.abs_diff(log_ms), time.wall_time_ms().abs_diff(wall_ms)];
            assert!(errors.iter().all(|ms| *ms <= 5), "member {index} is off by {errors:?} ms");
        }
    }
}

const fn ended_at(log_ms: u64) -> Time {
    Time { log_ms, wall_offset_ms: 0 }
}

#[test]
fn downtime_counts_as_a_majority_sees_it() {
    let end = ended_at(NOON - DAY / 2);
    assert_eq!(Cluster::start(3, end, &[NOON]).time(0), None);
    Cluster::start(1, end, &[NOON]).assert_shows(NOON, NOON);
    for wrong in [NOON + DAY, NOON - DAY] {
        for walls in [&[wrong, NOON, NOON][..], &[wrong, NOON], &[NOON, wrong]] {
            Cluster::start(3, end, walls).assert_shows(NOON, NOON);
        }
    }
}

#[test]
fn a_step_before_the_downtime_does_not_count_as_downtime() {
    let end = Time { log_ms: NOON - 5_000, wall_offset_ms: DAY.cast_signed() };
    Cluster::start(3, end, &[NOON + DAY; 3]).assert_shows(NOON, NOON + DAY);
}

#[test]
fn log_time_goes_on_from_a_stamp_that_is_ahead() {
    let mut cluster = Cluster::start(3, ended_at(NOON + DAY), &[NOON; 3]);
    cluster.run(2_000);
    cluster.assert_shows(NOON + DAY + 2_000, NOON + 2_000);
}

#[test]
fn stopped_clocks_show_one_time_and_report_the_real_one() {
    let mut cluster = Cluster::at_noon(3);
    cluster.members[0].clocks.stop_at(ended_at(NOON - DAY));
    cluster.run(2_000);
    assert_eq!(cluster.time(0), Some(ended_at(NOON - DAY)));
    let Member { clocks, now, .. } = &cluster.members[0];
    assert_eq!(clocks.report_for(*now, NodeId(1)).log_ms, Some(NOON + 2_000));
    assert_eq!(clocks.skew_ms(), 0);
}

#[test]
fn a_step_moves_only_the_wall_time_and_only_with_a_majority() {
    for wall_ms in [NOON + DAY, NOON - DAY] {
        let mut cluster = Cluster::at_noon(3);
        cluster.members[0].wall_ms = wall_ms;
        cluster.exchange();
        cluster.assert_shows(NOON, NOON);
        assert_eq!(cluster.members[0].clocks.skew_ms().unsigned_abs(), DAY);
        cluster.members[1].wall_ms = wall_ms;
        cluster.exchange();
        cluster.assert_shows(NOON, wall_ms);
    }
}

#[test]
fn a_jump_of_a_minority_moves_no_time() {
    for (voter_count, up, jumping) in [(3, 3, &[0][..]), (3, 3, &[1]), (3, 2, &[0]), (3, 2, &[1]), (5, 5, &[0, 3])] {
        let mut cluster = Cluster::start(voter_count, ended_at(NOON), &vec![NOON; up]);
        for &index in jumping {
            cluster.members[index].jump(HOUR);
            assert_eq!(cluster.time(index), None);
        }
        cluster.exchange();
        cluster.assert_shows(NOON, NOON);
    }
}

#[test]
fn a_fast_clock_does_not_drag_the_others_along_even_with_its_stamps() {
    for up in [2, 3] {
        let mut cluster = Cluster::start(3, ended_at(NOON), &vec![NOON; up]);
        for _ in 0..400 {
            cluster.members[0].jump(200);
            let stamp_ms = cluster.time(0).unwrap().log_ms;
            cluster.members.iter_mut().for_each(|member| member.clocks.on_stamp(stamp_ms));
            cluster.run(250);
        }
        cluster.run(1_000);
        cluster.assert_shows(NOON + 101_000, NOON + 101_000);
    }
}

#[test]
fn a_clock_that_is_corrected_stands_still_and_does_not_go_back() {
    let mut cluster = Cluster::at_noon(3);
    cluster.members[0].jump(400);
    let shown_ms = cluster.time(0).unwrap().log_ms;
    cluster.exchange();
    assert_eq!(cluster.time(0).unwrap().log_ms, shown_ms);
    cluster.run(500);
    cluster.assert_shows(NOON + 500, NOON + 500);
}

#[test]
fn a_member_whose_clock_was_frozen_catches_up_from_one_peer() {
    let mut cluster = Cluster::at_noon(3);
    let mut frozen = cluster.members.pop().unwrap();
    cluster.run(60_000);
    frozen.wall_ms += 60_000;
    cluster.members.push(frozen);
    cluster.members[1].is_connected = false;
    cluster.members[0].clocks.on_link_down(NodeId(1));
    cluster.exchange();
    assert!(cluster.time(2).unwrap().log_ms >= NOON + 59_750);
    assert!(cluster.time(0).unwrap().log_ms >= NOON + 59_995);
}

#[test]
fn time_without_a_quorum_counts_but_a_survivors_jump_does_not() {
    for restarts in [false, true] {
        let mut cluster = Cluster::at_noon(3);
        cluster.members.iter_mut().for_each(|member| member.is_connected = false);
        cluster.run(60_000);
        assert_eq!(cluster.time(0), None);
        cluster.members[0].jump(HOUR);
        if restarts {
            cluster.members[1] = Member::start(1, NOON + 60_000, NOON);
        }
        cluster.members[..2].iter_mut().for_each(|member| member.is_connected = true);
        cluster.exchange();
        cluster.assert_shows(NOON + 60_000, NOON + 60_000);
    }
}

#[test]
fn a_learner_holds_back_the_fast_clock_of_the_only_voter_that_it_reaches() {
    let mut cluster = Cluster::start(3, ended_at(NOON), &[NOON; 4]);
    cluster.members[1..3].iter_mut().for_each(|member| member.is_connected = false);
    for _ in 0..240 {
        cluster.members[0].jump(25);
        cluster.run(250);
    }
    assert!(cluster.time(0).unwrap().log_ms < NOON + 61_000, "the fast clock has gained 6 s");
}

#[test]
fn small_gains_of_a_fast_clock_add_up() {
    let mut cluster = Cluster::at_noon(3);
    let mut gained = Nanos::ZERO;
    for _ in 0..400 {
        cluster.members[0].jump(5);
        cluster.run(250);
        let fast = &mut cluster.members[0];
        gained = gained.after(fast.clocks.take_gain(fast.now).unwrap_or_default());
    }
    assert!((1_950..=2_000).contains(&gained.as_millis()), "{gained:?}");
}

#[test]
fn a_single_member_is_its_own_majority() {
    let mut cluster = Cluster::at_noon(1);
    cluster.members[0].jump(HOUR);
    assert_eq!(cluster.time(0).unwrap().log_ms, NOON + HOUR);
}

#[test]
fn reports_that_waited_during_a_pause_do_not_count() {
    let mut cluster = Cluster::at_noon(3);
    let waited = cluster.members[1].clocks.report_for(cluster.members[1].now, NodeId(2));
    let mut paused = cluster.members.pop().unwrap();
    cluster.run(60_000);
    paused.jump(60_000);
    paused.wall_ms += 60_000;
    paused.clocks.on_report(paused.now, NodeId(1), waited);
    paused.clocks.review(paused.now, [0, 1, 2].map(NodeId).into());
    assert_eq!(paused.clocks.time(paused.now), None);
    cluster.members.push(paused);
    cluster.exchange();
    cluster.assert_shows(NOON + 60_000, NOON + 60_000);
}
