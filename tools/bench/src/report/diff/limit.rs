//! Limits on how much worse a figure may become, such as `get.p99=10%`. A figure without a verdict meets none.

use std::fmt;

use super::figure::{CPU, Figure, Judgement, PERCENTILES, RATE};

/// Some figures, and the share by which they may become worse.
#[derive(Clone, Debug, PartialEq)]
pub struct Limit {
    text: String,
    /// `None` stands for all.
    measure: Option<&'static str>,
    operation: Option<String>,
    share: f64,
}

impl std::str::FromStr for Limit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        const FORM: &str = "expected a limit such as 10%, rate=5%, cpu=5%, p50=10%, p99=10% or get.p99.9=20%";
        let text: String = text.split_whitespace().collect::<String>().to_lowercase();
        let (name, percent) = text.rsplit_once('=').unwrap_or(("", &text));
        let percent = percent.strip_suffix('%').and_then(|number| number.parse::<f64>().ok());
        let percent = percent
            .filter(|percent| percent.is_finite() && *percent >= 0.0)
            .ok_or(FORM)?;
        let percentiles = PERCENTILES.map(|(name, _)| name);
        let of_operation = |measure: &'static str| {
            let operation = name.strip_suffix(measure)?.strip_suffix('.')?;
            Some((Some(measure), Some(operation.to_owned())))
        };
        let (measure, operation) = match percentiles.into_iter().chain([CPU, RATE]).find(|known| *known == name) {
            None if !name.is_empty() => percentiles
                .into_iter()
                .find_map(of_operation)
                .ok_or_else(|| format!("there is no figure `{name}`: {FORM}"))?,
            measure => (measure, None),
        };
        Ok(Self {
            text,
            measure,
            operation,
            share: percent / 100.0,
        })
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Limit {
    fn names(&self, figure: &Figure) -> bool {
        self.measure.is_none_or(|measure| measure == figure.measure)
            && (self.operation.is_none() || self.operation == figure.operation)
    }

    /// A warning if a figure is so noisy that it could break the limit unnoticed.
    pub(super) fn doubt<'a>(&self, figures: impl Iterator<Item = (&'a str, &'a Figure)>) -> Option<String> {
        let unclear = figures.filter(|(_, figure)| self.names(figure) && figure.judgement == Judgement::WithinNoise);
        let noises = unclear.filter_map(|(subject, figure)| Some((figure.noise?, subject, &figure.label)));
        let (noise, subject, label) = noises.max_by(|a, b| a.0.total_cmp(&b.0))?;
        (noise > self.share).then(|| {
            format!(
                "{label} of {subject} has a noise of {:.1} %, which can hide a change beyond the limit: add runs",
                noise * 100.0
            )
        })
    }

    /// Why the limit is not met by some figures, which come with the names of their subjects.
    ///
    /// A limit that names no operation passes over percentiles of too few operations, as long as some figure is left.
    pub(super) fn breach<'a>(&self, figures: impl Iterator<Item = (&'a str, &'a Figure)>) -> Option<String> {
        let named: Vec<_> = figures.filter(|(_, figure)| self.names(figure)).collect();
        if named.is_empty() {
            return Some("the reports have no such figure".to_owned());
        }
        let is_sparse = |figure: &Figure| figure.judgement == Judgement::TooFewOperations;
        let needs_all = self.operation.is_some() || named.iter().all(|(_, figure)| is_sparse(figure));
        let (subject, figure) = named.into_iter().find(|(_, figure)| match figure.judgement {
            Judgement::Better | Judgement::WithinNoise => false,
            Judgement::Worse(share) => share > self.share,
            Judgement::TooFewOperations => needs_all,
            Judgement::DifferentWork | Judgement::TooFewRuns | Judgement::Failures => true,
        })?;
        Some(format!("{} of {subject}: {}", figure.label, figure.judgement))
    }
}
