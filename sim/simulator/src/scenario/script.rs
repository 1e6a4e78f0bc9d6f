//! The commands of a scenario, and their parser.
//!
//! A script has one command on each line, and `#` begins a comment. The first command is `protocol`, and the second may
//! set the number of nodes. Whether a command is possible at its point of the run is left to the player.

use triune_transport::{Nanos, NodeId};
use triune_txn::commit::Role;

use super::Error;

/// The most replicas or participants. More lanes do not fit on a screen.
const COUNT_MAX: u64 = 7;
/// The longest `wait` or `skip`.
const WAIT_MAX: Nanos = Nanos::from_secs(600);
/// The longest command that a client proposes. Labels show no longer one.
const WORD_BYTES_MAX: usize = 12;

/// How each command is written, for error messages.
const USAGE: [&str; 17] = [
    "propose NODE WORD",
    "begin",
    "vote PARTICIPANT no",
    "timeout NODE",
    "deliver [FROM TO]",
    "drop FROM TO",
    "settle",
    "wait DURATION",
    "skip DURATION",
    "crash NODE",
    "restart NODE",
    "partition NODE... [| NODE...]",
    "heal",
    "status",
    "note TEXT",
    "clear",
    "heartbeats on|off",
];

/// A parsed scenario.
#[derive(Debug)]
pub(super) struct Script {
    pub(super) title: String,
    pub(super) protocol: ProtocolName,
    /// The nodes from left to right.
    pub(super) nodes: Vec<Node>,
    /// The commands, each with the number of its line.
    pub(super) commands: Vec<(usize, Command)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProtocolName {
    Raft,
    Paxos,
    Zab,
    TwoPhase,
    ThreePhase,
    E3pc,
    PaxosCommit,
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) id: NodeId,
    /// What the script calls it.
    pub(super) name: String,
    /// Its role in atomic commit, or `None` for a replica.
    pub(super) role: Option<Role>,
}

#[derive(Debug)]
pub(super) enum Command {
    Request(Request),
    Timeout(NodeId),
    /// Delivers the messages in transit on one link, or on all.
    Deliver(Option<Link>),
    Drop(Link),
    Settle,
    Wait(Nanos),
    Skip(Nanos),
    Crash(NodeId),
    Restart(NodeId),
    /// The sets of nodes that reach each other. Each node is in one.
    Partition(Vec<Vec<NodeId>>),
    Status,
    Note(String),
    Clear,
    Heartbeats {
        are_drawn: bool,
    },
}

/// A command that only one family of protocols has.
#[derive(Debug)]
pub(super) enum Request {
    Propose(NodeId, String),
    Begin,
    VoteNo(NodeId),
}

/// One direction between two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Link {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

/// The comment on the first line, if there is one.
pub(super) fn summary(text: &str) -> Option<&str> {
    Some(text.trim_start().lines().next()?.strip_prefix('#')?.trim())
}

impl Script {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        let lines = (1..).zip(text.lines().map(words));
        let mut lines = lines.filter(|(_, words)| !words.is_empty()).peekable();
        let at = |line: usize| move |problem: String| Error::Script { line, problem };

        let (line, words) = lines.next().unwrap_or((1, Vec::new()));
        let (protocol, name) = ProtocolName::parse(&words).map_err(at(line))?;
        let (keyword, default) = if protocol.is_consensus() { ("nodes", 3) } else { ("participants", 2) };
        let count = match lines.next_if(|(_, words)| matches!(words.first(), Some(&("nodes" | "participants")))) {
            Some((line, words)) => count(keyword, &words).map_err(at(line))?,
            None => default,
        };

        let title = summary(text).map_or_else(|| name.to_owned(), |summary| format!("{name}: {summary}"));
        let mut script = Self { title, protocol, nodes: protocol.nodes(count), commands: Vec::new() };
        for (line, words) in lines {
            let command = script.command(&words).map_err(at(line))?;
            script.commands.push((line, command));
        }
        Ok(script)
    }

    fn command(&self, words: &[&str]) -> Result<Command, String> {
        Ok(match words {
            ["propose", ..] if !self.protocol.is_consensus() => {
                return Err("`propose` is for consensus; start a transaction with `begin`".to_owned());
            }
            [name @ ("begin" | "vote"), ..] if self.protocol.is_consensus() => {
                return Err(format!("`{name}` is for atomic commit; write to the log with `propose NODE WORD`"));
            }
            ["propose", node, text] => Command::Request(Request::Propose(self.node(node)?, word(text)?)),
            ["begin"] => Command::Request(Request::Begin),
            ["vote", node, "no"] => Command::Request(Request::VoteNo(self.node(node)?)),
            ["timeout", node] => Command::Timeout(self.node(node)?),
            ["deliver"] => Command::Deliver(None),
            ["deliver", from, to] => Command::Deliver(Some(self.link(from, to)?)),
            ["drop", from, to] => Command::Drop(self.link(from, to)?),
            ["settle"] => Command::Settle,
            ["wait", span] => Command::Wait(duration(span)?),
            ["skip", span] => Command::Skip(duration(span)?),
            ["crash", node] => Command::Crash(self.node(node)?),
            ["restart", node] => Command::Restart(self.node(node)?),
            ["partition", sides @ ..] if !sides.is_empty() => Command::Partition(self.partition(&sides.join(" "))?),
            ["heal"] => Command::Partition(vec![self.nodes.iter().map(|node| node.id).collect()]),
            ["status"] => Command::Status,
            ["note", text @ ..] if !text.is_empty() => Command::Note(text.join(" ")),
            ["clear"] => Command::Clear,
            ["heartbeats", switch @ ("on" | "off")] => Command::Heartbeats { are_drawn: *switch == "on" },
            _ => return Err(usage(words.first().unwrap_or(&""))),
        })
    }

    fn node(&self, name: &str) -> Result<NodeId, String> {
        self.nodes.iter().find(|node| node.name == name).map(|node| node.id).ok_or_else(|| {
            let names = Vec::from_iter(self.nodes.iter().map(|node| node.name.as_str()));
            format!("there is no node `{name}`; expected one of {}", names.join(", "))
        })
    }

    fn link(&self, from: &str, to: &str) -> Result<Link, String> {
        Ok(Link { from: self.node(from)?, to: self.node(to)? })
    }

    /// Parses sets of nodes that are separated by `|`. The nodes that are not named form one more set.
    fn partition(&self, text: &str) -> Result<Vec<Vec<NodeId>>, String> {
        let mut rest = Vec::from_iter(self.nodes.iter().map(|node| node.id));
        let mut sets = Vec::new();
        for side in text.split('|') {
            let mut set = Vec::new();
            for name in side.split_whitespace() {
                let node = self.node(name)?;
                let index = rest.iter().position(|other| *other == node);
                set.push(rest.remove(index.ok_or_else(|| format!("`{name}` is named twice; a node is on one side"))?));
            }
            sets.push(set);
        }
        sets.push(rest);
        sets.retain(|set| !set.is_empty());
        sets.sort();
        if sets.len() < 2 {
            return Err("a partition needs two sides; separate them with `|`".to_owned());
        }
        Ok(sets)
    }
}

impl ProtocolName {
    /// Each protocol with its name in a script and its name in a title.
    const ALL: [(Self, &str, &str); 7] = [
        (Self::Raft, "raft", "Raft"),
        (Self::Paxos, "paxos", "Multi-Paxos"),
        (Self::Zab, "zab", "Zab"),
        (Self::TwoPhase, "two-phase", "2PC"),
        (Self::ThreePhase, "three-phase", "3PC"),
        (Self::E3pc, "e3pc", "E3PC"),
        (Self::PaxosCommit, "paxos-commit", "Paxos Commit"),
    ];

    /// Parses the command `protocol`. Also returns the protocol's name for a title.
    fn parse(words: &[&str]) -> Result<(Self, &'static str), String> {
        let found = Self::ALL.into_iter().find(|(_, name, _)| words == ["protocol", name]);
        found.map(|(protocol, _, title)| (protocol, title)).ok_or_else(|| {
            let names = Self::ALL.map(|(_, name, _)| name).join(", ");
            match words {
                ["protocol", name] => format!("there is no protocol `{name}`; expected one of {names}"),
                _ => format!("expected `protocol NAME` as the first command, where NAME is one of {names}"),
            }
        })
    }

    const fn is_consensus(self) -> bool {
        matches!(self, Self::Raft | Self::Paxos | Self::Zab)
    }

    /// The nodes of a cluster with `count` replicas or participants. Their IDs count from 1.
    fn nodes(self, count: u64) -> Vec<Node> {
        let numbered =
            |prefix: &'static str, count: u64, role| (1..=count).map(move |n| (format!("{prefix}{n}"), role));
        let mut nodes = Vec::new();
        if self.is_consensus() {
            nodes.extend(numbered("", count, None));
        } else {
            nodes.push(("c".to_owned(), Some(Role::Coordinator)));
            nodes.extend(numbered("p", count, Some(Role::Participant)));
        }
        if self == Self::PaxosCommit {
            nodes.extend(numbered("a", 3, Some(Role::Acceptor)));
        }
        nodes.into_iter().zip(1..).map(|((name, role), id)| Node { id: NodeId(id), name, role }).collect()
    }
}

impl Node {
    /// The heading of the node's lane.
    pub(super) fn heading(&self) -> String {
        let kind = match self.role {
            None => "node",
            Some(Role::Coordinator) => "coordinator",
            Some(Role::Participant) => "participant",
            Some(_) => "acceptor",
        };
        format!("{kind} {}", self.name)
    }
}

/// The words of a line before its comment. A note has no comment, because its text may name an entry such as `#2`.
fn words(line: &str) -> Vec<&str> {
    let is_note = line.split_whitespace().next() == Some("note");
    let command = line.split_once('#').filter(|_| !is_note).map_or(line, |(command, _)| command);
    command.split_whitespace().collect()
}

fn count(keyword: &str, words: &[&str]) -> Result<u64, String> {
    let count = match words {
        [first, number] if *first == keyword => number.parse().ok(),
        _ => None,
    };
    let count = count.filter(|count| (1..=COUNT_MAX).contains(count));
    count.ok_or_else(|| format!("expected `{keyword} N`, where N is from 1 to {COUNT_MAX}"))
}

fn word(text: &str) -> Result<String, String> {
    if text.len() > WORD_BYTES_MAX || !text.is_ascii() {
        return Err(format!("expected a word of at most {WORD_BYTES_MAX} ASCII characters, found `{text}`"));
    }
    Ok(text.to_owned())
}

fn duration(text: &str) -> Result<Nanos, String> {
    let (number, millis) = match text.strip_suffix("ms") {
        Some(number) => (Some(number), 1),
        None => (text.strip_suffix('s'), 1_000),
    };
    let millis = number.and_then(|number| number.parse::<u64>().ok()?.checked_mul(millis));
    let span = millis.filter(|millis| *millis <= WAIT_MAX.as_millis()).map(Nanos::from_millis);
    let seconds_max = WAIT_MAX.as_millis() / 1_000;
    span.ok_or_else(|| {
        format!("expected a duration such as `500ms` or `2s`, of at most {seconds_max}s, found `{text}`")
    })
}

/// Says what is expected instead of a line that begins with `name`.
fn usage(name: &str) -> String {
    let name_of = |usage: &'static str| usage.split(' ').next().unwrap_or(usage);
    match USAGE.into_iter().find(|usage| name_of(usage) == name) {
        Some(usage) => format!("expected `{usage}`"),
        None if ["protocol", "nodes", "participants"].contains(&name) => {
            format!("`{name}` may appear only once, at the start of the script")
        }
        None => format!("there is no command `{name}`; expected one of {}", USAGE.map(name_of).join(", ")),
    }
}
