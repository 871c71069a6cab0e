# shellcheck shell=sh
# Gives root the ssh keys on the boot partition. boot-partition.sh sources this file.
#
# The image has no other login. Only a file `authorized_keys` in which every line is usable removes keys; all others add theirs.

ROOT_KEYS=$ROOT/root/.ssh/authorized_keys
# The names that result from copying or renaming a public key. A name such as authorized_keys.old may hold revoked keys.
KEY_NAMES='authori[sz]ed[-_ ]?keys?2?(\.pub|\.txt|\.rtf|\.ppk)*|id_.*\.pub(\.txt)?'
KEY_PATTERN='(sk-)?(ssh|ecdsa)-[a-z0-9@.-]+[[:space:]]+AAAA[A-Za-z0-9+/=]+([[:space:]].*)?$'
# ssh-keygen takes any word before a key for an option, but sshd then ignores the line.
KEY_OPTION='([a-z-]+="([^"\]|\\.)*"|restrict|cert-authority|(no-)?(pty|user-rc|(agent|port|x11)-forwarding|(touch|verify)-required))'
PRIVATE_KEY_FIX="it is a PRIVATE key. Delete it from the card, and save the public key (the .pub file, or \"Save public key\" in PuTTYgen) as authorized_keys."

is_private_key() { head -c 200 "$1" | tr -d '\000' | grep -a -q -e 'BEGIN .*PRIVATE KEY' -e PuTTY-User-Key-File; }

# Prints the type of a key in base64. Fails unless the key consists of complete fields, each after its length.
key_type() {
    say "$1" | base64 -d 2>/dev/null | od -An -v -tu1 -w1 | awk '
        { byte[NR] = $1 }
        END {
            for (at = 1; at <= NR; fields++) at += 4 + ((byte[at] * 256 + byte[at + 1]) * 256 + byte[at + 2]) * 256 + byte[at + 3]
            if (at != NR + 1 || fields < 2) exit 1
            for (at = 5; at < 5 + byte[4]; at++) printf "%c", byte[at]
        }'
}

is_usable_key() { # line
    say "$1" | grep -a -q -i -E "^($KEY_OPTION(,$KEY_OPTION)*[[:space:]]+)?$KEY_PATTERN" || return
    say "$1" | grep -a -o -E "$KEY_PATTERN" | { read -r type data _ && [ "$(key_type "$data")" = "$type" ]; } || return
    # ssh-keygen also knows which types and sizes this system accepts.
    ! command -v ssh-keygen >/dev/null || say "$1" | ssh-keygen -l -f - >/dev/null 2>&1
}

# Prints each entry of a file after its line number. Of a key in PuTTY's form (RFC 4716), only the base64 remains.
numbered_entries() {
    clean "$1" | sed 's/\xc2\xa0/ /g' | awk '
        /^---- BEGIN SSH2 PUBLIC KEY/ { first = NR; data = ""; next }
        /^---- END SSH2 PUBLIC KEY/ && first { print first, data; first = 0; next }
        first { if (!continued && !/:/) data = data $1; continued = /\\$/; next }
        NF && $1 !~ /^#/ { print NR, $0 }
        END { if (first) print first, data }'
}

# Appends the usable keys of a file to $WORK/found. Fails, and prints why, unless the whole file is usable.
read_keys() { # name
    why=$(why_not_text "$BOOT/$1") || ! is_private_key "$BOOT/$1" || why=$PRIVATE_KEY_FIX
    [ -z "$why" ] || { say "$1 was NOT used: $why" && return 1; }
    numbered_entries "$BOOT/$1" >"$WORK/entries"
    usable=0 wrong=
    # The limit ends the search early in a long text that is no key file.
    while [ "${#wrong}" -lt 60 ] && read -r number entry; do
        case $entry in AAAA*) entry="$(key_type "${entry%% *}") $entry" ;; esac
        if is_usable_key "$entry"; then
            usable=$((usable + 1))
            say "$entry" >>"$WORK/found"
        else
            wrong="${wrong:+$wrong, }$number"
        fi
    done <"$WORK/entries"
    fix="Copy your .pub file again: each key is one line that begins like \`ssh-ed25519 AAAA\`. No earlier key was removed."
    case $usable:$wrong in
    0:*) say "$1 was NOT used: it has no complete public key. $fix" ;;
    *:) return 0 ;;
    *) say "$1 was used only in part: line $wrong has no complete public key. $fix" ;;
    esac
    return 1
}

# Writes the keys that root should have to $WORK/keys, and prints what is wrong with the files.
inspect_keys() {
    : >"$WORK/found"
    awk 1 "$ROOT_KEYS" >"$WORK/keys" 2>/dev/null
    operator_files | grep -a -i -x -E "$KEY_NAMES" | while IFS= read -r file; do
        if read_keys "$file" && say "$file" | grep -q -i -x authorized_keys; then : >"$WORK/keys"; fi
    done
    while IFS= read -r key; do
        grep -a -q -x -F -e "$key" "$WORK/keys" || say "$key" >>"$WORK/keys"
    done <"$WORK/found"
}

take_keys() {
    [ -s "$WORK/found" ] && ! cmp -s "$WORK/keys" "$ROOT_KEYS" || return 0
    if mkdir -p "${ROOT_KEYS%/*}" && chmod 700 "${ROOT_KEYS%/*}" && replace "$WORK/keys" "$ROOT_KEYS" 600; then
        say "adopted root's ssh keys"
    else
        say "authorized_keys was NOT used: /root/.ssh cannot be written. Is the card full or read-only?" >>"$WORK/problems"
    fi
}
