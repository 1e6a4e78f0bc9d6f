//! A timeline as text: one line for each event, with its time in seconds and its node.

use std::collections::BTreeMap;
use std::fmt;

use super::{Event, Timeline};

impl fmt::Display for Timeline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.title)?;
        let width = self.lanes.iter().map(|(_, heading)| heading.chars().count()).max().unwrap_or(0);
        let mut sent = BTreeMap::new();
        for (at, event) in &self.events {
            let (node, text) = match event {
                Event::Send { id, from, to, label } => {
                    sent.insert(*id, (*from, *to, label));
                    (Some(*from), format!("sends {label} to {}", self.heading(*to)))
                }
                Event::Receive(id) => {
                    let Some((from, to, label)) = sent.get(id) else { continue };
                    (Some(*to), format!("receives {label} from {}", self.heading(*from)))
                }
                Event::Lose(id) => {
                    let Some((from, to, label)) = sent.get(id) else { continue };
                    (None, format!("{label} from {} to {} is lost", self.heading(*from), self.heading(*to)))
                }
                Event::Crash(node) => (Some(*node), "crashes".to_owned()),
                Event::Restart(node) => (Some(*node), "restarts".to_owned()),
                Event::Partition(sets) => (None, self.describe_network(sets)),
                Event::Role { node, label, .. } => (Some(*node), format!("is {label}")),
                Event::ForcedWrite { node, label } => (Some(*node), format!("forces to disk: {label}")),
                Event::Decision { node, label } => (Some(*node), format!("decides: {label}")),
                Event::Note { node, text } => (*node, text.clone()),
                Event::Violation(text) => (None, format!("Violation: {text}")),
            };
            let heading = node.map(|node| self.heading(node)).unwrap_or_default();
            let (seconds, micros) = (at.0 / 1_000_000_000, at.0 / 1_000 % 1_000_000);
            writeln!(f, "{seconds:4}.{micros:06}  {heading:width$}  {text}")?;
        }
        Ok(())
    }
}
