//! Prefix ownership: a group's proof that some objects in the bucket are its own, and no other cluster's.
//!
//! Any disk may have been copied. The copy has the same cluster ID and the same rows, so neither proves anything. So a
//! group uploads its objects under a random key prefix. It deletes only the objects under its current prefix, and
//! abandons that prefix at any indication of a copy. It then still reads these objects, but never deletes them.
//!
//! | the copy | is noticed because | and then |
//! |---|---|---|
//! | a restored backup | the cluster ID is new | the copy abandons the prefix |
//! | files in new directories | the group records the members' directories | the copy abandons the prefix |
//! | a snapshot of whole disks | the bucket has a token that only the other log knows | both abandon it |
//!
//! A promoted standby is not a copy, because the old cluster is gone permanently. It creates its own prefix too, which
//! inherits the old one: it deletes those objects when they expire. A copy of the promoted cluster inherits nothing.
//!
//! A token is a random number. Before the leader uploads or retires objects, it logs a new token, and writes it to the
//! object `<name>.token`. Whichever cluster finds a token there that is not in its log writes `<name>.shared`, which
//! stops the other one too. Neither can know that it is the original. An object is deleted only a delay after it was
//! retired, so the other cluster has that long to notice. All writes are unconditional, because servers disagree on
//! conditional ones.
//!
//! The token also ties the group to its bucket: a member that does not find it sees another bucket. A prefix has its
//! token in one bucket only, because each renewal but the first must have found it. The first may have gone to a mount
//! point without its volume, so the bucket is confirmed only when a second member finds the token. Until then, a leader
//! that does not find it abandons the prefix. Afterwards, such a leader does nothing, unless the group has no objects.

use std::collections::BTreeMap;

use prost::Message;

/// A group's authority to delete the objects whose keys begin with its name.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PrefixOwnership {
    /// `<cluster ID>/<group>/<random number>`, or empty if the group has no prefix.
    #[prost(string, tag = "1")]
    name: String,
    /// The tokens that the bucket may have, with the newest last.
    #[prost(string, repeated, tag = "2")]
    tokens: Vec<String>,
    /// The [`Registration::directory`] of each disk ID.
    #[prost(btree_map = "fixed64, fixed64", tag = "3")]
    directories: BTreeMap<u64, u64>,
    /// A member that has come back in another directory. It was either moved, or copied with all others.
    #[prost(message, optional, tag = "4")]
    suspect: Option<Registration>,
    /// The ordinal of the member that uploaded the first token.
    #[prost(uint32, tag = "5")]
    first_uploader: u32,
    /// Whether another member has found the token too, or that member itself if there is no other.
    #[prost(bool, tag = "6")]
    is_confirmed: bool,
    /// The names of the prefixes of the clusters that this one has replaced.
    #[prost(string, repeated, tag = "7")]
    inherited: Vec<String>,
}

/// Where one member runs.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Registration {
    /// `<cluster ID>/<group>/`.
    #[prost(string, tag = "1")]
    pub prefix: String,
    /// The member's disk ID.
    #[prost(fixed64, tag = "2")]
    pub disk: u64,
    /// A fingerprint of the member's data directory, which differs in a copy of its files.
    #[prost(fixed64, tag = "3")]
    pub directory: u64,
    /// Whether no other member has a replica of the group.
    #[prost(bool, tag = "4")]
    pub is_alone: bool,
}

/// A request for a new token.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Renewal {
    /// The name of the prefix.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The token that the bucket has now. It stays known, however many uploads of newer ones fail.
    #[prost(string, optional, tag = "2")]
    pub found: Option<String>,
    /// The ordinal of the member that uploads the token.
    #[prost(uint32, tag = "3")]
    pub uploader: u32,
}

impl PrefixOwnership {
    /// The length of a token in bytes.
    pub const TOKEN_BYTES: u64 = 16;

    /// Returns the start of the keys of the prefix's objects, without the slash that follows it.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the key of the object that has the token.
    pub fn token_key(&self) -> String {
        format!("{}.token", self.name)
    }

    /// Returns the key of the object that exists if two clusters have this prefix.
    pub fn shared_key(&self) -> String {
        format!("{}.shared", self.name)
    }

    /// Returns the key of the object that is deleted to free space for a token in a full bucket.
    pub fn ballast_key(&self) -> String {
        format!("{}.ballast", self.name)
    }

    /// Whether the object was uploaded under this prefix.
    pub fn owns(&self, key: &str) -> bool {
        is_under(&self.name, key)
    }

    /// Whether no other cluster needs the object, because it belongs to this prefix or to one that this has inherited.
    pub fn may_delete(&self, key: &str) -> bool {
        self.owns(key) || self.inherited.iter().any(|name| is_under(name, key))
    }

    /// Whether this group has issued the token.
    pub fn has_issued(&self, token: &str) -> bool {
        self.tokens.iter().any(|it| it == token)
    }

    /// Whether the group has issued no token after this one.
    pub fn is_newest(&self, token: &str) -> bool {
        self.tokens.last().is_some_and(|it| it == token)
    }

    /// Whether the group has issued any token.
    pub const fn has_tokens(&self) -> bool {
        !self.tokens.is_empty()
    }

    /// Whether the bucket with the token is known to be the one that the members share.
    pub const fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Whether a member that finds the token should confirm the bucket. `reader` is its ordinal, or `None` if the group
    /// has no other member.
    pub fn awaits_confirmation(&self, reader: Option<u32>) -> bool {
        self.has_tokens() && !self.is_confirmed && reader != Some(self.first_uploader)
    }

    /// Whether the member may act on the prefix, because it runs in the cluster and the directory that are registered.
    pub fn admits(&self, member: &Registration) -> bool {
        self.name.starts_with(&member.prefix) && self.directories.get(&member.disk) == Some(&member.directory)
    }

    /// Whether the member should log its registration, for its own sake or to vouch for another.
    pub fn awaits(&self, member: &Registration) -> bool {
        !self.admits(member) || self.suspect.is_some()
    }

    /// Records where a member runs. Returns the name of the old prefix if the member shows that the cluster is a copy.
    pub(super) fn register(&mut self, member: &Registration, random: u64) -> Option<String> {
        if !self.name.starts_with(&member.prefix) {
            // An empty name is what a promotion has left. One with another cluster's name is a copy's.
            let inherited = if self.name.is_empty() { std::mem::take(&mut self.inherited) } else { Vec::new() };
            *self = Self { inherited, ..Self::created_by(member, random) };
            return None;
        }
        if self.admits(member) {
            // One member is still in its directory, so this is the original cluster, and the suspect member has moved.
            if let Some(moved) = self.suspect.take() {
                self.directories.insert(moved.disk, moved.directory);
            }
            return None;
        }
        // A disk that is not recorded could vouch for a copy, so it counts as copied too while a member is suspect.
        if self.suspect.is_none() && !self.directories.contains_key(&member.disk) {
            self.directories.insert(member.disk, member.directory);
            return None;
        }
        let is_second = self.suspect.as_ref().is_some_and(|first| first.disk != member.disk);
        if is_second || member.is_alone {
            return Some(std::mem::replace(self, Self::created_by(member, random)).name);
        }
        self.suspect = Some(member.clone());
        None
    }

    /// Issues a token. Returns `None` if the request is for an earlier prefix, or could put a token into a second
    /// bucket.
    pub(super) fn renew(&mut self, renewal: &Renewal, random: u64) -> Option<String> {
        if renewal.name != self.name || (self.has_tokens() && renewal.found.is_none()) {
            return None;
        }
        if !self.has_tokens() {
            self.first_uploader = renewal.uploader;
        }
        // Old tokens stay for a while, because the upload of a former leader may arrive late.
        if self.tokens.len() >= TOKENS_MAX {
            let is_oldest_found = self.tokens.first() == renewal.found.as_ref();
            self.tokens.remove(usize::from(is_oldest_found));
        }
        let token = format!("{random:016x}");
        self.tokens.push(token.clone());
        Some(token)
    }

    /// Confirms the bucket of the prefix if it has this name.
    pub(super) fn confirm(&mut self, name: &str) {
        self.is_confirmed |= name == self.name;
    }

    /// Abandons the prefix if it has this name. The next registration creates a new one.
    pub(super) fn abandon(&mut self, name: &str) {
        if name == self.name {
            *self = Self::default();
        }
    }

    /// Abandons the prefix after a promotion. The next registration creates a new one, which inherits its objects.
    pub(super) fn inherit(&mut self) {
        let Self { name, mut inherited, .. } = std::mem::take(self);
        if !name.is_empty() {
            inherited.push(name);
        }
        self.inherited = inherited;
    }

    /// Drops an inheritance that waits for its prefix, because this cluster is a copy of the promoted one.
    pub(super) fn disown_pending(&mut self) {
        if self.name.is_empty() {
            self.inherited.clear();
        }
    }

    fn created_by(member: &Registration, random: u64) -> Self {
        let name = format!("{}{random:016x}", member.prefix);
        Self { name, directories: [(member.disk, member.directory)].into(), ..Self::default() }
    }
}

/// Whether the object was uploaded under the prefix with this name.
fn is_under(name: &str, key: &str) -> bool {
    !name.is_empty() && key.strip_prefix(name).is_some_and(|rest| rest.starts_with('/'))
}

const TOKENS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    fn member(disk: u64, directory: u64) -> Registration {
        Registration { prefix: "c/0/".into(), disk, directory, is_alone: false }
    }

    /// Returns a prefix of three members, and the key of one of its objects.
    fn ownership_of_three() -> (PrefixOwnership, String) {
        let mut ownership = PrefixOwnership::default();
        for disk in 1..=3 {
            assert_eq!(ownership.register(&member(disk, 0), disk), None);
        }
        let key = format!("{}/t/1", ownership.name());
        (ownership, key)
    }

    #[test]
    fn a_moved_member_is_admitted_when_another_vouches_for_it() {
        let (mut ownership, key) = ownership_of_three();
        for disk in 1..=2 {
            ownership.register(&member(disk, 7), 4);
            ownership.register(&member(disk, 7), 5);
            assert!(!ownership.admits(&member(disk, 7)) && ownership.awaits(&member(3, 0)));
            ownership.register(&member(3, 0), 6);
            assert!(!ownership.awaits(&member(disk, 7)) && ownership.owns(&key));
        }
    }

    #[test]
    fn a_copy_of_the_directories_and_a_restored_cluster_own_no_old_object() {
        let alone = Registration { is_alone: true, ..member(1, 7) };
        let restored = Registration { prefix: "d/0/".into(), ..member(4, 0) };
        let with_new_member = vec![member(1, 7), member(4, 0)];
        for members in [vec![member(1, 7), member(2, 7)], with_new_member, vec![alone], vec![restored]] {
            let (mut ownership, key) = ownership_of_three();
            for member in &members {
                ownership.register(member, 9);
            }
            assert!(!ownership.owns(&key) && ownership.admits(members.last().unwrap()), "{members:?}");
        }
    }

    #[test]
    fn a_promoted_cluster_inherits_the_objects_and_a_copy_of_it_does_not() {
        let in_cluster = |prefix: &str| Registration { prefix: prefix.into(), ..member(4, 0) };
        let (mut ownership, key) = ownership_of_three();
        for prefix in ["d/0/", "e/0/"] {
            ownership.inherit();
            let mut early_copy = ownership.clone();
            ownership.register(&in_cluster(prefix), 9);
            assert!(ownership.may_delete(&key) && !ownership.owns(&key));
            for copy in [&mut early_copy, &mut ownership.clone()] {
                copy.disown_pending();
                copy.register(&in_cluster("copy/0/"), 9);
                assert!(!copy.may_delete(&key));
            }
        }
        let name = ownership.name().to_owned();
        ownership.abandon(&name);
        assert!(!ownership.may_delete(&key));
    }

    #[test]
    fn the_token_in_the_bucket_stays_known_while_puts_fail() {
        let (mut ownership, _) = ownership_of_three();
        let name = ownership.name().to_owned();
        let found = ownership.renew(&Renewal { name: name.clone(), found: None, uploader: 1 }, 0);
        let renewal = Renewal { name, found, uploader: 1 };
        for random in 1..100 {
            ownership.renew(&renewal, random);
        }
        assert!(ownership.has_issued(&renewal.found.unwrap()));
        assert_eq!(ownership.tokens.len(), TOKENS_MAX);
    }

    #[test]
    fn a_renewal_needs_the_current_prefix_and_a_token_from_its_bucket() {
        let mut ownership = ownership_of_three().0;
        let renewal = Renewal { name: ownership.name().into(), found: None, uploader: 1 };
        assert_eq!(ownership.renew(&Renewal { name: "c/0/earlier".into(), ..renewal.clone() }, 1), None);
        let first = ownership.renew(&renewal, 2).unwrap();
        assert_eq!(ownership.renew(&renewal, 3), None);
        let second = ownership.renew(&Renewal { found: Some(first.clone()), ..renewal }, 4).unwrap();
        assert!(ownership.is_newest(&second) && !ownership.is_newest(&first));
    }
}
