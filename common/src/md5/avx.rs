//! MD5 of eight streams in the registers of AVX2 and AVX-512.
#![expect(unsafe_code, reason = "instructions that not every processor has, and loads by pointer")]

use super::steps::{Blocks, Compress, LANES, ROUNDS, SINES, States, compress};
use std::arch::is_x86_feature_detected as has;
use std::arch::x86_64::{
    __m256i as Register, _mm256_add_epi32 as add, _mm256_and_si256 as and, _mm256_loadu_si256,
    _mm256_loadu2_m128i, _mm256_or_si256 as or, _mm256_set1_epi32, _mm256_slli_epi32, _mm256_srli_epi32,
    _mm256_storeu_si256, _mm256_unpackhi_epi32, _mm256_unpackhi_epi64, _mm256_unpacklo_epi32,
    _mm256_unpacklo_epi64, _mm256_xor_si256 as xor,
};

/// Those that this processor has.
pub(super) fn ways() -> Vec<Compress> {
    let mut ways: Vec<Compress> = Vec::new();
    if has!("avx2") {
        // SAFETY: the processor has what the function needs.
        ways.push(|states, blocks| unsafe { with_avx2(states, blocks) });
    }
    if has!("avx512f") && has!("avx512vl") {
        // SAFETY: the same.
        ways.push(|states, blocks| unsafe { with_avx512(states, blocks) });
    }
    ways
}

#[target_feature(enable = "avx2")]
fn with_avx2(states: &mut States, blocks: &Blocks<'_>) {
    compress!(states, blocks);
}

/// Here the compiler makes one instruction of each rotation and of each mix, which shortens every step. Sixteen lanes would seldom be
/// filled, and slow some processors down.
#[target_feature(enable = "avx2,avx512f,avx512vl")]
fn with_avx512(states: &mut States, blocks: &Blocks<'_>) {
    compress!(states, blocks);
}

#[inline]
#[target_feature(enable = "avx2")]
fn load(words: &[u32; LANES]) -> Register {
    // SAFETY: a register holds just as much, and needs no alignment.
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

/// The words of each stream's block `n`, the same word of all in one register: four by four, transposed.
#[inline]
#[target_feature(enable = "avx2")]
fn words(blocks: &Blocks<'_>, n: usize) -> [Register; 16] {
    let mut words = [splat(0); 16];
    for (quarter, four) in words.as_chunks_mut::<4>().0.iter_mut().enumerate() {
        let of = |lane: usize| blocks[lane][n][16 * quarter..][..16].as_ptr();
        // SAFETY: each half is of 16 bytes, and needs no alignment.
        let row = |lane: usize| unsafe { _mm256_loadu2_m128i(of(lane + 4).cast(), of(lane).cast()) };
        let rows = [row(0), row(1), row(2), row(3)];
        let low = [_mm256_unpacklo_epi32(rows[0], rows[1]), _mm256_unpacklo_epi32(rows[2], rows[3])];
        let high = [_mm256_unpackhi_epi32(rows[0], rows[1]), _mm256_unpackhi_epi32(rows[2], rows[3])];
        *four = [
            _mm256_unpacklo_epi64(low[0], low[1]),
            _mm256_unpackhi_epi64(low[0], low[1]),
            _mm256_unpacklo_epi64(high[0], high[1]),
            _mm256_unpackhi_epi64(high[0], high[1]),
        ];
    }
    words
}
