# shellcheck shell=sh disable=SC2034 # the variables are for the scripts that source this file
# Sourced by the scripts of k3s-server-board: where things are, and how a file is replaced.

# Tests give a directory that stands for the board.
ROOT=${BOARD_ROOT:-}
# What this package has changed outside its own files, so that removal can take it back.
STATE=$ROOT/var/lib/k3s-server-board
CLOUD_NAME=$ROOT/etc/cloud/cloud.cfg.d/90-k3s-server-board.cfg

# rpi-image-gen mounts its configuration partition elsewhere.
BOOT=$ROOT/boot/firmware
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

# The last value of a top-level key in a configuration file and its drop-ins.
setting() { # key, file
    awk 1 "$2" 2>/dev/null >"$WORK/settings" || true
    for part in "$2.d"/*.yaml "$2.d"/*.yml; do
        [ ! -f "$part" ] || awk 1 "$part" >>"$WORK/settings"
    done
    sed -n "s/^[\"']\?$1[\"']\?[[:space:]]*:[[:space:]]*//p" "$WORK/settings" | tail -n 1 |
        sed -e 's/\(^\|[[:space:]]\)#.*//' -e 's/[[:space:]]*$//' -e "s/^[\"']\(.*\)[\"']\$/\1/"
}
