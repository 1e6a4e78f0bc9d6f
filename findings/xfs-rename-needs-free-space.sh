#!/usr/bin/env bash
# XFS (Linux 7.3, mkfs.xfs 6.1.0): on a full disk, whether a rename within a directory works depends on how many names
# the directory has. A small directory lives in its inode, and the new name is added before the old one is removed. So a
# rename fails if one more name would not fit. ext4 renames in all of these directories.
# Seen: "xfs: some renames fail | ext4: no renames fail". On XFS it is the directory with six names.
# Needs root, loop devices and xfsprogs. Fails if the behaviour changes.
set -euo pipefail
dir=$(mktemp -d)
trap 'umount -q "$dir/disk" || true; rm -rf "$dir"' EXIT
mkdir "$dir/disk"

seen=
for file_system in xfs ext4; do
    rm -f "$dir/image"
    truncate -s 320M "$dir/image"
    "mkfs.$file_system" -q "$dir/image"
    mount -o loop "$dir/image" "$dir/disk"
    for names in $(seq 16); do
        mkdir "$dir/disk/$names"
        seq -f "$dir/disk/$names/%020g" "$names" | xargs touch
    done

    touch "$dir/disk/ballast"
    for step in 16M 1M 64K 4K; do
        while fallocate -o "$(stat -c %s "$dir/disk/ballast")" -l $step "$dir/disk/ballast" 2>/dev/null; do :; done
    done

    failed=no
    for names in $(seq 16); do
        error=$(LC_ALL=C mv "$dir/disk/$names/$(printf %020d 1)" "$dir/disk/$names/$(printf %020d 99)" 2>&1) && continue
        [[ $error == *"No space left on device" ]]
        echo "$file_system: no space for a rename among $names names"
        failed=some
    done
    umount "$dir/disk"
    seen+="${seen:+ | }$file_system: $failed renames fail"
done
echo "$seen"
[ "$seen" = "xfs: some renames fail | ext4: no renames fail" ]
