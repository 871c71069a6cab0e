# shellcheck shell=sh
# Adopts k3s-server.yaml from the boot partition, and describes the result. boot-partition.sh sources this file.
#
# The configuration is replaced atomically, and the checksum is written last. After a power cut in between, the next boot
# repeats the adoption with the same result.

GROUP=${ADOPT_GROUP:-k3s-server}
CONFIG=$ROOT/etc/k3s/config.yaml
PREVIOUS=/etc/k3s/config.yaml.before-boot-file
# The checksum and a copy of the file that was adopted last.
ADOPTED=$ROOT/etc/k3s/.adopted
ADOPTED_COPY=$ADOPTED.yaml
# The result of the last attempt, after a line that identifies the two files to which it applies.
RESULT=$ADOPTED.txt
# The copies of the files with which the daemon last started, and the line of a file that has no settings on purpose.
LAST=$ROOT/etc/k3s/.last-settings
NO_SETTINGS='# no settings'
ADDRESS_WARNING="warning: a cluster that already has a cluster-address keeps it"

has_content() {
    why_not_text "$1" >/dev/null || clean "$1" | grep -a -q -v -E '^[[:space:]]*(#.*|---)?$'
}

has_settings() { ! why_not_text "$1" >/dev/null && has_content "$1"; }
is_declared_empty() { [ -f "$1" ] && ! has_content "$1" && clean "$1" | grep -a -q -x "[[:space:]]*${NO_SETTINGS}[[:space:]]*"; }

# A save on a full card, or a power cut after an edit, can leave the board's file without its settings.
is_config_lost() {
    [ -f "$CONFIG" ] && ! has_settings "$CONFIG" && ! is_declared_empty "$CONFIG" && ! is_declared_empty "$LAST/config.yaml"
}

# The copy comes before the boot partition, whose file lacks the changes that were made on the board. Fails if the file
# cannot be written. A drop-in stays as it is, because the operator may have emptied it; the daemon uses its copy, and warns.
restore_lost_file() {
    is_config_lost && has_settings "$LAST/config.yaml" || return 0
    # What is left may be a part of the operator's last edit.
    [ ! -s "$CONFIG" ] || replace "$CONFIG" "$CONFIG.rejected" 600
    replace "$LAST/config.yaml" "$(readlink -f "$CONFIG")" 640 "$GROUP" &&
        say "${CONFIG#"$ROOT"} had lost its settings, and has its last ones again."
}

# Sets $SOURCE to the name of the operator's file, or to nothing. Editors add endings, and file managers hide them. Such a
# file counts if it is the only one, unless the board was configured in another way.
find_source() {
    SOURCE=k3s-server.yaml
    [ ! -e "$BOOT/$SOURCE" ] || ! has_content "$BOOT/$SOURCE" || return 0
    SOURCE=$(operator_files | grep -a -i -x -E 'k3s[-_ ]?server(\.ya?ml|\.txt)*' |
        while IFS= read -r found; do ! has_content "$BOOT/$found" || say "$found"; done)
    [ -e "$BOOT/$SOURCE" ] && { [ ! -e "$CONFIG" ] || [ -e "$ADOPTED_COPY" ]; } && return
    SOURCE=
}

checksum() { cat "$@" 2>/dev/null | sha256sum; }
is_adopted() { [ -e "$CONFIG" ] && ! is_config_lost && [ "$(checksum "$BOOT/$SOURCE")" = "$(cat "$ADOPTED" 2>/dev/null)" ]; }

# Prints the file's keys that have another value on the board. Fails if the board's configuration has errors.
overridden_keys() { boot_partition overridden "$WORK/edited" --config "$CONFIG"; }

# Writes the new configuration to $WORK/config.yaml, and prints what the operator may not expect of it.
merge() {
    if [ ! -e "$CONFIG" ]; then
        cp "$WORK/edited" "$WORK/config.yaml" || return
    elif is_config_lost; then
        cp "$WORK/edited" "$WORK/config.yaml" || return
        say "  /etc/k3s/config.yaml had no settings. Repeat any changes that were made on the board."
    # A configuration with errors is replaced, because the boot partition may be the only way to repair it.
    elif overridden_keys >/dev/null && boot_partition merge "$ADOPTED_COPY" "$CONFIG" "$WORK/edited" >"$WORK/config.yaml"; then
        kept=$(boot_partition differences "$WORK/edited" "$WORK/config.yaml")
        [ -z "$kept" ] || say "  Changes that were made on the board stay: $kept."
    else
        cp "$WORK/edited" "$WORK/config.yaml" || return
        cmp -s "$CONFIG" "$ADOPTED_COPY" || say "  It replaces the whole configuration, including changes that were made on the board."
    fi
    [ -e "$CONFIG" ] && ! cmp -s "$CONFIG" "$WORK/config.yaml" || return 0
    changed=$(boot_partition differences "$CONFIG" "$WORK/config.yaml")
    case $changed in *cluster-address*)
        say "  $ADDRESS_WARNING"
        say "    fix: run \`k3s-server config apply\` on this board"
        ;;
    esac
    say "  ${changed:+Changed: $changed. }The previous file is $PREVIOUS."
}

# Status 1 and the timeout mean that the file is valid, but could not be compared with the cluster.
would_start() {
    [ ! -d "$CONFIG.d" ] || cp -R -L -p "$CONFIG.d" "$WORK/config.yaml.d"
    # A drop-in that has lost its settings is read from its copy.
    [ ! -d "$LAST" ] || cp -R -L -p "$LAST" "$WORK/.last-settings"
    # The check tests whether the server's account can read the file, so it gets its final permissions first.
    chgrp "$GROUP" "$WORK" "$WORK/config.yaml" 2>/dev/null
    chmod 750 "$WORK" && chmod 640 "$WORK/config.yaml"
    timeout 200 "$PROGRAM" check --would-start --config "$WORK/config.yaml" >"$WORK/said" 2>&1
    case $? in 0 | 1 | 124) return 0 ;; *) return 1 ;; esac
}

check_output() {
    sed -e "s|$WORK/config.yaml.d|/etc/k3s/config.yaml.d|g" -e "s|$WORK/.last-settings|/etc/k3s/.last-settings|g" \
        -e "s|$WORK/config.yaml|$SOURCE|g" -e 's/^/  /' "$WORK/said"
}

store_configuration() {
    [ ! -e "$CONFIG" ] || cmp -s "$CONFIG" "$WORK/config.yaml" || replace "$CONFIG" "$ROOT$PREVIOUS" 600 || return
    checksum "$BOOT/$SOURCE" >"$WORK/sum"
    replace "$WORK/config.yaml" "$CONFIG" 640 "$GROUP" && replace "$WORK/edited" "$ADOPTED_COPY" 600 && replace "$WORK/sum" "$ADOPTED" 600
}

# Prints the warnings about an adopted file, or the reasons for refusing it.
adopt() {
    why=$(why_not_text "$BOOT/$SOURCE") && say "  $why" && return
    if ! clean "$BOOT/$SOURCE" >"$WORK/edited" || ! merge >"$WORK/merged"; then
        say "  $WORK is full."
    elif ! would_start; then
        check_output
    elif store_configuration; then
        check_output | sed '/^ *the configuration is valid/,$d'
        cat "$WORK/merged"
    else
        say "  /etc/k3s/config.yaml cannot be written. Is the card full or read-only?"
    fi
}

take_configuration() {
    find_source
    [ -n "$SOURCE" ] || return 0
    if is_adopted; then
        # The next merge needs this copy, which a card may lack although it has the checksum.
        clean "$BOOT/$SOURCE" >"$WORK/edited" && replace "$WORK/edited" "$ADOPTED_COPY" 600
    else
        adopt >"$WORK/details"
        checksum "$BOOT/$SOURCE" "$CONFIG" | cat - "$WORK/details" >"$WORK/result"
        replace "$WORK/result" "$RESULT" 600 || RESULT=$WORK/result
    fi
}

# Removes each warning of the adoption from $WORK/details, with its fix, if `check` no longer prints it.
drop_ended_warnings() {
    grep -q 'warning: ' "$WORK/details" || return 0
    timeout 60 "$PROGRAM" check --would-start --config "$CONFIG" >"$WORK/said" 2>&1 || return 0
    # `check` does not know the warning of `merge`, which applies until the board's file changes.
    CURRENT="$(sed -e "s|$CONFIG\\([^.]\\)|$SOURCE\\1|g" "$WORK/said") $ADDRESS_WARNING" awk '
        !/^   / { at = index($0, "warning: "); has_ended = at && !index(ENVIRON["CURRENT"], substr($0, at)) }
        !has_ended' "$WORK/details" >"$WORK/current" && mv "$WORK/current" "$WORK/details"
}

describe_adopted() {
    [ -z "${CHECKS_WARNINGS:-}" ] || drop_ended_warnings
    clean "$BOOT/$SOURCE" >"$WORK/edited"
    if ! overridden=$(overridden_keys); then
        say "$SOURCE is NOT in force: the files in /etc/k3s were changed on the board, and have errors."
    elif [ -n "$overridden" ]; then
        say "$SOURCE is in force, EXCEPT for these keys, which were changed on the board: $overridden."
        say "  To change one of them, give it a new value in this file, or use \`k3s-server config apply\`."
    elif grep -q 'warning: ' "$WORK/details"; then
        say "$SOURCE is in force, EXCEPT where these warnings from its first boot still apply:"
    else
        say "$SOURCE was adopted."
    fi
    cat "$WORK/details"
}

describe_refused() {
    if [ ! -s "$WORK/details" ]; then
        say "$SOURCE is NOT in force: start the board again to adopt it."
        return
    fi
    printf '%s was NOT adopted:\n\n%s\n\n' "$SOURCE" "$(cat "$WORK/details")"
    if [ -e "$CONFIG" ]; then
        say "The last good configuration stays in force. Correct the file, and start the board again."
    else
        say "Nothing was started. Correct the file, and start the board again."
    fi
}

# Prints the state of the file, or appends it to $WORK/problems if the board does not run it.
describe_configuration() {
    if [ -n "$SOURCE" ]; then
        : >"$WORK/details"
        [ "$(head -n 1 "$RESULT" 2>/dev/null)" != "$(checksum "$BOOT/$SOURCE" "$CONFIG")" ] || sed 1d "$RESULT" >"$WORK/details"
        # A key that was unknown stays without effect, also after a change to the board's file.
        [ -s "$WORK/details" ] || ! is_adopted || grep -s -A 1 'warning: unknown key' "$RESULT" >"$WORK/details" || :
        if is_adopted; then describe_adopted; else describe_refused >>"$WORK/problems"; fi
    elif [ -e "$CONFIG" ] || [ -n "$(ls "$CONFIG.d" 2>/dev/null)" ]; then
        say "The boot partition has no k3s-server.yaml with settings, so the board uses its own files in /etc/k3s."
    elif [ -e "$BOOT/k3s-server.yaml" ]; then
        say "k3s-server.yaml has no settings yet, so nothing was started: remove the # before the lines you need." >>"$WORK/problems"
    else
        say "k3s-server.yaml is missing: save your configuration under that name, and start the board again." >>"$WORK/problems"
    fi
}
