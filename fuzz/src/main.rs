//! Runs the target named by `TRIUNE_FUZZ_TARGET` under libFuzzer.
//!
//! With `TRIUNE_FUZZ_WRITE_SEEDS=DIR` it writes each target's seeds to `DIR/TARGET/`, prints the names and exits.

#![no_main]

mod targets;

use std::path::Path;
use std::sync::OnceLock;
use std::{env, fs, io, process};

use targets::{TARGETS, Target};

static TARGET: OnceLock<&Target> = OnceLock::new();

libfuzzer_sys::fuzz_target!(init: init(), |input: &[u8]| {
    (TARGET.get().expect("init selects the target").run)(input);
});

fn init() {
    if let Some(dir) = env::var_os("TRIUNE_FUZZ_WRITE_SEEDS") {
        write_seeds(dir.as_ref()).expect("cannot write the seeds");
        process::exit(0);
    }
    TARGET.get_or_init(|| Target::named(&env::var("TRIUNE_FUZZ_TARGET").unwrap_or_default()));
}

fn write_seeds(dir: &Path) -> io::Result<()> {
    for target in TARGETS {
        let dir = dir.join(target.name);
        fs::create_dir_all(&dir)?;
        for (n, seed) in (target.seeds)().iter().enumerate() {
            fs::write(dir.join(format!("seed-{n}")), seed)?;
        }
        println!("{}", target.name);
    }
    Ok(())
}
