//! The seeded hash function and the random number generator.
//!
//! Both decide which member `SPOP` removes from a set. They are part of the log format and must not change,
//! which is why they do not come from the standard library.

/// SipHash-1-3 (Aumasson and Bernstein, 2012). Without the seed, a client cannot choose keys that collide.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hasher(pub(crate) u64);

impl Hasher {
    /// The 32 bits by which a table sorts its items.
    pub(crate) fn short(self, bytes: &[u8]) -> u32 {
        self.long(bytes) as u32
    }

    pub(crate) fn long(self, bytes: &[u8]) -> u64 {
        let k0 = self.0;
        let k1 = self.0.wrapping_mul(GOLDEN_RATIO);
        let mut v =
            [k0 ^ 0x736f6d6570736575, k1 ^ 0x646f72616e646f6d, k0 ^ 0x6c7967656e657261, k1 ^ 0x7465646279746573];
        let mut absorb = |word: u64| {
            v[3] ^= word;
            round(&mut v);
            v[0] ^= word;
        };
        let (words, tail) = bytes.as_chunks();
        for word in words.iter() {
            absorb(u64::from_le_bytes(*word));
        }
        absorb(tail.iter().rfold(0, |word, &byte| word << 8 | u64::from(byte)) | (bytes.len() as u64) << 56);
        v[2] ^= 0xff;
        for _ in 0..3 {
            round(&mut v);
        }
        v[0] ^ v[1] ^ v[2] ^ v[3]
    }
}

#[inline]
fn round([a, b, c, d]: &mut [u64; 4]) {
    *a = a.wrapping_add(*b);
    *c = c.wrapping_add(*d);
    *b = b.rotate_left(13) ^ *a;
    *d = d.rotate_left(16) ^ *c;
    *a = a.rotate_left(32).wrapping_add(*d);
    *c = c.wrapping_add(*b);
    *b = b.rotate_left(17) ^ *c;
    *d = d.rotate_left(21) ^ *a;
    *c = c.rotate_left(32);
}

/// SplitMix64 (Steele, Lea and Flood, 2014).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN_RATIO);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58476d1ce4e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d049bb133111eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `bound`, or 0 if that is 0.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        ((u128::from(self.next()) * bound as u128) >> 64) as usize
    }

    /// Keeps `count` of the items, or all if there are fewer. These are the first steps of a Fisher-Yates shuffle.
    pub(crate) fn choose<T>(&mut self, mut items: Vec<T>, count: usize) -> Vec<T> {
        let len = items.len();
        for at in 0..count.min(len) {
            items.swap(at, at + self.below(len - at));
        }
        items.truncate(count);
        items
    }
}

const GOLDEN_RATIO: u64 = 0x9e3779b97f4a7c15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_equal_those_of_other_implementations() {
        assert_eq!(Hasher(0).long(b"three stores, one commit!"), 0xf400db267fecd2dd); // CPython with PYTHONHASHSEED=0
        assert_eq!(Rng(0).next(), 0xe220a8397b1dcdaf);
    }
}
