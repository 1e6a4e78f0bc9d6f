//! Chooses the replicas that a partition is listed with. Tools act on that list as the state of the cluster.
//!
//! Every [`ReplicaHost`] of a partition's group can serve it. The topic's [`Replication`](crate::Replication)
//! determines how many of them are listed.
//!
//! 1. The number of replicas is the requested one, whichever members stop, join or leave.
//! 2. The leader is among the replicas, and in sync. Any other replica is in sync only if that was measured.
//! 3. The brokers that a client has assigned are listed in its order, as far as they host the group.
//! 4. Without an assignment, a list of two or more shows a voter that is out of sync, if the group has one. Scripts
//!    for rolling restarts wait until no partition is under-replicated, and the next stop could cost the quorum.

use std::collections::BTreeMap;

/// A member that has a replica of a group, or is about to get one.
#[derive(Clone, Debug)]
pub(super) struct ReplicaHost {
    /// The member's id as a broker.
    pub(super) id: i32,
    pub(super) rack: Option<String>,
    pub(super) votes: bool,
    /// Whether the member has a Kafka port.
    pub(super) is_broker: bool,
    /// Whether it has reported recently, has failed no probe, and is not slow. A silent member is still in sync for a
    /// while.
    pub(super) is_responsive: bool,
    pub(super) state: State,
}

/// The replication state of a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    InSync,
    /// Running, but lagging or unresponsive.
    Behind,
    Offline,
}

/// The hosts of one group.
#[derive(Clone, Debug, Default)]
pub(super) struct ReplicaHosts {
    /// The broker to send clients to, or `None` if no host runs.
    leader: Option<i32>,
    /// In the order in which they are listed, with the leader first.
    all: Vec<ReplicaHost>,
    /// The ids of all members of the cluster.
    members: Vec<i32>,
}

/// The brokers of a partition, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Replicas {
    /// `None` if no replica runs.
    pub(super) leader: Option<i32>,
    pub(super) all: Vec<i32>,
    pub(super) in_sync: Vec<i32>,
    pub(super) offline: Vec<i32>,
}

impl ReplicaHosts {
    /// Orders the hosts. `members` has the ids of all members of the cluster.
    pub(super) fn new(leader: Option<i32>, mut replica_hosts: Vec<ReplicaHost>, members: Vec<i32>) -> Self {
        let degraded = replica_hosts.iter().filter(|it| it.votes && it.state != State::InSync && Some(it.id) != leader);
        let shown = degraded.map(|host| host.id).min();
        // `false` sorts first, so the criteria are negated.
        let rank = |it: &ReplicaHost| (Some(it.id) != leader, Some(it.id) != shown, !it.votes, !it.is_broker);
        replica_hosts.sort_by_key(|host| (rank(host), host.id));

        // Among equals, a rack gets a second replica only when all have one. A consumer can then read in its own.
        let mut counts = BTreeMap::<Option<String>, usize>::new();
        let mut ranked = Vec::new();
        for host in replica_hosts {
            let count = counts.entry(host.rack.clone()).or_default();
            *count += 1;
            ranked.push((*count, host));
        }
        ranked.sort_by_key(|(count, host)| (rank(host), *count));
        Self { leader, all: ranked.into_iter().map(|(_, host)| host).collect(), members }
    }

    /// Lists a partition's replicas: as many as it has `assigned` brokers, or else `factor`.
    pub(super) fn list(&self, factor: usize, assigned: Option<&Vec<i32>>) -> Replicas {
        let count = assigned.map_or(factor, Vec::len);
        let mut all: Vec<_> = assigned.into_iter().flatten().copied().filter(|id| self.get(*id).is_some()).collect();
        let serves = |id: &i32| Some(*id) == self.leader || self.get(*id).is_some_and(ReplicaHost::serves);
        let leader = all.iter().copied().find(serves).or(self.leader);
        // None of the assigned brokers can serve. The partition has other copies, so it stays available.
        if let Some(leader) = leader.filter(|leader| !all.contains(leader)) {
            all.insert(0, leader);
            all.truncate(count);
        }

        let others = self.all.iter().map(|host| host.id).filter(|id| !all.contains(id));
        let mut others: Vec<_> = others.take(count - all.len()).collect();
        others.sort_unstable();
        all.extend(others);
        // The cluster has shrunk below the factor. As in Kafka, removed brokers stay in the list, and are offline. Ids
        // count from 1 and are never reused, so those are the lowest that no member has.
        all.extend((1..).filter(|id| !self.members.contains(id)).take(count - all.len()));

        let state = |id: i32| match self.get(id) {
            _ if Some(id) == self.leader => State::InSync,
            Some(host) => host.state,
            None => State::Offline,
        };
        let with_state = |wanted| all.iter().copied().filter(|id| state(*id) == wanted).collect();
        Replicas { leader, in_sync: with_state(State::InSync), offline: with_state(State::Offline), all }
    }

    /// Returns a broker in `rack` that a consumer can read from. Java's ignores one that is not among the `replicas`.
    pub(super) fn in_rack(&self, replicas: &Replicas, rack: &str) -> Option<i32> {
        let mut replica_hosts = replicas.in_sync.iter().filter_map(|id| self.get(*id));
        replica_hosts
            .find(|it| it.is_broker && it.is_responsive && it.rack.as_deref() == Some(rack))
            .map(|host| host.id)
    }

    fn get(&self, id: i32) -> Option<&ReplicaHost> {
        self.all.iter().find(|host| host.id == id)
    }
}

impl ReplicaHost {
    fn serves(&self) -> bool {
        self.is_broker && self.is_responsive && self.state == State::InSync
    }
}

#[cfg(test)]
mod tests {
    use super::State::{Behind, InSync, Offline};
    use super::*;

    /// Creates voters with the ids 1, 2, 3 and so on.
    fn voters(states: &[State]) -> Vec<ReplicaHost> {
        let voter =
            |id, state| ReplicaHost { id, rack: None, votes: true, is_broker: true, is_responsive: true, state };
        (1..).zip(states).map(|(id, &state)| voter(id, state)).collect()
    }

    fn led_by(leader: i32, replica_hosts: Vec<ReplicaHost>) -> ReplicaHosts {
        let members = replica_hosts.iter().map(|host| host.id).collect();
        ReplicaHosts::new(Some(leader), replica_hosts, members)
    }

    fn replicas(leader: i32, all: &[i32], in_sync: &[i32], offline: &[i32]) -> Replicas {
        Replicas { leader: Some(leader), all: all.into(), in_sync: in_sync.into(), offline: offline.into() }
    }

    #[test]
    fn every_list_has_the_asked_length_and_its_leader_in_sync() {
        let assignments = [None, Some(vec![4]), Some(vec![3, 1]), Some(vec![9, 2, 1])];
        for size in 1..=4 {
            for pattern in 0..3_usize.pow(size) {
                let states = (0..size).map(|at| [InSync, Behind, Offline][pattern / 3_usize.pow(at) % 3]);
                let replica_hosts = led_by(1, voters(&Vec::from_iter(states)));
                for (factor, assigned) in (1..=5).flat_map(|factor| assignments.iter().map(move |it| (factor, it))) {
                    let listed = replica_hosts.list(factor, assigned.as_ref());
                    let distinct = std::collections::BTreeSet::from_iter(&listed.all);
                    assert_eq!(
                        distinct.len(),
                        assigned.as_ref().map_or(factor, Vec::len),
                        "{replica_hosts:?} {listed:?}"
                    );
                    assert_eq!(distinct.len(), listed.all.len());
                    assert_eq!(listed.in_sync.first(), listed.leader.as_ref(), "{replica_hosts:?} {listed:?}");
                }
            }
        }
    }

    #[test]
    fn a_degraded_voter_is_listed_but_a_learner_is_not() {
        let mut replica_hosts = voters(&[InSync, InSync, InSync, Offline]);
        assert_eq!(led_by(2, replica_hosts.clone()).list(3, None), replicas(2, &[2, 1, 4], &[2, 1], &[4]));
        replica_hosts[3].state = Behind;
        assert_eq!(led_by(2, replica_hosts.clone()).list(2, None), replicas(2, &[2, 4], &[2], &[]));
        replica_hosts[3].votes = false;
        assert_eq!(led_by(2, replica_hosts).list(3, None), replicas(2, &[2, 1, 3], &[2, 1, 3], &[]));
    }

    #[test]
    fn an_assignment_is_listed_as_asked_while_one_of_its_brokers_serves() {
        let replica_hosts = led_by(1, voters(&[InSync, InSync, Offline]));
        assert_eq!(replica_hosts.list(3, Some(&vec![2, 1])), replicas(2, &[2, 1], &[2, 1], &[]));
        assert_eq!(replica_hosts.list(3, Some(&vec![3, 2])), replicas(2, &[3, 2], &[2], &[3]));
        assert_eq!(replica_hosts.list(3, Some(&vec![3])), replicas(1, &[1], &[1], &[]));
        assert_eq!(replica_hosts.list(3, Some(&vec![2, 7])), replicas(2, &[2, 1], &[2, 1], &[]), "7 has no copy");
    }

    #[test]
    fn a_silent_broker_does_not_lead_although_it_is_still_in_sync() {
        let mut replica_hosts = voters(&[InSync; 3]);
        replica_hosts[1].is_responsive = false;
        let replica_hosts = led_by(1, replica_hosts);
        assert_eq!(replica_hosts.list(3, Some(&vec![2, 1])), replicas(1, &[2, 1], &[2, 1], &[]));
        assert_eq!(replica_hosts.list(3, Some(&vec![2])), replicas(1, &[1], &[1], &[]));
    }

    #[test]
    fn a_removed_member_stays_listed_if_no_other_can_take_its_place() {
        let mut replica_hosts = voters(&[InSync; 3]);
        replica_hosts.remove(1);
        assert_eq!(led_by(3, replica_hosts).list(3, None), replicas(3, &[3, 1, 2], &[3, 1], &[2]));
    }

    #[test]
    fn replicas_cover_the_racks_and_consumers_read_only_from_those_in_sync() {
        let mut replica_hosts = voters(&[InSync, InSync, InSync, InSync, Behind]);
        for (host, rack) in replica_hosts.iter_mut().zip(["a", "a", "b", "b", "c"]) {
            host.rack = Some(rack.into());
        }
        let replica_hosts = led_by(1, replica_hosts);
        let listed = replica_hosts.list(3, None);
        assert_eq!(listed.all, [1, 3, 5]);
        assert_eq!(["a", "b", "c"].map(|rack| replica_hosts.in_rack(&listed, rack)), [Some(1), Some(3), None]);
    }
}
