//! Selects the SIMD implementation of multi-stream MD5 for this processor.
//!
//! The implementations use intrinsics, because auto-vectorized loops are three times slower.

#[cfg(target_arch = "x86_64")]
use super::avx::backends;
#[cfg(all(target_arch = "aarch64", target_endian = "little"))]
use super::neon::backends;
use super::steps::{Blocks, Compress, LANES, States};
use std::array::from_fn;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

#[cfg(not(any(target_arch = "x86_64", all(target_arch = "aarch64", target_endian = "little"))))]
fn backends() -> Vec<Compress> {
    Vec::new()
}

/// The fastest implementation, if any beats hashing the streams sequentially. It is benchmarked once, because a barely optimised build does not
/// inline the intrinsics, which makes SIMD slower than scalar code.
static FASTEST: LazyLock<Option<Compress>> = LazyLock::new(|| {
    let (scalar_time, expected) = benchmark(sequential);
    let timed = backends().into_iter().filter_map(|backend| {
        let (elapsed, states) = benchmark(backend);
        if states != expected {
            tracing::error!(
                "the SIMD implementation of MD5 failed its self-test on this processor and is disabled"
            );
        }
        (elapsed < scalar_time && states == expected).then_some((elapsed, backend))
    });
    timed.min_by_key(|(elapsed, _)| *elapsed).map(|(_, backend)| backend)
});

/// The number of streams worth hashing in one batch.
pub(super) fn count() -> usize {
    if FASTEST.is_some() { LANES } else { 1 }
}

/// Runs the MD5 compression function on each lane's blocks.
pub(super) fn compress(states: &mut States, blocks: &Blocks<'_>) {
    FASTEST.unwrap_or(sequential)(states, blocks);
}

fn sequential(states: &mut States, blocks: &Blocks<'_>) {
    for (lane, blocks) in blocks.iter().enumerate() {
        let mut state = states.map(|words| words[lane]);
        md5::block_api::compress(&mut state, blocks);
        for (words, word) in states.iter_mut().zip(state) {
            words[lane] = word;
        }
    }
}

/// Benchmarks an implementation on distinct streams. Returns its best time and the resulting states.
#[expect(clippy::disallowed_methods, reason = "a CPU benchmark needs the real clock")]
fn benchmark(backend: Compress) -> (Duration, States) {
    let data: [[u8; 64]; 64 + LANES] = from_fn(|block| from_fn(|byte| ((block * 64 + byte) % 251) as u8));
    let mut states = States::default();
    let run = |_| {
        let started = Instant::now();
        backend(&mut states, &from_fn(|lane| &data[lane..][..64]));
        started.elapsed()
    };
    ((0..5).map(run).min().unwrap_or_default(), states)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_simd_backend_matches_the_scalar_result() {
        let (scalar_time, expected) = benchmark(sequential);
        for backend in backends() {
            let (elapsed, states) = benchmark(backend);
            println!("{elapsed:?} instead of {scalar_time:?}");
            assert_eq!(states, expected);
        }
    }
}
