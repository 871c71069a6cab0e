# shellcheck shell=sh disable=SC2034 # the variables are for the scripts that source this file
# Sourced by the scripts of k3s-server-board: where things are, and how a file is replaced.

# Tests give a directory that stands for the board.
ROOT=${BOARD_ROOT:-}
# What this package has changed outside its own files, so that removal can take it back.
STATE=$ROOT/var/lib/k3s-server-board
CLOUD_NAME=$ROOT/etc/cloud/cloud.cfg.d/90-k3s-server-board.cfg

PROGRAM=${ADOPT_PROGRAM:-/usr/bin/k3s-server}

# Older systems mount the boot partition at /boot, and rpi-image-gen has a partition for the configuration.
BOOT=$ROOT/boot/firmware
[ -d "$BOOT" ] || [ ! -f "$ROOT/boot/config.txt" ] || BOOT=$ROOT/boot
[ ! -f "$ROOT/bootfs/k3s-server.yaml" ] || BOOT=$ROOT/bootfs

WORK=$(mktemp -d)
trap 'rm -rf "$WORK"' EXIT

say() { printf '%s\n' "$*"; }

# Replaces a file so that a power cut leaves the old one or the new one. Writes nothing if both are equal.
replace() { # from, to, mode, group
    ! cmp -s "$1" "$2" || return 0
    mkdir -p "${2%/*}" && (umask 077 && cat "$1" >"$2.new") || return
    # FAT has neither modes nor groups.
    chmod "$3" "$2.new" 2>/dev/null || true
    [ -z "${4:-}" ] || chgrp "$4" "$2.new" 2>/dev/null || true
    sync "$2.new" && mv "$2.new" "$2" && sync "${2%/*}"
}

# The value of a key in a configuration file and its drop-ins; on a second line, where it is written.
written() { "$PROGRAM" config get "$1" --config "$2" 2>/dev/null || true; } # key, file
setting() { written "$@" | head -n 1; }
