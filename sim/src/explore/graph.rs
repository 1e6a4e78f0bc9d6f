//! The transitions of an exhaustive search, kept to find the trapped states: those that cannot reach a goal.
//!
//! The search expands states in the order of their ids, so one array holds the successors of all states. At the end,
//! [`Graph::trapped`] reverses the edges and walks back from the goals. What it does not reach is trapped.

use super::visited::Id;

#[derive(Clone, Debug, Default)]
pub(super) struct Graph {
    /// The successors of all states, in id order.
    edges: Vec<Id>,
    /// For each expanded state, the offset in `edges` at which its successors end.
    ends: Vec<u64>,
    goals: Vec<Id>,
}

impl Graph {
    /// Adds an edge from the state that is being expanded to the state `to`.
    pub(super) fn add_edge(&mut self, to: Id) {
        self.edges.push(to);
    }

    /// Ends the edges of the state `id`.
    pub(super) fn end_state(&mut self, id: Id) {
        assert_eq!(self.ends.len(), id as usize, "states are expanded in the order of their ids");
        self.ends.push(self.edges.len() as u64);
    }

    pub(super) fn add_goal(&mut self, id: Id) {
        self.goals.push(id);
    }

    pub(super) const fn bytes(&self) -> u64 {
        let ids = self.edges.capacity() + self.goals.capacity();
        (ids * size_of::<Id>() + self.ends.capacity() * size_of::<u64>()) as u64
    }

    /// How many states cannot reach a goal, and the first of them.
    pub(super) fn trapped(self) -> (u64, Option<Id>) {
        let states = self.ends.len();
        let (starts, predecessors) = self.reversed();
        let mut reached = vec![false; states];
        let mut stack = self.goals;
        for goal in &stack {
            mark(&mut reached, *goal);
        }
        while let Some(id) = stack.pop() {
            let id = id as usize;
            let Some(&[from, to]) = starts.get(id..id + 2) else { continue };
            for &earlier in predecessors.get(from as usize..to as usize).unwrap_or_default() {
                if mark(&mut reached, earlier) {
                    stack.push(earlier);
                }
            }
        }
        let count = reached.iter().filter(|reached| !**reached).count() as u64;
        (count, reached.iter().position(|reached| !reached).and_then(|id| Id::try_from(id).ok()))
    }

    /// Reverses the edges with a counting sort. Returns where each state's predecessors start, and the predecessors of
    /// all states.
    fn reversed(&self) -> (Vec<u64>, Vec<Id>) {
        // Count the predecessors of each state, and sum the counts into offsets.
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

        // Put the source of each edge into the next free place of its target.
        let mut next = starts.clone();
        let mut predecessors = vec![0; self.edges.len()];
        let mut edge = 0;
        for (from, end) in (0..).zip(&self.ends) {
            for to in self.edges.get(edge..*end as usize).unwrap_or_default() {
                if let Some(slot) = next.get_mut(*to as usize) {
                    if let Some(entry) = predecessors.get_mut(*slot as usize) {
                        *entry = from;
                    }
                    *slot += 1;
                }
            }
            edge = *end as usize;
        }
        (starts, predecessors)
    }
}

/// Marks a state. Returns whether it was unmarked.
fn mark(reached: &mut [bool], id: Id) -> bool {
    let Some(is_reached) = reached.get_mut(id as usize) else { return false };
    let is_new = !*is_reached;
    *is_reached = true;
    is_new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_with_no_path_to_a_goal_are_trapped() {
        // 0 → 1 → 2 (goal), 0 → 3 → 4 → 3.
        let mut graph = Graph::default();
        for (id, edges) in (0..).zip([&[1, 3][..], &[2], &[], &[4], &[3]]) {
            edges.iter().for_each(|to| graph.add_edge(*to));
            graph.end_state(id);
        }
        graph.add_goal(2);
        assert_eq!(graph.trapped(), (2, Some(3)));
    }

    #[test]
    fn without_a_goal_all_are_trapped() {
        let mut graph = Graph::default();
        graph.end_state(0);
        assert_eq!(graph.trapped(), (1, Some(0)));
    }
}
