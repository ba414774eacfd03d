//! Whether two sets of repeated measurements differ by more than their noise.
//!
//! It is Student's t-test on the logarithms, with Welch's standard error, two-sided at 99 %. A difference has several figures, so a lower
//! confidence would often call one of them changed.

/// The fewest measurements on each side that allow a verdict.
pub(super) const MIN_RUNS: usize = 3;

/// The least noise, as a share. Histograms round, so repeated runs can agree exactly by chance.
const MIN_NOISE: f64 = 0.01;

/// Quantile 0.995 of Student's distribution, from so many degrees of freedom on.
const T_QUANTILES: [(usize, f64); 9] = [
    (4, 4.604),
    (6, 3.707),
    (8, 3.355),
    (10, 3.169),
    (14, 2.977),
    (18, 2.878),
    (30, 2.750),
    (60, 2.660),
    (120, 2.617),
];

/// The geometric mean of positive values. It is infinite if one of them is.
pub(super) fn mean(values: &[f64]) -> f64 {
    (values.iter().map(|value| value.ln()).sum::<f64>() / values.len() as f64).exp()
}

/// The variance of the logarithm of [`mean`].
fn variance_of_mean(values: &[f64]) -> f64 {
    let centre = mean(values).ln();
    let count = values.len() as f64;
    values.iter().map(|value| (value.ln() - centre).powi(2)).sum::<f64>() / (count - 1.0) / count
}

/// The share by which the larger mean of finite values can exceed the smaller by chance. It is `None` with fewer than [`MIN_RUNS`] on a
/// side.
pub(super) fn noise(before: &[f64], after: &[f64]) -> Option<f64> {
    let freedom = 2 * before.len().min(after.len()).saturating_sub(1);
    let (_, quantile) = T_QUANTILES.iter().rfind(|(least, _)| freedom >= *least)?;
    let error = (variance_of_mean(before) + variance_of_mean(after)).sqrt();
    Some((quantile * error).exp_m1().max(MIN_NOISE))
}

const _: () = assert!(T_QUANTILES[0].0 == 2 * (MIN_RUNS - 1));

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;
    use rand_distr::{Distribution as _, LogNormal};

    use super::*;

    /// How many of 1,000 pairs of sides differ beyond their noise, if runs vary by 5 % and the second side is `factor` times the first.
    fn changes(runs: usize, factor: f64) -> usize {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut side = |median: f64| -> Vec<f64> {
            let law = LogNormal::new(median.ln(), 0.05).unwrap();
            (0..runs).map(|_| law.sample(&mut rng)).collect()
        };
        let differs = |_: &u32| {
            let [before, after] = [100.0, 100.0 * factor].map(&mut side);
            let ratio = mean(&after) / mean(&before);
            ratio.max(1.0 / ratio) - 1.0 > noise(&before, &after).unwrap()
        };
        (0..1_000).filter(differs).count()
    }

    #[test]
    fn chance_is_called_a_change_once_in_a_hundred_and_a_real_change_is_found() {
        for runs in [3, 5, 12] {
            assert!((1..=22).contains(&changes(runs, 1.0)), "{runs}: {}", changes(runs, 1.0));
        }
        assert!(changes(3, 1.5) > 990 && changes(12, 1.12) > 980);
        assert_eq!(noise(&[1.0, 2.0], &[1.0, 2.0, 3.0]), None);
        assert_eq!(noise(&[7.0; 3], &[7.0; 3]), Some(MIN_NOISE));
    }
}
