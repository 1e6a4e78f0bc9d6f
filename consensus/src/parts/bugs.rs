//! The switch for known bugs, which only simulated replicas have.

/// Whether these settings enable a [`crate::Mutant`].
#[cfg(feature = "mutants")]
macro_rules! has_bug {
    ($cfg:expr, $mutant:ident) => {
        $cfg.mutant == Some($crate::Mutant::$mutant)
    };
}

/// A production build has no mutants, so the compiler removes each bug's branch.
#[cfg(not(feature = "mutants"))]
macro_rules! has_bug {
    ($cfg:expr, $mutant:ident) => {
        false
    };
}

pub(crate) use has_bug;
