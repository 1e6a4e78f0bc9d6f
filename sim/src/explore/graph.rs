//! The transition graph, for finding states that cannot reach a goal.
//!
//! Edges are kept in the order in which states are expanded, which is the order of their ids; the second pass reverses
//! them and walks back from the goals.

use super::visited::Id;

#[derive(Clone, Debug, Default)]
pub(super) struct Graph {
    /// The successors of all states, in id order.
    edges: Vec<Id>,
    /// Where the edges of each state end. Invariant: as long as the number of states expanded, rising.
    ends: Vec<u64>,
    goals: Vec<Id>,
}

impl Graph {
    /// The state now being expanded leads to `to`.
    pub(super) fn edge(&mut self, to: Id) {
        self.edges.push(to);
    }

    /// The state `id` has been expanded.
    pub(super) fn close(&mut self, id: Id) {
        assert_eq!(self.ends.len(), id as usize, "states are expanded in the order of their ids");
        self.ends.push(self.edges.len() as u64);
    }

    pub(super) fn goal(&mut self, id: Id) {
        self.goals.push(id);
    }

    pub(super) const fn bytes(&self) -> u64 {
        let ids = self.edges.capacity() + self.goals.capacity();
        (ids * size_of::<Id>() + self.ends.capacity() * size_of::<u64>()) as u64
    }

    /// How many states have no way to a goal, and the first of them.
    pub(super) fn trapped(self) -> (u64, Option<Id>) {
        let states = self.ends.len();
        let (starts, before) = self.turned();
        let mut reached = vec![false; states];
        let mut stack = self.goals;
        for goal in &stack {
            mark(&mut reached, *goal);
        }
        while let Some(id) = stack.pop() {
            let id = id as usize;
            let (from, to) = (starts.get(id), starts.get(id + 1));
            let (Some(from), Some(to)) = (from, to) else { continue };
            for &earlier in before.get(*from as usize..*to as usize).unwrap_or_default() {
                if mark(&mut reached, earlier) {
                    stack.push(earlier);
                }
            }
        }
        let count = reached.iter().filter(|reached| !**reached).count() as u64;
        (count, reached.iter().position(|reached| !reached).and_then(|id| Id::try_from(id).ok()))
    }

    /// Reverses the edges. Returns each state's offset, and the predecessors.
    fn turned(&self) -> (Vec<u64>, Vec<Id>) {
        let mut starts = vec![0_u64; self.ends.len() + 1];
        for to in &self.edges {
            if let Some(count) = starts.get_mut(*to as usize + 1) {
                *count += 1;
            }
        }
        let mut sum = 0;
        for start in &mut starts {
            sum += *start;
            *start = sum;
        }
        let mut next = starts.clone();
        let mut before = vec![0; self.edges.len()];
        let mut edge = 0;
        for (from, end) in (0..).zip(&self.ends) {
            for to in self.edges.get(edge..*end as usize).unwrap_or_default() {
                if let Some(slot) = next.get_mut(*to as usize) {
                    if let Some(entry) = before.get_mut(*slot as usize) {
                        *entry = from;
                    }
                    *slot += 1;
                }
            }
            edge = *end as usize;
        }
        (starts, before)
    }
}

/// Marks a state. Returns whether it was unmarked.
fn mark(reached: &mut [bool], id: Id) -> bool {
    reached.get_mut(id as usize).is_some_and(|reached| !std::mem::replace(reached, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_with_no_path_to_a_goal_are_trapped() {
        // 0 → 1 → 2 (goal), 0 → 3 → 4 → 3.
        let mut graph = Graph::default();
        for (id, edges) in (0..).zip([&[1, 3][..], &[2], &[], &[4], &[3]]) {
            edges.iter().for_each(|to| graph.edge(*to));
            graph.close(id);
        }
        graph.goal(2);
        assert_eq!(graph.trapped(), (2, Some(3)));
    }

    #[test]
    fn without_a_goal_all_are_trapped() {
        let mut graph = Graph::default();
        graph.close(0);
        assert_eq!(graph.trapped(), (1, Some(0)));
    }
}
