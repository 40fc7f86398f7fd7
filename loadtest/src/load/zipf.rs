//! The Zipf distribution: the second most popular key is requested half as often as the first, and so on.

use rand::{Rng, RngExt as _};

/// Draws numbers below a count, small ones more often: number `i` with a weight of `1 / (i + 1)^skew`.
#[derive(Clone, Debug)]
pub struct Zipf {
    /// The cumulative distribution, whose last value is 1.
    sums: Vec<f64>,
}

impl Zipf {
    /// A distribution over `count` numbers (at least one). A `skew` of 0 is uniform; the YCSB benchmark uses 0.99.
    pub fn new(count: u32, skew: f64) -> Self {
        let mut sum = 0.0;
        let mut sums: Vec<f64> = (0..count.max(1))
            .map(|index| {
                sum += 1.0 / f64::from(index + 1).powf(skew);
                sum
            })
            .collect();
        for each in &mut sums {
            *each /= sum;
        }
        Self { sums }
    }

    /// Draws a number.
    pub fn draw(&self, random: &mut impl Rng) -> u32 {
        let at: f64 = random.random();
        self.sums.partition_point(|sum| *sum <= at).min(self.sums.len() - 1) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    #[test]
    fn draws_follow_the_weights_and_stay_in_range() {
        let zipf = Zipf::new(10, 1.0);
        let mut random = SmallRng::seed_from_u64(1);
        let mut counts = [0u32; 10];
        for _ in 0..100_000 {
            counts[zipf.draw(&mut random) as usize] += 1;
        }
        let ratio = f64::from(counts[0]) / f64::from(counts[1]);
        assert!((1.9..2.1).contains(&ratio), "{counts:?}");
        assert!(counts.is_sorted_by(|a, b| a >= b), "{counts:?}");
        assert_eq!(Zipf::new(0, 1.0).draw(&mut random), 0);
    }
}
