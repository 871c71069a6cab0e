#!/bin/sh
# Installs k3s-server and K3s. It takes the arguments and variables of K3s' own installer:
#
#   curl -sfL @URL@/install.sh | K3S_TOKEN=SECRET sh -s - server --cluster-init
#   curl -sfL @URL@/install.sh | K3S_TOKEN=SECRET sh -s - server --server https://pi-1:6443
#   curl -sfL @URL@/install.sh | K3S_TOKEN=SECRET K3S_URL=https://pi-1:6443 sh -
#   curl -sfL @URL@/install.sh | sh -s - packages       installs only the repository and the packages
#
# `k3s-server install` interprets the arguments. Installed packages are kept; `k3s-server upgrade` updates them.
#
# The shell reads up to the last brace before it runs anything, so a download that is cut off does nothing.
{
    set -eu

    # Filled in by packaging/repository: the repository, and the keys that may sign it.
    SOURCE='@SOURCE@'
    SOURCE_FILE=/etc/apt/sources.list.d/k3s-server.sources

    say() { printf '%s\n' "install: $*"; }
    fail() {
        say "$*" >&2
        exit 1
    }

    # sudo drops variables that it is not told to keep.
    as_root() {
        if [ "$(id -u)" = 0 ]; then
            "$@"
        else
            sudo --preserve-env="$(awk 'BEGIN { printf "LANG"; for (name in ENVIRON)
                if (name ~ /^(K3S|INSTALL_K3S|CONTAINERD)_/ || toupper(name) ~ /_PROXY$/) printf ",%s", name }')" "$@"
        fi
    }

    # Shows apt's output only on failure, because the packages print advice for a manual installation.
    apt_get() {
        output=$(as_root env DEBIAN_FRONTEND=noninteractive apt-get --quiet --yes -o DPkg::Lock::Timeout=600 "$@" 2>&1) && return 0
        printf '%s\n' "$output" >&2
        return 1
    }

    # Runs apt with only our repository, and without writing outside of $WORK.
    own_apt_get() {
        (cd "$WORK" && apt_get -o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts="$WORK/sources" \
            -o Dir::State::Lists="$WORK/lists" -o Dir::Cache="$WORK/cache" -o Dir::State::Status=/dev/null "$@")
    }

    is_installed() { [ "$(dpkg-query --show --showformat='${db:Status-Status}' "$1" 2>/dev/null)" = installed ]; }

    # Prints the names of the packages that this host lacks.
    wanted() {
        is_installed k3s-server-repository && [ "$(cat "$SOURCE_FILE" 2>/dev/null)" = "$SOURCE" ] || echo k3s-server-repository
        # A release without the `install` command must be upgraded.
        is_installed k3s-server && /usr/bin/k3s-server help install >/dev/null 2>&1 || echo k3s-server
        ! grep -qs '^Raspberry Pi' /sys/firmware/devicetree/base/model || is_installed k3s-server-board || echo k3s-server-board
    }

    download() { # packages
        # /tmp may be mounted noexec, or be a small tmpfs.
        WORK=$(as_root mktemp -d /var/cache/k3s-server-install.XXXXXX)
        trap 'as_root rm -rf "$WORK"' EXIT
        trap 'exit 1' INT TERM HUP
        as_root install -d -m 755 "$WORK" "$WORK/sources" "$WORK/lists" "$WORK/cache"
        printf '%s\n' "$SOURCE" | as_root tee "$WORK/sources/k3s-server.sources" >/dev/null
        say "downloading $*"
        own_apt_get update --error-on=any ||
            fail "@URL@/apt cannot be read, or its signature is wrong; check the network and the clock. Nothing was changed"
        own_apt_get -o APT::Sandbox::User=root download "$@" ||
            fail "@URL@/apt has no package for $(dpkg --print-architecture) that matches its signed checksum. Nothing was changed"
    }

    install_packages() { # those in $packages
        say "installing the packages"
        for package in $packages; do
            apt_get install --no-remove --reinstall "$WORK/$package"_*.deb ||
                fail "apt has failed; correct what it names, and run this again"
            # An unreachable repository is not fatal here. The next package fails if it depends on it.
            [ "$package" != k3s-server-repository ] || apt_get update || true
        done
    }

    main() {
        case $SOURCE in @*) fail "this is a template; \`make repository\` builds target/publish/install.sh from it" ;; esac
        command -v apt-get >/dev/null ||
            fail "found no apt-get, expected Raspberry Pi OS, Debian 12 or later, or Ubuntu 24.04 or later"
        [ "$(id -u)" = 0 ] || command -v sudo >/dev/null || fail "found no sudo; run this as root"
        umask 022
        packages=$(wanted) program=/usr/bin/k3s-server
        # shellcheck disable=SC2086 # a list of words
        [ -z "$packages" ] || download $packages
        if [ "$*" != packages ]; then
            if printf '%s\n' "$packages" | grep -qx k3s-server; then
                as_root dpkg-deb --extract "$WORK"/k3s-server_*.deb "$WORK/unpacked"
                program=$WORK/unpacked$program
            fi
            as_root "$program" install --dry-run -- "$@" >/dev/null || { status=$? && say "nothing was changed" >&2 && exit $status; }
        fi
        [ -z "$packages" ] || install_packages
        if [ "$*" = packages ]; then
            say "the packages are installed; no setting was taken from this line"
        else
            as_root /usr/bin/k3s-server install -- "$@"
        fi
        ! grep -qsx k3s-server-board /run/reboot-required.pkgs || say "this board needs a reboot for its new settings: sudo reboot"
    }

    main "$@" </dev/null
}
