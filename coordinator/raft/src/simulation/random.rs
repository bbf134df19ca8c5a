//! A seeded random number generator for simulations.

/// A small, fast xorshift64* generator. The same seed always gives the same sequence.
#[derive(Clone, Debug)]
pub struct Dice(u64);

impl Dice {
    pub const fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    /// Returns the next random number.
    pub const fn roll(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    /// Returns a random number below `bound`, which must not be zero.
    pub const fn below(&mut self, bound: u64) -> u64 {
        (self.roll() >> 11) % bound
    }

    /// Returns true with probability `n / of`.
    pub const fn chance(&mut self, n: u64, of: u64) -> bool {
        self.below(of) < n
    }
}
