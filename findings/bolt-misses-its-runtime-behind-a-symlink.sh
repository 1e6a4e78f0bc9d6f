#!/usr/bin/env bash
# LLVM BOLT 19.1.7, as Debian 12 packages it: `llvm-bolt-19 --instrument` cannot find its runtime library. It looks beside the
# path by which it was started, and that command is a symbolic link. The same program works under its real path.
# Seen: "link=library not found target=instrumented".
# Needs Debian 12 on x86-64 with its package lists, libz3-4 and cc. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
version=1:19.1.7-3~deb12u1
apt-get download "bolt-19=$version" "libbolt-19-dev=$version" >/dev/null 2>&1
for package in *.deb; do dpkg -x "$package" root; done
echo 'int main(void) { return 0; }' | cc -x c -Wl,--emit-relocs -o program -

instrument() {
    if "$dir/root/$1" program --instrument -o instrumented >log 2>&1; then
        echo instrumented
    else
        grep -o 'library not found' log
    fi
}
seen="link=$(instrument usr/bin/llvm-bolt-19) target=$(instrument usr/lib/llvm-19/bin/llvm-bolt)"
echo "$seen"
[ "$seen" = "link=library not found target=instrumented" ]
