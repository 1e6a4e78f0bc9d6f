//! The admin API's handlers for the cache's slot map, which assigns each slot to a group.
//!
//! A change makes [a plan](super::slot_plan), and then only sets the goal. The cluster migrates the slot ranges
//! sequentially, and clients poll the list. A change that the cluster is already making is not logged again.
//!
//! The change that takes the first slots out of group 0 names the sharded database, and the map records it.

use triune_cache::DATABASES;
use triune_cache::internal::partition::{Ownership, SlotMap, Span, Step};
use triune_cache::internal::store::{CacheReply, CacheStore, Op, Query};
use triune_console::{Group, Groups, counted};
use triune_member::api::{Call, FIRST_GROUP};
use triune_member::placement::{DATA_GROUPS_MAX, DATA_VOTERS};
use triune_transport::GroupId;

use super::access::{Body, Root};
use super::error::{ApiError, ApiResult, Json};
use super::groups::{change_placement, local_groups};
use super::slot_plan::{Migration, assume_data_groups, choose_groups, is_uneven};
use super::types::{ArrangeSlots, MoveSlots, SlotMove, SlotPlan, SlotRange, Slots};

pub(super) async fn list(root: Root) -> ApiResult<Slots> {
    Ok(Json(State::read(&root).await?.describe()))
}

pub(super) async fn begin_move(root: Root, Body(request): Body<MoveSlots>) -> ApiResult<Slots> {
    let MoveSlots { first, last, to, database, force, dry_run } = request;
    if !Span::new(first..=last, FIRST_GROUP).is_valid() {
        return Err(ApiError::bad_request("slots are numbered from 0 to 16383, and a range begins with the lower one"));
    }
    let mut state = State::read(&root).await?;
    if state.group(GroupId(to)).is_none() {
        return Err(ApiError::bad_request(format!("there is no group {to}; see `triune group list`")));
    }
    let span = Span::new(first..=last, GroupId(to));
    let is_first = state.sharded_database().is_none();
    if !is_first || span.group() != FIRST_GROUP {
        state.choose_database(&root, &ArrangeSlots { groups: None, database, force, dry_run }).await?;
    }
    let goal = state.ownership.goal.with(span);
    let plan = state.plan(&root, &goal).await?;
    let is_needed = !dry_run && state.differs_from(&goal);
    // Only a whole goal names the database. The other step keeps a concurrent change of other slots.
    let step = if is_first { Step::SetGoal(goal) } else { Step::Assign(span) };
    state.respond(&root, plan, is_needed.then_some(step)).await
}

pub(super) async fn gather(root: Root, Body(ArrangeSlots { dry_run, .. }): Body<ArrangeSlots>) -> ApiResult<Slots> {
    let state = State::read(&root).await?;
    let goal = state.ownership.goal.spread(&[FIRST_GROUP]);
    let plan = state.plan(&root, &goal).await?;
    let step = (!dry_run && state.differs_from(&goal)).then_some(Step::SetGoal(goal));
    state.respond(&root, plan, step).await
}

pub(super) async fn spread(root: Root, Body(request): Body<ArrangeSlots>) -> ApiResult<Slots> {
    root.await_member_table().await?;
    let mut state = State::read(&root).await?;
    state.choose_database(&root, &request).await?;
    let dry_run = request.dry_run;
    // Each log entry has a fixed cost, so more groups than leaders would only divide the clients' batches.
    let count = request.groups.unwrap_or(state.hosts.len().max(DATA_VOTERS) as u32);
    if !(1..=DATA_GROUPS_MAX).contains(&count) {
        return Err(ApiError::bad_request(format!("the number of groups must be from 1 to {DATA_GROUPS_MAX}")));
    }
    let new_groups = count.saturating_sub(state.groups.data().count() as u32);
    if new_groups > 0 {
        // Groups cannot be removed, so a spread that does not fit must be rejected before they are added.
        let mut assumed = state.clone();
        assume_data_groups(&mut assumed.groups, &state.hosts, new_groups);
        let plan = assumed.plan(&root, &assumed.spread_goal(count)).await?;
        if dry_run {
            return state.respond(&root, SlotPlan { new_groups, ..plan }, None).await;
        }
        state.groups = change_placement(&root, Call::AddDataGroups { total: count }).await?.0;
    }

    let goal = state.spread_goal(count);
    let step = (!dry_run && state.differs_from(&goal)).then(|| Step::SetGoal(goal.clone()));
    let finish = async {
        let plan = state.plan(&root, &goal).await?;
        state.respond(&root, SlotPlan { new_groups, ..plan }, step).await
    };
    finish.await.map_err(|error| if new_groups > 0 { error.after("the data groups were added") } else { error })
}

/// The slots and the groups, with every change that was acknowledged before the request.
#[derive(Clone)]
struct State {
    ownership: Box<Ownership>,
    groups: Groups,
    /// The names of the members that can store data groups.
    hosts: Vec<String>,
}

impl State {
    async fn read(root: &Root) -> Result<Self, ApiError> {
        root.catch_up().await?;
        let reply = root.read(Call::read::<CacheStore>(Query::Ownership)).await?;
        let Some(CacheReply::Ownership(ownership)) = reply.downcast() else { return Err(ApiError::unexpected_reply()) };
        let groups = local_groups(root).await?.0;
        let topology = root.topology();
        let stays_learner = |name: &String| topology.members.iter().any(|it| it.name == *name && it.stays_learner);
        let staying = groups.members.iter().filter(|member| member.is_started && !member.is_leaving);
        let hosts = staying.map(|member| member.name.clone()).filter(|name| !stays_learner(name)).collect();
        Ok(Self { ownership, groups, hosts })
    }

    /// Returns the database that has slots outside group 0, or is to get some.
    fn sharded_database(&self) -> Option<u8> {
        self.ownership.goal.sharded_database().or_else(|| self.ownership.layout.sharded_database())
    }

    /// Checks the database of a request. If none is sharded yet, it becomes that of the goal in this copy of the state.
    async fn choose_database(&mut self, root: &Root, request: &ArrangeSlots) -> Result<(), ApiError> {
        if let Some(sharded) = self.sharded_database() {
            if request.database.is_some_and(|database| database != sharded) {
                return Err(ApiError::conflict(format!(
                    "database {sharded} is sharded, and only one can be; run `triune slots gather` first"
                )));
            }
            return Ok(());
        }

        let cluster = root.api.console.cluster().await;
        let mut served = cluster.members.iter().filter_map(|it| Some((&it.name, it.cache.as_ref()?.cluster_database)));
        let Some(database) = request.database.filter(|database| *database < DATABASES) else {
            let port_database = served.next().map_or(0, |(_, database)| database);
            return Err(ApiError::bad_request(format!(
                "name the database to shard with --database. It must be the one of --redis-cluster-database, which is \
                 {port_database}, and it then has the rules of Redis Cluster on all ports"
            )));
        };
        if let Some((name, other)) = served.find(|(_, other)| *other != database) {
            return Err(ApiError::conflict(format!(
                "only the database of the Redis Cluster port can be sharded, and that is {other} on {name}; restart \
                 the members with --redis-cluster-database {database}"
            )));
        }

        self.ownership.goal = self.ownership.goal.with_database(database);
        let map = &self.ownership.layout.map;
        let seen = Migration::new(&self.groups, &cluster.members, map, map).plan().cross_slot;
        // A dry run shows these findings in its plan.
        if request.force || request.dry_run {
            return Ok(());
        }
        if seen.requests > 0 {
            return Err(ApiError::conflict(format!(
                "database {database} has seen {} that would fail with CROSSSLOT: {}. Move their application to another \
                 database or give its keys a hash tag, and then add --force",
                counted(seen.requests, "request"),
                seen.examples.join(", ")
            )));
        }
        if !seen.unreachable.is_empty() {
            return Err(ApiError::conflict(format!(
                "{} did not respond, and may have clients that would fail with CROSSSLOT in database {database}. Try \
                 again when all members are up, or add --force",
                seen.unreachable.join(", ")
            )));
        }
        Ok(())
    }

    fn group(&self, id: GroupId) -> Option<&Group> {
        self.groups.groups.iter().find(|group| group.group == id.0)
    }

    fn spread_goal(&self, count: u32) -> SlotMap {
        self.ownership.goal.spread(&choose_groups(&self.groups, &self.ownership, count))
    }

    /// Whether the cluster has another goal than this one.
    fn differs_from(&self, goal: &SlotMap) -> bool {
        self.ownership.goal.moves_to(goal).next().is_some()
    }

    /// Polls the members, and plans the moves to `goal`. Fails if the keys would not fit.
    async fn plan(&self, root: &Root, goal: &SlotMap) -> Result<SlotPlan, ApiError> {
        let cluster = root.api.console.cluster().await;
        let migration = Migration::new(&self.groups, &cluster.members, &self.ownership.layout.map, goal);
        // A command that is repeated only follows its moves. Their copies have already used some of the space.
        if self.differs_from(goal) {
            migration.check_space().map_err(ApiError::conflict)?;
        }
        Ok(SlotPlan { is_uneven: is_uneven(&self.groups, &self.hosts, goal), ..migration.plan() })
    }

    /// Proposes `step` if there is one, and returns the resulting state with the plan.
    async fn respond(&self, root: &Root, plan: SlotPlan, step: Option<Step>) -> ApiResult<Slots> {
        let mut slots = self.describe();
        if let Some(step) = step {
            tracing::info!(?step, "changing the slot map");
            root.change(Call::write(Op::Step(step))).await?;
            slots = Self::read(root).await.map_err(ApiError::after_change)?.describe();
        }
        Ok(Json(Slots { plan: Some(plan), ..slots }))
    }

    fn describe(&self) -> Slots {
        let range = |span: &Span| SlotRange {
            slots: range_text(span),
            count: span.slots().len() as u64,
            group: span.group().0,
            leader: self.group(span.group()).and_then(|group| group.leader.clone()),
        };
        Slots {
            ranges: self.ownership.layout.map.spans().iter().map(range).collect(),
            moves: remaining_moves(&self.ownership),
            database: self.sharded_database(),
            is_spread: self.ownership.goal.sole_group().is_none(),
            blocked_reason: self.blocked_reason(),
            plan: None,
        }
    }

    /// Explains why the move in progress cannot proceed.
    fn blocked_reason(&self) -> Option<String> {
        let layout = &self.ownership.layout;
        let target = self.group(layout.moving?.group())?;
        let source = self.group(layout.source())?;
        if let Some(Group { group, voters, .. }) = [source, target].into_iter().find(|group| group.leader.is_none()) {
            return Some(format!("group {group} has no leader; start its voters: {}", voters.join(", ")));
        }
        let short = self.groups.members.iter().filter(|member| member.spare_memory_bytes == Some(0));
        let short = Vec::from_iter(short.map(|member| member.name.clone()).filter(|name| target.voters.contains(name)));
        let is_blocked = short.contains(target.leader.as_ref()?) || 2 * short.len() >= target.voters.len();
        is_blocked.then(|| {
            format!("group {} is short of memory on {}; delete data, or add memory", target.group, short.join(", "))
        })
    }
}

fn remaining_moves(ownership: &Ownership) -> Vec<SlotMove> {
    let describe = |state: &str, span: Span| SlotMove {
        state: state.to_owned(),
        slots: range_text(&span),
        count: span.slots().len() as u64,
        group: span.group().0,
    };
    let in_progress = ownership.layout.moving;
    let waiting = ownership.layout.map.moves_to(&ownership.goal).filter(|span| Some(*span) != in_progress);
    let moving = in_progress.map(|span| describe("moving", span));
    moving.into_iter().chain(waiting.map(|span| describe("waiting", span))).collect()
}

fn range_text(span: &Span) -> String {
    format!("{}-{}", span.slots().start(), span.slots().end())
}
