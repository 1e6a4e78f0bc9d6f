"""Usage: python -m bench NAME [ARGUMENT...]

Runs one benchmark. `python -m bench NAME --help` describes its load, its arguments and its variables.
"""

import ast
import runpy
import sys
from pathlib import Path

NAMES = (
    "apps busy-links commit durable etcd failover figures freeing kafka mixed orders pauses pipeline restart scale "
    "security slow-disk source startup threads"
)


def main(arguments):
    if not arguments or arguments[0] not in NAMES.split():
        sys.exit(f"{__doc__}\nThe names are: {NAMES}")
    module = arguments[0].replace("-", "_")
    if {"-h", "--help"} & set(arguments):
        # An import could build the binary.
        source = Path(__file__).with_name(f"{module}.py").read_text(encoding="utf-8")
        print(ast.get_docstring(ast.parse(source)))
        return
    sys.argv = arguments
    runpy.run_module(f"bench.{module}", run_name="__main__")


main(sys.argv[1:])
