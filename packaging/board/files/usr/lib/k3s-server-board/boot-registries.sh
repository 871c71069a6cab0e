# shellcheck shell=sh
# Adopts registries.yaml from the boot partition, and describes the result. boot-partition.sh sources this file.
#
# The file is copied only when it is new or was edited, so a change on the board survives the next boot.

BOOT_REGISTRIES=$BOOT/registries.yaml
# The checksum of the file that was considered last.
REGISTRIES_SEEN=$ROOT/etc/rancher/k3s/.boot-registries

# Writes the file's text to $WORK/registries. Sets $registries to the path that K3s reads, and $registries_problem to the
# reason why the file cannot be used, if any. Otherwise $registries_warning names the parts that have no effect.
read_registries() {
    registries=$(setting private-registry "$CONFIG")
    registries=${registries:-/etc/rancher/k3s/registries.yaml}
    registries_problem=$(why_not_text "$BOOT_REGISTRIES") && return

    if ! (umask 077 && clean "$BOOT_REGISTRIES" >"$WORK/registries"); then
        registries_problem="$WORK is full."
    elif ! registries_warning=$(boot_partition registries "$WORK/registries"); then
        registries_problem="${registries_warning:-it cannot be read}. Correct the file, and start the board again."
    fi
}

take_registries() {
    [ -e "$BOOT_REGISTRIES" ] || return 0
    read_registries
    [ -z "$registries_problem" ] || return 0
    checksum "$BOOT_REGISTRIES" >"$WORK/registries-sum"

    if [ ! -e "$ROOT$registries" ]; then
        replace "$WORK/registries" "$ROOT$registries" 600 || return 0
    # Without a record, the board's own file may be the newer one, and stays.
    elif [ -e "$REGISTRIES_SEEN" ] && ! cmp -s "$WORK/registries-sum" "$REGISTRIES_SEEN" &&
        ! cmp -s "$WORK/registries" "$ROOT$registries"; then
        replace "$ROOT$registries" "$ROOT$registries.before-boot-file" 600 || return 0
        replace "$WORK/registries" "$ROOT$registries" 600 || return 0
    fi
    replace "$WORK/registries-sum" "$REGISTRIES_SEEN" 600
}

# Prints the state of the file, or appends it to $WORK/problems if the file has errors.
describe_registries() {
    [ -e "$BOOT_REGISTRIES" ] || return 0
    read_registries
    if [ -n "$registries_problem" ]; then
        say "registries.yaml was NOT adopted: $registries_problem" >>"$WORK/problems"
    elif ! cmp -s "$WORK/registries" "$ROOT$registries"; then
        say "registries.yaml is NOT in force: $registries differs. To replace that file, edit this one, and start the board again."
    elif [ -n "$registries_warning" ]; then
        say "registries.yaml is only PARTLY in force: $registries_warning. Correct that, and start the board again."
    else
        say "registries.yaml was adopted."
    fi
}
