//! Draws random commands from `commands.grammar`.

use std::collections::BTreeMap;

use triune_sim::Rng;

pub(crate) struct Grammar {
    rules: BTreeMap<String, Vec<String>>,
    rng: Rng,
    draws: u64,
}

impl Grammar {
    pub(crate) fn new(seed: u64) -> Self {
        let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/keyspace/commands.grammar"));
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for (name, choices) in text.unwrap().lines().filter_map(|line| line.split_once(" = ")) {
            rules.entry(name.to_owned()).or_default().extend(choices.split(" | ").map(str::to_owned));
        }
        Self { rules, rng: Rng::new(seed), draws: 0 }
    }

    pub(crate) fn define(&mut self, rule: &str, choices: &str) {
        self.rules.insert(rule.to_owned(), choices.split(" | ").map(str::to_owned).collect());
    }

    /// One command in ten is mutated.
    pub(crate) fn command(&mut self) -> Vec<String> {
        let mut words = self.draw("command");
        let at = self.rng.index(words.len()).unwrap();
        match self.rng.below(30) {
            0 => words.truncate(at + 1),
            1 => words[at] = "junk".into(),
            2 => words.push("junk".into()),
            _ => {}
        }
        words
    }

    pub(crate) fn draw(&mut self, rule: &str) -> Vec<String> {
        self.draws += 1;
        let mut words = Vec::new();
        self.expand(rule, &mut words);
        words
    }

    fn expand(&mut self, rule: &str, words: &mut Vec<String>) {
        for token in self.rng.pick(&self.rules[rule]).unwrap().clone().split(' ') {
            let Some((rule, suffix)) = token.strip_prefix('<').and_then(|token| token.split_once('>')) else {
                words.push(self.word(token));
                continue;
            };
            let repetitions = match suffix {
                "?" => self.rng.below(2),
                "*" => self.rng.below(3),
                "+" => self.rng.below(4) + 1,
                "#" => 700,
                _ => 1,
            };
            (0..repetitions).for_each(|_| self.expand(rule, words));
        }
    }

    fn word(&mut self, token: &str) -> String {
        match (token, token.split_once('~')) {
            ("%", _) => self.rng.below(3000).to_string(),
            _ if token.ends_with('%') => token.replace('%', &format!("{:06}", self.rng.below(1_000_000))),
            _ if token.trim_start_matches('(').starts_with('^') => {
                token.replace('^', &(self.draws / 100 + self.rng.below(2)).to_string())
            }
            (_, Some((text, times))) if times.parse::<usize>().is_ok() => text.repeat(times.parse().unwrap()),
            _ => token.replace('"', ""),
        }
    }
}
