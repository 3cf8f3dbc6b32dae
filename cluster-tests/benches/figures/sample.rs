//! Statistics of repeated measurements: median and spread.

use serde::Serialize;

/// Repeated measurements of one quantity, in the order in which they were taken.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(transparent)]
pub(crate) struct Sample(Vec<f64>);

impl Sample {
    /// Divides each value by the value of the same repetition in `other`.
    pub(crate) fn ratio(&self, other: &Sample) -> Sample {
        self.0.iter().zip(&other.0).map(|(value, other)| value / other).collect()
    }

    /// Multiplies every value by `factor`.
    pub(crate) fn scaled(&self, factor: f64) -> Sample {
        self.0.iter().map(|value| value * factor).collect()
    }

    /// Returns the reciprocal of every value.
    pub(crate) fn inverse(&self) -> Sample {
        self.0.iter().map(|value| 1.0 / value).collect()
    }

    pub(crate) fn push(&mut self, value: f64) {
        self.0.push(value);
    }

    /// Returns the median, or NaN for an empty sample.
    pub(crate) fn median(&self) -> f64 {
        let sorted = self.sorted();
        let middle = sorted.len() / 2;
        match sorted.len() {
            0 => f64::NAN,
            count if count % 2 == 1 => sorted[middle],
            _ => f64::midpoint(sorted[middle - 1], sorted[middle]),
        }
    }

    /// Returns the value that the given fraction of the sample does not exceed, or NaN for an empty sample.
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the rank is a fraction of the sample size"
    )]
    pub(crate) fn quantile(&self, fraction: f64) -> f64 {
        let sorted = self.sorted();
        let rank = (sorted.len() as f64 * fraction).ceil() as usize;
        sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
    }

    /// Returns the smallest and the largest value.
    pub(crate) fn range(&self) -> (f64, f64) {
        let sorted = self.sorted();
        (sorted.first().copied().unwrap_or(f64::NAN), sorted.last().copied().unwrap_or(f64::NAN))
    }

    /// Returns a distribution-free 95 % confidence interval for the median. Both ends are measured values, chosen by
    /// the binomial distribution of the number of values below the median. With too few values, returns the whole
    /// range.
    pub(crate) fn median_interval(&self) -> (f64, f64) {
        let sorted = self.sorted();
        let mut rank = 0;
        // The probability that at most `rank` of the values lie on one side of the median.
        let mut tail_probability = binomial(sorted.len(), 0);
        while rank < sorted.len() / 2 && 2.0 * tail_probability <= 1.0 - CONFIDENCE {
            rank += 1;
            tail_probability += binomial(sorted.len(), rank);
        }
        match rank {
            0 => self.range(),
            _ => (sorted[rank - 1], sorted[sorted.len() - rank]),
        }
    }

    fn sorted(&self) -> Vec<f64> {
        let mut sorted = self.0.clone();
        sorted.sort_by(f64::total_cmp);
        sorted
    }
}

impl FromIterator<f64> for Sample {
    fn from_iter<I: IntoIterator<Item = f64>>(values: I) -> Sample {
        Sample(values.into_iter().collect())
    }
}

/// Returns the probability of exactly `hits` heads in `count` coin tosses.
fn binomial(count: usize, hits: usize) -> f64 {
    let combinations =
        (0..hits).fold(1.0, |combinations, hit| combinations * (count - hit) as f64 / (hit + 1) as f64);
    combinations * 0.5f64.powi(i32::try_from(count).unwrap_or(i32::MAX))
}

const CONFIDENCE: f64 = 0.95;
