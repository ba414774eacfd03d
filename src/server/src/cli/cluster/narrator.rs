//! Says on standard error what a cluster is at while a command waits for it.

use std::collections::BTreeSet;
use std::io::Write as _;

use super::{Globals, View};

/// Tells people, a line for whatever was not so at the last look. Programs that asked for JSON are told nothing: there standard error is for
/// errors alone.
pub(super) struct Narrator {
    is_silent: bool,
    told: BTreeSet<String>,
}

impl Narrator {
    pub(super) fn new(globals: &Globals) -> Self {
        Self {
            is_silent: globals.json,
            told: BTreeSet::new(),
        }
    }

    /// Tells what is new of the cluster, and of `rest`: how much is left of what is waited for.
    pub(super) fn tell(&mut self, view: &View, rest: Option<String>) {
        self.say(view.doings().chain(rest));
    }

    /// Prints those of `lines` that are new.
    pub(super) fn say(&mut self, lines: impl Iterator<Item = String>) {
        if self.is_silent {
            return;
        }
        let news = self.news(lines);
        // Standard error may be closed; then there is nobody to tell.
        let _ = std::io::stderr().write_all(news.as_bytes());
    }

    /// The lines that were not there before.
    fn news(&mut self, lines: impl Iterator<Item = String>) -> String {
        // Some of it comes from the nodes, and a line is to stay one.
        let lines = lines.map(|line| line.replace(char::is_control, " "));
        let (mut now, mut news) = (BTreeSet::new(), String::new());
        for line in lines {
            if !self.told.contains(&line) {
                news += &line;
                news.push('\n');
            }
            now.insert(line);
        }
        self.told = now;
        news
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_so_still_is_not_told_again() {
        let mut narrator = Narrator::new(&Globals { json: false });
        let mut news = |lines: &[&str]| narrator.news(lines.iter().map(|line| (*line).to_owned()));
        assert_eq!(
            news(&["in progress: a", "node 1 has 2 replicas left"]),
            "in progress: a\nnode 1 has 2 replicas left\n"
        );
        assert_eq!(news(&["in progress: a", "node 1 has 2 replicas left"]), "");
        assert_eq!(
            news(&["in progress: b\u{1b}[2J\nc", "in progress: a"]),
            "in progress: b [2J c\n"
        );
        assert_eq!(
            news(&["in progress: a", "node 1 has 2 replicas left"]),
            "node 1 has 2 replicas left\n"
        );
    }
}
