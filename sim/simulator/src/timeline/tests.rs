//! Tests of shortening, printing and drawing a timeline.

use super::layout::{Fate, LabelKind, arrange};
use super::*;

fn timeline(events: Vec<Event>) -> Timeline {
    let lanes = (1..=3).map(|node| (NodeId(node), format!("n{node}"))).collect();
    Timeline { title: "a run".to_owned(), lanes, events: (1..).map(Nanos::from_millis).zip(events).collect() }
}

fn send(id: u64, from: u64, to: u64, label: &str) -> Event {
    Event::Send { id: MessageId(id), from: NodeId(from), to: NodeId(to), label: label.to_owned() }
}

fn leader(node: u64) -> Event {
    Event::Role { node: NodeId(node), label: "leader".to_owned(), is_leader: true }
}

#[test]
fn a_shortened_run_keeps_what_its_last_events_depend_on() {
    let mut run = timeline(vec![
        leader(1),
        leader(2),
        send(1, 1, 2, "Early"),
        send(2, 1, 2, "Late"),
        Event::Receive(MessageId(1)),
        Event::Crash(NodeId(1)),
        Event::Crash(NodeId(3)),
        Event::Restart(NodeId(3)),
        Event::Partition(vec![vec![NodeId(1), NodeId(2)], vec![NodeId(3)]]),
        Event::Receive(MessageId(2)),
    ]);
    run.keep_last(1);
    let expected = "a run
   0.002000      Earlier events left out: 5
   0.002000  n2  is leader
   0.004000  n1  sends Late to n2
   0.006000  n1  crashes
   0.009000      Partition: n1, n2 | n3
   0.010000  n2  receives Late from n1
";
    assert_eq!(run.to_string(), expected);
}

#[test]
fn a_short_run_is_kept_whole() {
    let whole = timeline(vec![send(1, 1, 2, "Ping"), Event::Receive(MessageId(1))]);
    let mut run = whole.clone();
    run.keep_last(10);
    assert_eq!(run, whole);
}

#[test]
fn a_message_has_an_arrow_for_each_arrival_and_none_without_its_sending() {
    let [first, second, unknown] = [1, 2, 9].map(MessageId);
    let mut events = vec![send(1, 1, 2, "Twice"), send(2, 1, 3, "Lost"), send(3, 2, 7, "To a node without a lane")];
    events.extend([Event::Receive(first), Event::Receive(first), Event::Lose(second), Event::Receive(unknown)]);
    let fates = Vec::from_iter(arrange(&timeline(events)).arrows.iter().map(|arrow| arrow.fate));
    assert_eq!(fates, [Fate::Received, Fate::Received, Fate::Lost, Fate::InTransit]);
}

#[test]
fn labels_never_overlap_or_leave_the_picture_and_arrows_descend() {
    let mut events = Vec::new();
    for n in 0..600 {
        let text = "Wide words ".repeat(n as usize % 4) + &"W".repeat(n as usize % 31);
        let node = NodeId(n * n % 7 % 5 + 1);
        events.push(match n % 11 {
            0..4 => send(n, node.0, n % 5 + 1, &text),
            4..6 => Event::Receive(MessageId(n - 4)),
            6 => Event::Lose(MessageId(n - 4)),
            7 => Event::ForcedWrite { node, label: text },
            8 => Event::Note { node: (n % 5 > 0).then_some(node), text },
            9 => Event::Crash(node),
            _ => leader(node.0),
        });
    }
    let mut run = timeline(events);
    for (at, _) in &mut run.events {
        at.0 -= at.0 % 7_000_000;
    }

    let picture = arrange(&run);
    for (index, label) in picture.labels.iter().enumerate() {
        let rect = label.rect;
        assert!(label.text.width() <= rect.width, "{label:?}");
        assert!(rect.x >= 0 && rect.x + rect.width <= picture.width && rect.bottom() <= picture.height, "{label:?}");
        let other = picture.labels.iter().take(index).find(|other| other.rect.overlaps(rect));
        assert!(other.is_none(), "{label:?} overlaps {other:?}");
    }
    assert!(picture.arrows.iter().all(|arrow| arrow.from.y < arrow.to.y));
}

#[test]
fn a_partition_is_drawn_as_a_fault_and_its_end_is_not() {
    let is_fault = |sets| {
        let picture = arrange(&timeline(vec![Event::Partition(sets)]));
        picture.labels.iter().any(|label| label.kind == LabelKind::Network)
    };
    assert!(is_fault(vec![vec![NodeId(1)], vec![NodeId(2)]]));
    assert!(!is_fault(vec![vec![NodeId(1), NodeId(2)]]));
}

#[test]
fn markup_in_a_label_is_escaped() {
    let svg = timeline(vec![Event::Violation("<a> & \u{1}".to_owned())]).to_svg();
    assert!(svg.contains("&lt;a&gt; &amp;") && !svg.contains('\u{1}'), "{svg}");
}
