//! Shows on standard error how far a cluster is while a command waits for it.
//!
//! On a terminal that is one line, which is redrawn. Elsewhere the line is printed once, and again only after a long wait. A problem that
//! lasts gets a line of its own. With `--json` nothing is shown: standard error is for errors alone.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use super::Globals;

/// How long a problem must last before it is shown. A new group has one until it has a leader, and its members have restarted.
const ALARM_AFTER: Duration = Duration::from_secs(3);

/// The least interval between two progress lines in a log.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// See the module.
pub(super) struct Narrator {
    /// `None` with `--json`. It is hidden where standard error is no terminal.
    bar: Option<ProgressBar>,
    /// The last progress line that was printed to a log, and when.
    logged: Option<(String, Instant)>,
    /// The problems of the last poll, each with the time of its first unless it has been shown.
    alarms: BTreeMap<String, Option<Instant>>,
}

impl Narrator {
    pub(super) fn new(globals: &Globals) -> Self {
        let style = ProgressStyle::with_template("{spinner} {elapsed} {wide_msg}");
        let style = style.expect("invariant: the template is well-formed");
        let bar = || {
            ProgressBar::new_spinner()
                .with_style(style)
                .with_finish(ProgressFinish::AndClear)
        };
        Self {
            bar: (!globals.json).then(bar),
            logged: None,
            alarms: BTreeMap::new(),
        }
    }

    /// Shows the progress, and the `alarms` that have lasted.
    pub(super) fn show(&mut self, progress: &str, alarms: impl Iterator<Item = String>) {
        let Some(bar) = self.bar.clone() else { return };
        let now = Instant::now();
        let mut lines = String::new();
        if bar.is_hidden() {
            lines = self.log_line(progress, now);
        } else {
            bar.set_message(progress.to_owned());
            bar.tick();
        }
        lines += &self.due_alarms(alarms, now);
        if !lines.is_empty() {
            // Standard error may be closed; then there is nobody to tell.
            let _ = bar.suspend(|| std::io::stderr().write_all(lines.as_bytes()));
        }
    }

    /// The progress line for a log, or nothing.
    fn log_line(&mut self, progress: &str, now: Instant) -> String {
        let logged = self.logged.as_ref();
        if logged.is_some_and(|(line, at)| line == progress || now < *at + LOG_INTERVAL) {
            return String::new();
        }
        self.logged = Some((progress.to_owned(), now));
        format!("{progress}\n")
    }

    /// The lines of the problems that have lasted, and were not shown yet.
    fn due_alarms(&mut self, lines: impl Iterator<Item = String>, now: Instant) -> String {
        // Some of it comes from the nodes, and a line is to stay one.
        let lines = lines.map(|line| line.replace(char::is_control, " "));
        let mut alarms = BTreeMap::new();
        let mut due = String::new();
        for line in lines {
            let mut since = self.alarms.get(&line).copied().unwrap_or(Some(now));
            if since.take_if(|since| now >= *since + ALARM_AFTER).is_some() {
                due += &line;
                due.push('\n');
            }
            alarms.insert(line, since);
        }
        self.alarms = alarms;
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_shown_once_and_only_when_it_lasts() {
        let mut narrator = Narrator::new(&Globals { json: false });
        let start = Instant::now();
        let mut due = |line: &str, after| narrator.due_alarms([line.to_owned()].into_iter(), start + after);
        let stuck = "stuck: b\u{1b}[2J\nc";
        assert_eq!(due("PROBLEM: a", Duration::ZERO), "");
        assert_eq!(due(stuck, ALARM_AFTER), "");
        assert_eq!(due(stuck, 2 * ALARM_AFTER), "stuck: b [2J c\n");
        assert_eq!(due(stuck, 3 * ALARM_AFTER), "");
    }

    #[test]
    fn a_log_gets_another_line_only_after_a_long_wait() {
        let mut narrator = Narrator::new(&Globals { json: false });
        let start = Instant::now();
        let polls = [("a", 0), ("b", 29), ("c", 30), ("c", 90), ("d", 91)];
        let lines = polls.map(|(line, second)| narrator.log_line(line, start + Duration::from_secs(second)));
        assert_eq!(lines.concat(), "a\nc\nd\n");
    }
}
