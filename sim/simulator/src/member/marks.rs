//! Cache-aside without fill tokens. Its commands are appended to the transactions of `cache.rs`.
//!
//! Each invalidation also sets a key that lives exactly as long as the window, so the checker needs no clock. It
//! requires:
//!
//! 1. A value that is stored inside the window lives for one second, and any other for as long as its client asks.
//! 2. `PEXPIRE` extends only the second kind.

use triune_sim::Counters;

/// Events that must occur over many seeds.
pub const SOMETIMES: [&str; 3] = ["suspect value stored", "suspect value not extended", "unmarked value stored"];

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Invalidate,
    Store,
    Extend,
}

impl Action {
    pub const fn choose(random: u64) -> Self {
        match random % 7 {
            0 => Self::Invalidate,
            1..=3 => Self::Store,
            _ => Self::Extend,
        }
    }

    pub const fn commands(self) -> &'static str {
        match self {
            // A key still exists in the millisecond of its deadline.
            Self::Invalidate => "SET {t}window x PX 9999\nINVALIDATE {t}page\nPTTL {t}page\n",
            Self::Store => "EXISTS {t}window\nSET {t}page x PX 9000000000000\nPTTL {t}page\n",
            Self::Extend => "PTTL {t}page\nPEXPIRE {t}page 9000000000000\nPTTL {t}page\n",
        }
    }

    /// Checks the replies to [`Self::commands`].
    pub fn check(self, replies: &[u8], counters: &mut Counters) -> Result<(), &'static str> {
        let text = String::from_utf8_lossy(replies);
        let numbers: Vec<i64> = text.lines().filter_map(|line| line.strip_prefix(':')?.parse().ok()).collect();
        match (self, numbers.as_slice()) {
            (Self::Store, [1, 1_000]) => counters.hit("suspect value stored"),
            (Self::Store, [0, FULL_TTL_MS]) => counters.hit("unmarked value stored"),
            (Self::Extend, &[before @ 0..=1_000, 1, after]) if after == before => {
                counters.hit("suspect value not extended");
            }
            (Self::Extend, &[before, 1, FULL_TTL_MS]) if before > 1_000 => {}
            (Self::Invalidate, [_, MISSING]) | (Self::Extend, [MISSING, 0, MISSING]) => {}
            _ => return Err("an invalidated key has the wrong TTL"),
        }
        Ok(())
    }
}

const FULL_TTL_MS: i64 = 9_000_000_000_000;
const MISSING: i64 = -2;
