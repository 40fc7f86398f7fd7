//! The steps of MD5 (RFC 1321, section 3.4), shared by the AVX and NEON implementations.

/// The number of streams that are hashed in parallel.
pub(super) const LANES: usize = 8;

/// The four words of each stream's state: the same word of all streams side by side.
pub(super) type States = [[u32; LANES]; 4];
/// The next blocks of each stream. All slices have the same length.
pub(super) type Blocks<'a> = [&'a [[u8; 64]]; LANES];
/// An implementation of the MD5 compression function for all lanes.
pub(super) type Compress = fn(&mut States, &Blocks<'_>);

/// For each round: the index of the first message word, the stride between words, and the rotation counts.
pub(super) const ROUNDS: [(usize, usize, [i32; 4]); 4] =
    [(0, 1, [7, 12, 17, 22]), (1, 5, [5, 9, 14, 20]), (5, 3, [4, 11, 16, 23]), (0, 7, [6, 10, 15, 21])];

/// The integer parts of 2³² · |sin(i + 1)|.
#[rustfmt::skip]
pub(super) const SINES: [u32; 64] = [
    0xd76a_a478, 0xe8c7_b756, 0x2420_70db, 0xc1bd_ceee, 0xf57c_0faf, 0x4787_c62a, 0xa830_4613, 0xfd46_9501,
    0x6980_98d8, 0x8b44_f7af, 0xffff_5bb1, 0x895c_d7be, 0x6b90_1122, 0xfd98_7193, 0xa679_438e, 0x49b4_0821,
    0xf61e_2562, 0xc040_b340, 0x265e_5a51, 0xe9b6_c7aa, 0xd62f_105d, 0x0244_1453, 0xd8a1_e681, 0xe7d3_fbc8,
    0x21e1_cde6, 0xc337_07d6, 0xf4d5_0d87, 0x455a_14ed, 0xa9e3_e905, 0xfcef_a3f8, 0x676f_02d9, 0x8d2a_4c8a,
    0xfffa_3942, 0x8771_f681, 0x6d9d_6122, 0xfde5_380c, 0xa4be_ea44, 0x4bde_cfa9, 0xf6bb_4b60, 0xbebf_bc70,
    0x289b_7ec6, 0xeaa1_27fa, 0xd4ef_3085, 0x0488_1d05, 0xd9d4_d039, 0xe6db_99e5, 0x1fa2_7cf8, 0xc4ac_5665,
    0xf429_2244, 0x432a_ff97, 0xab94_23a7, 0xfc93_a039, 0x655b_59c3, 0x8f0c_cc92, 0xffef_f47d, 0x8584_5dd1,
    0x6fa8_7e4f, 0xfe2c_e6e0, 0xa301_4314, 0x4e08_11a1, 0xf753_7e82, 0xbd3a_f235, 0x2ad7_d2bb, 0xeb86_d391,
];

/// The body of a [`Compress`], made of the functions `load`, `store`, `splat`, `words`, `add`, `and`, `or`, `xor` and `rotate` of the calling module.
/// A macro, since rotation counts must be constants, and target features are enabled per function.
macro_rules! compress {
    ($states:ident, $blocks:ident) => {
        let mut state = [load(&$states[0]), load(&$states[1]), load(&$states[2]), load(&$states[3])];
        for n in 0..$blocks[0].len() {
            let (words, before) = (words($blocks, n), state);
            compress!(state words 0, |x, y, z| xor(z, and(x, xor(y, z))));
            compress!(state words 1, |x, y, z| xor(y, and(z, xor(x, y))));
            compress!(state words 2, |x, y, z| xor(x, xor(y, z)));
            compress!(state words 3, |x, y, z| xor(y, or(x, xor(z, splat(u32::MAX)))));
            for (word, before) in state.iter_mut().zip(before) {
                *word = add(*word, before);
            }
        }
        for (words, register) in $states.iter_mut().zip(state) {
            store(words, register);
        }
    };
    ($state:ident $words:ident $round:literal, $mix:expr) => {
        compress!($state $words $round, $mix, 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15)
    };
    ($state:ident $words:ident $round:literal, $mix:expr, $($step:literal)*) => {{$({
        const ROUND: (usize, usize, [i32; 4]) = ROUNDS[$round];
        const WORD: usize = (ROUND.0 + ROUND.1 * $step) % 16;
        const LEFT: i32 = ROUND.2[$step % 4];
        let [a, b, c, d] = $state;
        // Without `black_box` the compiler would add the constant last, on the critical path to the next step.
        let word_plus_sine = std::hint::black_box(add($words[WORD], splat(SINES[16 * $round + $step])));
        let sum = add(add(a, word_plus_sine), $mix(b, c, d));
        $state = [d, add(rotate::<LEFT, { 32 - LEFT }>(sum), b), b, c];
    })*}};
}
pub(super) use compress;
