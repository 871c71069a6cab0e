# shellcheck shell=sh disable=SC2034 # the variables are for the scripts that source this file
# Accounts for every file on the boot partition. The caller sets $LIBRARY to this directory.
# shellcheck source=packaging/board/files/usr/lib/k3s-server-board/common.sh
. "$LIBRARY/common.sh"
# shellcheck source=packaging/board/files/usr/lib/k3s-server-board/boot-configuration.sh
. "$LIBRARY/boot-configuration.sh"
# shellcheck source=packaging/board/files/usr/lib/k3s-server-board/boot-keys.sh
. "$LIBRARY/boot-keys.sh"
# shellcheck source=packaging/board/files/usr/lib/k3s-server-board/boot-registries.sh
. "$LIBRARY/boot-registries.sh"

# The files may be in any encoding, so the tools must treat them as bytes.
export LC_ALL=C
STATUS=$BOOT/k3s-server.status.txt
TEXT_BYTES_MAX=1048576

boot_partition() { "$PROGRAM" k3s boot-partition "$@" 2>/dev/null; }

# Prints the names on the boot partition that are neither the system's nor hidden, as macOS' `._` files are.
operator_files() {
    find "$BOOT/" -mindepth 1 -maxdepth 1 \( ! -name '.*' -o -iname .ssh \) -printf '%f\n' | sort | grep -a -v -i -x -E \
        -e '.*\.(dtbo?|elf|dat|bin|img|upd|sig|scr|efi|rec|[0-9]{3})(\.bak)?|overlays|efi|current|new|old' \
        -e '(initramfs|initrd|vmlinu|System\.map|config-[0-9]|licen[cs]e|copying|dietpi|k3s-server\.status\.txt).*' \
        -e '(config|cmdline|issue|readme|autoboot|tryboot|sysconf|ssh)(\.txt)?|(user|meta|vendor)-data|network-config' \
        -e 'firstrun\.sh|System Volume Information|.RECYCLE\.BIN|lost\+found|desktop\.ini|Thumbs\.db'
}

# Undoes what editors on other systems add: UTF-16, a byte order mark and carriage returns. grep ends the last line.
clean() {
    case $(od -An -N2 -tx1 "$1" | tr -d ' ') in
    fffe | feff) iconv -c -f UTF-16 -t UTF-8 "$1" ;;
    ??00) iconv -c -f UTF-16LE -t UTF-8 "$1" ;;
    00??) iconv -c -f UTF-16BE -t UTF-8 "$1" ;;
    *) cat "$1" ;;
    esac 2>/dev/null | grep -a '' | sed -e 's/^\xef\xbb\xbf//' -e 's/\r*$//' -e 's/\r/\n/g'
}

# Prints why a file is not plain text, with the fix. Fails if it is.
why_not_text() {
    if [ ! -f "$1" ]; then
        say "it is a folder. Put the file itself on the boot partition."
    elif [ "$(stat -L -c %s "$1")" -gt "$TEXT_BYTES_MAX" ]; then
        say "it is larger than 1 MiB. Replace it by the text file."
    elif head -c 5 "$1" | grep -a -q -F '{\rtf'; then
        say "it is rich text. Save it as plain text; in TextEdit, choose Format > Make Plain Text."
    elif [ "$(clean "$1" | tr -d -c '\000' | wc -c)" != 0 ]; then
        say "it is not plain text. Save it with Notepad or another text editor."
    else
        return 1
    fi
}

describe_unused() { # name
    case $(say "$1" | tr '[:upper:]' '[:lower:]') in
    registries*) fix="rename it to registries.yaml. Your PC may hide the ending of a name." ;;
    userconf* | custom.toml) fix="to log in as root, save your public ssh key as authorized_keys." ;;
    .ssh) fix="save your public key as authorized_keys beside this folder, and delete the folder." ;;
    wpa_supplicant*) fix="connect a network cable." ;;
    *.deb) fix="log in, and install it with apt." ;;
    k3s* | *.yaml* | *.yml*)
        fix="if it is your configuration, save it as plain text in place of ${SOURCE:-k3s-server.yaml}. Your PC may hide the ending of a name."
        # On a board without a configuration, this is the likely cause.
        [ -e "$CONFIG" ] || [ -n "$SOURCE" ] || { say "$1 was NOT adopted: $fix" >>"$WORK/problems" && return; }
        ;;
    *) fix="rename it to k3s-server.yaml or authorized_keys if it is one of those. Delete it only if no other program needs it." ;;
    esac
    if [ -f "$BOOT/$1" ] && is_private_key "$BOOT/$1"; then fix=$PRIVATE_KEY_FIX; fi
    say "$1 is not used by k3s-server: $fix"
}

# Writes what keeps the board from running its file to $WORK/problems, all other results to $WORK/notes, and the keys that
# root should have to $WORK/keys. Changes nothing else.
inspect_files() {
    : >"$WORK/problems"
    find_source
    operator_files | grep -a -v -x -F -e "$SOURCE" | grep -a -v -i -x -E -e '(k3s-server|registries)\.yaml' -e "$KEY_NAMES" |
        while IFS= read -r unused; do describe_unused "$unused"; done >"$WORK/unused"
    { describe_configuration && describe_registries && inspect_keys && cat "$WORK/unused"; } >"$WORK/notes"
}
