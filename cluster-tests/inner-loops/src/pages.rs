//! Memory pages whose contents follow from a seed, for the test program `memhash`.

/// The contents of one page and its rewrite count, which is part of the seed.
#[derive(Debug)]
pub struct Page {
    generation: u64,
    words: Box<[u64; WORDS]>,
}

impl Page {
    /// Fills page `number`.
    #[must_use]
    pub fn new(number: usize) -> Page {
        Page { generation: 0, words: Box::new(content(number, 0)) }
    }

    /// Replaces every word of the page.
    pub fn rewrite(&mut self, number: usize) {
        self.generation += 1;
        *self.words = content(number, self.generation);
    }

    /// Returns the page's hash, or `None` if any word differs from what its seed generates.
    #[must_use]
    pub fn verify(&self, number: usize) -> Option<u64> {
        let expected = content(number, self.generation);
        (*self.words == expected).then(|| self.words.iter().fold(0, |hash, word| mix(hash ^ word)))
    }
}

fn content(number: usize, generation: u64) -> [u64; WORDS] {
    let seed = mix(number as u64 ^ generation << 40);
    std::array::from_fn(|word| mix(seed ^ word as u64))
}

/// The finaliser of SplitMix64: every bit of the input changes half of the output.
#[must_use]
pub fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ value >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ value >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ value >> 31
}

const WORDS: usize = 4096 / size_of::<u64>();
