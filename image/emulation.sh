# shellcheck shell=sh
# Source this file to run arm64 binaries on this machine. The calling script must run `stop_emulating` when it exits.

EMULATED=/proc/sys/fs/binfmt_misc/k3s-image-arm64

# Emulates a Pi 5's processor. qemu's default has pointer authentication, which makes Debian 13 five times slower.
export QEMU_CPU=cortex-a76

stop_emulating() {
    [ -z "${emulating:-}" ] || echo -1 >"$EMULATED"
    emulating=
}

# The magic bytes of an arm64 binary and their mask, in octal for `printf`.
ELF_ARM64='\\x7fELF\\x02\\x01\\x01\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x00\\x02\\x00\\xb7\\x00'
ELF_MASK='\\xff\\xff\\xff\\xff\\xff\\xff\\xff\\x00\\xff\\xff\\xff\\xff\\xff\\xff\\xff\\xff\\xfe\\xff\\xff\\xff'

emulate() { # architecture
    [ "$1" != "$(dpkg --print-architecture)" ] || return 0
    need_programs arch-test:arch-test
    ! arch-test "$1" >/dev/null 2>&1 || return 0
    [ "$1" = arm64 ] || fail "programs for $1 do not run on this machine; install qemu-user-static"
    need_programs qemu-aarch64-static:qemu-user-static
    [ -e /proc/sys/fs/binfmt_misc/register ] || mount -t binfmt_misc binfmt_misc /proc/sys/fs/binfmt_misc
    say "arm64 programs run emulated on this machine until this is done"
    # The flag F opens the emulator now, so that it also works inside every chroot.
    # shellcheck disable=SC2059 # the escapes are for printf
    printf ":k3s-image-arm64:M::$ELF_ARM64:$ELF_MASK:%s:F" "$(command -v qemu-aarch64-static)" \
        >/proc/sys/fs/binfmt_misc/register
    emulating=yes
    arch-test arm64 >/dev/null || fail "arm64 programs do not run here"
}
