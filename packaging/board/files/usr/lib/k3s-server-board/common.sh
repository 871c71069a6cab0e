# shellcheck shell=sh disable=SC2034 # the variables are for the scripts that source this file
# Paths and helper functions for the scripts of k3s-server-board.

# Tests set this to a fake root directory.
ROOT=${BOARD_ROOT:-}
# The record of changes outside the package's own files, which its removal reverts.
STATE=$ROOT/var/lib/k3s-server-board
CLOUD_NAME=$ROOT/etc/cloud/cloud.cfg.d/90-k3s-server-board.cfg

PROGRAM=${ADOPT_PROGRAM:-/usr/bin/k3s-server}

# Older systems mount the boot partition at /boot, and rpi-image-gen has a partition for the configuration.
BOOT=$ROOT/boot/firmware
[ -d "$BOOT" ] || [ ! -f "$ROOT/boot/config.txt" ] || BOOT=$ROOT/boot
[ ! -f "$ROOT/bootfs/k3s-server.yaml" ] || BOOT=$ROOT/bootfs

# /tmp may be on the card, and the scripts must still report when that is full.
if [ -z "$ROOT" ] && [ -w /run ]; then
    WORK=$(mktemp -d -p /run)
else
    WORK=$(mktemp -d)
fi || exit 0
trap 'rm -rf "$WORK"' EXIT

say() { printf '%s\n' "$*"; }

# Replaces a file atomically, so that a power cut leaves either version. Writes nothing if the content is equal.
replace() { # from, to, mode, group
    ! cmp -s "$1" "$2" || return 0
    mkdir -p "${2%/*}" && (umask 077 && cat "$1" >"$2.new") || return
    # FAT has neither modes nor groups.
    chmod "$3" "$2.new" 2>/dev/null || true
    [ -z "${4:-}" ] || chgrp "$4" "$2.new" 2>/dev/null || true
    sync "$2.new" && mv "$2.new" "$2" && sync "${2%/*}"
}

# Prints the value of a key in a configuration file and its drop-ins, and on a second line the place where it is set.
written() { "$PROGRAM" config get "$1" --config "$2" 2>/dev/null || true; } # key, file
setting() { written "$@" | head -n 1; }
