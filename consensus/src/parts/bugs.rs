//! The switch for injected bugs. The protocols write `has_bug!(cfg, Name)` where a known bug would deviate, and tests
//! check that the simulator finds each. Without the feature `mutants` it is always false.

/// Whether these settings enable one of the named [`crate::Mutant`]s.
#[cfg(feature = "mutants")]
macro_rules! has_bug {
    ($cfg:expr, $($mutant:ident)|+) => {
        matches!($cfg.mutant, Some($($crate::Mutant::$mutant)|+))
    };
}

/// A production build has no mutants, so the compiler removes each bug's branch.
#[cfg(not(feature = "mutants"))]
macro_rules! has_bug {
    ($cfg:expr, $($mutant:ident)|+) => {{
        let _ = &$cfg;
        false
    }};
}

pub(crate) use has_bug;
