//! MD5 of eight streams in pairs of NEON registers, interleaved to hide instruction latency.
#![expect(unsafe_code, reason = "CPU-specific intrinsics and raw pointer loads")]

use super::steps::{Blocks, Compress, LANES, ROUNDS, SINES, States, compress};
use std::arch::aarch64::{
    uint32x4_t, vaddq_u32, vandq_u32, vdupq_n_u32, veorq_u32, vld1q_u8, vld1q_u32, vorrq_u32,
    vreinterpretq_u32_u8, vshlq_n_u32, vsriq_n_u32, vst1q_u32, vzipq_u32,
};

type Register = [uint32x4_t; 2];

/// The implementations that this CPU supports.
pub(super) fn backends() -> Vec<Compress> {
    if !std::arch::is_aarch64_feature_detected!("neon") {
        return Vec::new();
    }
    // SAFETY: the CPU supports the function's target features.
    vec![|states, blocks| unsafe { with_neon(states, blocks) }]
}

#[target_feature(enable = "neon")]
fn with_neon(states: &mut States, blocks: &Blocks<'_>) {
    compress!(states, blocks);
}

macro_rules! define_pair_ops {
    ($($name:ident: $instruction:ident),*) => {$(
        #[inline]
        #[target_feature(enable = "neon")]
        fn $name(x: Register, y: Register) -> Register {
            [$instruction(x[0], y[0]), $instruction(x[1], y[1])]
        }
    )*};
}
define_pair_ops!(add: vaddq_u32, and: vandq_u32, or: vorrq_u32, xor: veorq_u32);

#[inline]
#[target_feature(enable = "neon")]
fn load(words: &[u32; LANES]) -> Register {
    // SAFETY: each register holds half of `words`.
    unsafe { [vld1q_u32(words.as_ptr()), vld1q_u32(words[4..].as_ptr())] }
}

#[inline]
#[target_feature(enable = "neon")]
fn store(words: &mut [u32; LANES], register: Register) {
    for (half, register) in words.as_chunks_mut::<4>().0.iter_mut().zip(register) {
        // SAFETY: as for `load`.
        unsafe { vst1q_u32(half.as_mut_ptr(), register) }
    }
}

#[inline]
#[target_feature(enable = "neon")]
fn splat(word: u32) -> Register {
    [vdupq_n_u32(word); 2]
}

#[inline]
#[target_feature(enable = "neon")]
fn rotate<const LEFT: i32, const RIGHT: i32>(x: Register) -> Register {
    x.map(|x| vsriq_n_u32::<RIGHT>(vshlq_n_u32::<LEFT>(x), x))
}

/// Loads each stream's block `n` and transposes it in 4×4 tiles, so that each register holds the same word of all streams.
#[inline]
#[target_feature(enable = "neon")]
fn words(blocks: &Blocks<'_>, n: usize) -> [Register; 16] {
    let mut words = [splat(0); 16];
    for (quarter, four_words) in words.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        for half in 0..2 {
            let lane_ptr = |lane: usize| blocks[4 * half + lane][n][16 * quarter..][..16].as_ptr();
            // SAFETY: a register holds these 16 bytes.
            let row = |lane: usize| vreinterpretq_u32_u8(unsafe { vld1q_u8(lane_ptr(lane)) });
            let (even, odd) = (vzipq_u32(row(0), row(2)), vzipq_u32(row(1), row(3)));
            let (low, high) = (vzipq_u32(even.0, odd.0), vzipq_u32(even.1, odd.1));
            for (word, register) in four_words.iter_mut().zip([low.0, low.1, high.0, high.1]) {
                word[half] = register;
            }
        }
    }
    words
}
