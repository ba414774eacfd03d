//! What has changed between two *sides*, each of which is one report or several repetitions of it.
//!
//! Runs are compared only with runs of the same subject. Differences in the work lead the text, and withhold the subject's verdicts. A figure
//! is better or worse only beyond the noise of the repetitions.

mod figure;
mod limit;
mod noise;
mod subject;
#[cfg(test)]
mod tests;
mod work;

use std::fmt;
use std::path::Path;

use super::table::headline;
use super::{Report, report_error};
use crate::BenchError;
use figure::{Figure, Judgement};
pub use limit::Limit;
use noise::MIN_RUNS;
use subject::{Repetitions, Subject};
use work::{SIDES, distinct};

/// The most reports of a side.
const MAX_REPORTS: usize = 200;

/// Reads one side: a report, or those files of a directory that end in `.json`.
pub fn read_side(path: &Path) -> Result<Vec<Report>, BenchError> {
    if !path.is_dir() {
        return Ok(vec![Report::read(path)?]);
    }
    let entries = path.read_dir().and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.map_err(|error| report_error(path, &error))?;
    let mut files: Vec<_> = entries.iter().map(std::fs::DirEntry::path).collect();
    files.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
    if !(1..=MAX_REPORTS).contains(&files.len()) {
        let message = format!(
            "expected 1 to {MAX_REPORTS} files that end in .json, but found {}",
            files.len()
        );
        return Err(report_error(path, &message));
    }
    files.sort();
    files.iter().map(|file| Report::read(file)).collect()
}

/// The figures of one subject.
struct Section {
    subject: String,
    heading: String,
    figures: Vec<Figure>,
}

/// The difference between two sides.
pub struct Diff {
    /// Differences in the work, each with the subjects that have it.
    work: Vec<(String, Vec<String>)>,
    notes: Vec<String>,
    sections: Vec<Section>,
}

impl Diff {
    /// Compares `after` with `before`.
    ///
    /// # Errors
    /// The reports are of different commands, or a side has none.
    pub fn new(before: &[Report], after: &[Report]) -> Result<Self, String> {
        let sides = [before, after];
        if before.is_empty() || after.is_empty() {
            return Err("each side needs a report".to_owned());
        }
        if let [one, other, ..] = distinct(before.iter().chain(after).map(subject::command_of))[..] {
            return Err(format!("cannot compare a report of `{one}` with one of `{other}`"));
        }
        let environments = sides.map(|side| side.iter().map(Report::environment).collect());
        let durability = work::durability(&environments);
        let mut diff = Self {
            work: durability.iter().map(|line| (line.clone(), Vec::new())).collect(),
            notes: work::machines(&environments),
            sections: Vec::new(),
        };
        let runs = sides.map(|side| side.iter().map(subject::runs_of).collect::<Vec<_>>());
        for subject in distinct(runs.iter().flatten().flatten().map(|(subject, _)| subject)) {
            match runs.each_ref().map(|side| Repetitions::of(subject, side)) {
                [Some(before), Some(after)] => diff.add(subject, &[before, after], durability.is_empty()),
                _ if matches!(subject, Subject::Step(_)) => {
                    diff.notes
                        .push("only rates that passed in every sweep are compared".to_owned());
                }
                [before, _] => {
                    let side = SIDES[usize::from(before.is_some())];
                    diff.add_difference(format!("not measured in a report {side}"), subject);
                }
            }
        }
        if diff
            .figures()
            .any(|(_, figure)| figure.judgement == Judgement::TooFewRuns)
        {
            diff.notes.push(format!(
                "the noise is unknown: for verdicts, pass two directories with at least {MIN_RUNS} reports each"
            ));
        }
        diff.notes = distinct(diff.notes);
        Ok(diff)
    }

    fn add(&mut self, subject: &Subject, sides: &[Repetitions<'_>; 2], is_same_durability: bool) {
        let differences = work::differences(subject, sides);
        let figures = Figure::all(subject, sides, is_same_durability && differences.is_empty());
        for line in differences {
            self.add_difference(line, subject);
        }
        let remarks = work::remarks(sides).into_iter();
        self.notes.extend(remarks.map(|line| match subject {
            Subject::Only => line,
            _ => format!("{subject}: {line}"),
        }));
        let [before, after] = sides.each_ref().map(|side| side.runs().count());
        let work = sides[1].runs().next().map_or_default(headline);
        self.sections.push(Section {
            subject: subject.to_string(),
            heading: format!("{subject}, {before} before and {after} after: {work}"),
            figures,
        });
    }

    fn add_difference(&mut self, line: String, subject: &Subject) {
        let name = (*subject != Subject::Only).then(|| subject.to_string());
        match self.work.iter_mut().find(|(known, _)| *known == line) {
            Some((_, subjects)) => subjects.extend(name),
            None => self.work.push((line, name.into_iter().collect())),
        }
    }

    fn figures(&self) -> impl Iterator<Item = (&str, &Figure)> {
        self.sections.iter().flat_map(|section| {
            let figures = section.figures.iter();
            figures.map(|figure| (section.subject.as_str(), figure))
        })
    }

    /// Why a limit that is met may be broken nevertheless.
    pub fn doubt(&self, limit: &Limit) -> Option<String> {
        limit.doubt(self.figures())
    }

    /// Why a limit is not met, or `None` if it is. Sides that did different work meet none.
    pub fn breach(&self, limit: &Limit) -> Option<String> {
        if self.work.is_empty() {
            limit.breach(self.figures())
        } else {
            Some("the sides did different work".to_owned())
        }
    }
}

impl fmt::Display for Diff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.work.is_empty() {
            writeln!(f, "DIFFERENT WORK:")?;
        }
        for (line, subjects) in &self.work {
            match subjects[..] {
                [] => writeln!(f, "  {line}")?,
                _ => writeln!(f, "  {line} ({})", subjects.join(", "))?,
            }
        }
        for note in &self.notes {
            writeln!(f, "note: {note}")?;
        }
        for section in &self.sections {
            writeln!(f, "{}", section.heading)?;
            for figure in &section.figures {
                writeln!(f, "  {figure}")?;
            }
        }
        Ok(())
    }
}
