//! The one verdict of a run, which leads its reports and decides its exit code.

use generation_bench::report::html::Section;
use serde::Serialize;

/// Whether a run has passed, or why not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Verdict {
    pub(crate) passed: bool,
    /// Empty if it has passed.
    pub(crate) reasons: Vec<String>,
    /// What limits the meaning of its figures, without failing it.
    pub(crate) warnings: Vec<String>,
}

impl Verdict {
    pub(crate) fn of(outcome: &impl Outcome, is_interrupted: bool, mut warnings: Vec<String>) -> Self {
        warnings.extend(outcome.warnings());
        let mut reasons = outcome.failures();
        reasons.extend(is_interrupted.then(|| "the run was interrupted".to_owned()));
        Self {
            passed: reasons.is_empty(),
            reasons,
            warnings,
        }
    }

    /// Puts the warnings, if there are any, before the other tables of a page.
    pub(crate) fn before(&self, sections: Vec<Section>) -> Vec<Section> {
        let warnings = (!self.warnings.is_empty()).then(|| Section {
            title: "Warnings".to_owned(),
            header: vec![String::new()],
            rows: self.warnings.iter().map(|warning| vec![warning.clone()]).collect(),
        });
        warnings.into_iter().chain(sections).collect()
    }
}

impl std::fmt::Display for Verdict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.passed {
            f.write_str("PASSED")?;
        } else {
            write!(f, "FAILED: {}", self.reasons.join("; "))?;
        }
        self.warnings
            .iter()
            .try_for_each(|warning| write!(f, "\nwarning: {warning}"))
    }
}

/// The result of any kind of run.
pub(crate) trait Outcome: Serialize {
    /// The reasons why the run has failed.
    fn failures(&self) -> Vec<String>;

    /// What limits the meaning of its figures, without failing it.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// The report for a terminal, without the verdict.
    fn text(&self) -> String;

    /// The report as one page.
    fn html(&self, verdict: &Verdict) -> Result<String, String>;
}

/// The JSON of a run: the fields of its report, and its verdict.
#[derive(Serialize)]
pub(crate) struct Judged<'a, T> {
    pub(crate) verdict: &'a Verdict,
    #[serde(flatten)]
    pub(crate) report: &'a T,
}
