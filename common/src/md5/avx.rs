//! MD5 of eight streams in the registers of AVX2 and AVX-512.
#![expect(unsafe_code, reason = "CPU-specific intrinsics and raw pointer loads")]

use super::steps::{Blocks, Compress, LANES, ROUNDS, SINES, States, compress};
use std::arch::is_x86_feature_detected as has;
use std::arch::x86_64::{
    __m256i as Register, _mm256_add_epi32 as add, _mm256_and_si256 as and, _mm256_loadu_si256,
    _mm256_loadu2_m128i, _mm256_or_si256 as or, _mm256_set1_epi32, _mm256_slli_epi32, _mm256_srli_epi32,
    _mm256_storeu_si256, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi32,
    _mm256_unpacklo_epi64, _mm256_xor_si256 as xor,
};

/// The implementations that this CPU supports.
pub(super) fn backends() -> Vec<Compress> {
    let mut backends: Vec<Compress> = Vec::new();
    if has!("avx2") {
        // SAFETY: the CPU supports the function's target features.
        backends.push(|states, blocks| unsafe { with_avx2(states, blocks) });
    }
    if has!("avx512f") && has!("avx512vl") {
        // SAFETY: the CPU supports the function's target features.
        backends.push(|states, blocks| unsafe { with_avx512(states, blocks) });
    }
    backends
}

#[target_feature(enable = "avx2")]
fn with_avx2(states: &mut States, blocks: &Blocks<'_>) {
    compress!(states, blocks);
}

/// With AVX-512, each rotation and each round function compiles to one instruction, which shortens every step. Sixteen lanes would seldom be
/// filled, and slow some processors down.
#[target_feature(enable = "avx2,avx512f,avx512vl")]
fn with_avx512(states: &mut States, blocks: &Blocks<'_>) {
    compress!(states, blocks);
}

#[inline]
#[target_feature(enable = "avx2")]
fn load(words: &[u32; LANES]) -> Register {
    // SAFETY: `words` is exactly the size of a register, and the load needs no alignment.
    unsafe { _mm256_loadu_si256(words.as_ptr().cast()) }
}

#[inline]
#[target_feature(enable = "avx2")]
fn store(words: &mut [u32; LANES], register: Register) {
    // SAFETY: as for `load`.
    unsafe { _mm256_storeu_si256(words.as_mut_ptr().cast(), register) }
}

#[inline]
#[target_feature(enable = "avx2")]
fn splat(word: u32) -> Register {
    _mm256_set1_epi32(word.cast_signed())
}

#[inline]
#[target_feature(enable = "avx2")]
fn rotate<const LEFT: i32, const RIGHT: i32>(x: Register) -> Register {
    or(_mm256_slli_epi32::<LEFT>(x), _mm256_srli_epi32::<RIGHT>(x))
}

/// The words of each stream's block `n`, with the same word of all streams in one register.
///
/// Use no closures here or in the helpers below. Without link-time optimisation the compiler does not inline them, and MD5
/// takes nearly twice as long.
#[inline]
#[target_feature(enable = "avx2")]
fn words(blocks: &Blocks<'_>, n: usize) -> [Register; 16] {
    let [s0, s1, s2, s3, s4, s5, s6, s7] = blocks;
    let lanes = [&s0[n], &s1[n], &s2[n], &s3[n], &s4[n], &s5[n], &s6[n], &s7[n]];
    let [w0, w1, w2, w3] = four_words::<0>(&lanes);
    let [w4, w5, w6, w7] = four_words::<16>(&lanes);
    let [w8, w9, w10, w11] = four_words::<32>(&lanes);
    let [w12, w13, w14, w15] = four_words::<48>(&lanes);
    [w0, w1, w2, w3, w4, w5, w6, w7, w8, w9, w10, w11, w12, w13, w14, w15]
}

/// Transposes the four words at byte `AT` of each lane's block.
#[inline]
#[target_feature(enable = "avx2")]
fn four_words<const AT: usize>(lanes: &[&[u8; 64]; LANES]) -> [Register; 4] {
    let rows = [
        load_halves::<AT>(lanes[0], lanes[4]),
        load_halves::<AT>(lanes[1], lanes[5]),
        load_halves::<AT>(lanes[2], lanes[6]),
        load_halves::<AT>(lanes[3], lanes[7]),
    ];
    let low = [_mm256_unpacklo_epi32(rows[0], rows[1]), _mm256_unpacklo_epi32(rows[2], rows[3])];
    let high = [_mm256_unpackhi_epi32(rows[0], rows[1]), _mm256_unpackhi_epi32(rows[2], rows[3])];
    [
        _mm256_unpacklo_epi64(low[0], low[1]),
        _mm256_unpackhi_epi64(low[0], low[1]),
        _mm256_unpacklo_epi64(high[0], high[1]),
        _mm256_unpackhi_epi64(high[0], high[1]),
    ]
}

/// Loads the 16 bytes at `AT` of two blocks into the two halves of a register.
#[inline]
#[target_feature(enable = "avx2")]
fn load_halves<const AT: usize>(low: &[u8; 64], high: &[u8; 64]) -> Register {
    let (low, high) = (&low[AT..AT + 16], &high[AT..AT + 16]);
    // SAFETY: each slice has the 16 bytes that are read, and the load needs no alignment.
    unsafe { _mm256_loadu2_m128i(high.as_ptr().cast(), low.as_ptr().cast()) }
}
