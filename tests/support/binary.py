"""Finds or builds the binary under test."""

import os
import shutil
import subprocess

from support import ROOT

# Some long tests need these. A debug build has the default features, as in the gate.
RELEASE_FEATURES = "s3"


def triune_binary(profile="release"):
    """Returns TRIUNE as an absolute path. If that is unset, builds the binary and sets it."""
    path = os.getenv("TRIUNE") or build(profile)
    os.environ["TRIUNE"] = os.path.abspath(shutil.which(path) or path)
    return os.environ["TRIUNE"]


def build(profile):
    flags, directory = {"dev": ([], "debug"), "release": ([f"--features={RELEASE_FEATURES}"], "release")}[profile]
    subprocess.run(["cargo", "build", "--quiet", f"--profile={profile}", *flags], cwd=ROOT, check=True)
    return ROOT / os.getenv("CARGO_TARGET_DIR", "target") / directory / "triune"
