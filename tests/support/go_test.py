"""Runs an upstream test suite that is written in Go."""

import re
import subprocess
from collections import Counter


def run_go_tests(command, log, **options):
    """`command` must print verbose results, which are saved in the file `log`."""
    with open(log, "w") as file:
        status = subprocess.run(command, stdout=file, stderr=file, **options).returncode
    text = log.read_text(errors="replace")
    tests, subtests = (Counter(re.findall(rf"(?m)^{indent}--- (PASS|FAIL|SKIP)", text)) for indent in ("", " +"))
    print(f"tests: {dict(tests)}; subtests: {dict(subtests)}")
    failures = re.findall(r"(?m)^(?: *--- FAIL|panic).*", text)
    assert status == 0, "\n".join([*failures, f"the full output is in {log}"])
    assert tests["PASS"] > 0, f"no test ran; see {log}"
