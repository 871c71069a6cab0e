# shellcheck shell=sh disable=SC2015,SC2016 # `|| fail` is meant for every test before it; apt expands $(NAME)
# Functions for the scripts in .ci/, packaging/, image/ and tests/servers/system/: versions, downloads and requirements.

# A Debian user's PATH lacks these directories, also after `su` or `sudo -E`.
case :$PATH: in *:/usr/sbin:*) ;; *) PATH=$PATH:/usr/sbin:/sbin ;; esac

say() { printf '%s\n' "${SAY:-packaging}: $*"; }
fail() {
    printf '%s\n' "${SAY:-packaging}: $*" >&2
    exit 1
}

version() { sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1; }
maintainer() { echo 'k3s-server maintainers <maintainers@k3s-server.invalid>'; }

# Uses the date of the commit, so that the same sources give the same package.
source_date() { git log -1 --format=%ct 2>/dev/null || date +%s; }

debian_changelog() {
    printf 'k3s-server (%s-1) unstable; urgency=medium\n\n' "$(version)"
    printf '  * Release %s. What changed is in CHANGELOG.md of the sources.\n\n' "$(version)"
    printf ' -- %s  %s\n' "$(maintainer)" "$(date -u -R -d "@$(source_date)")"
}

triple() { # Debian's name of an architecture
    case $1 in
    arm64) echo aarch64-unknown-linux-gnu ;;
    amd64) echo x86_64-unknown-linux-gnu ;;
    *) fail "found the architecture '$1', expected arm64 or amd64" ;;
    esac
}

image_name() { # BASE, architecture
    case $1 in
    debian) echo "k3s-server-$(version)-stand-in-$2" ;;
    *) echo "k3s-server-$(version)-rpi-$2" ;;
    esac
}

need_program_for() { # architecture, file
    [ -f "$2" ] || fail "$2 is not there"
    # Bytes 18 and 19 of an ELF file name its architecture.
    case $1:$(od -An -tu2 -j18 -N2 "$2" 2>/dev/null | tr -d ' ') in
    arm64:183 | amd64:62) ;;
    *) fail "$2 is no program for $1" ;;
    esac
}

# Continues a partial file. curl's own --retry would start again from where its first attempt began.
resume_download() { # address, file, SHA-256
    [ ! -e "$2" ] || [ "$(sha256 "$2")" != "$3" ] || return 0
    for pause in 0 1 2 5 10; do
        sleep "$pause"
        curl --fail --location --progress-bar --continue-at - --connect-timeout 30 --speed-time 60 --output "$2" "$1" && return
        case $? in
        # The server cannot resume.
        33 | 36) rm -f "$2" ;;
        # The connection was interrupted.
        16 | 18 | 28 | 35 | 52 | 55 | 56 | 92) ;;
        *) return 1 ;;
        esac
    done
    return 1
}

# Downloads a file unless it is there, and keeps it only with the right checksum.
download() { # address, file, SHA-256, what to do without it
    if [ ! -e "$2" ]; then
        need_programs curl:curl
        say "downloading $1"
        mkdir -p "${2%/*}"
        resume_download "$1" "$2.new" "$3" || fail "$1 cannot be downloaded; run the command again to resume, or $4"
        mv "$2.new" "$2"
    fi
    found=$(sha256 "$2")
    [ "$found" = "$3" ] || { rm "$2" && fail "$1 has the SHA-256 $found, expected $3; try again, or $4"; }
}

sha256() { sha256sum <"$1" | cut -d ' ' -f 1; }

# Root file systems and images need root, because their files belong to many users.
need_root() {
    [ "$(id -u)" = 0 ] || fail "needs root: run it with sudo, or in a container"
}

# Under sudo, the Rust toolchain and the clone belong to the user who ran it.
is_under_sudo() { [ "$(id -u)" = 0 ] && [ "${SUDO_USER:-root}" != root ] && [ "$(stat -c %U .)" = "$SUDO_USER" ]; }

builder_home() { if is_under_sudo; then getent passwd "$SUDO_USER" | cut -d : -f 6; else echo "${HOME:-/root}"; fi; }
cargo_home() { echo "${CARGO_HOME:-$(builder_home)/.cargo}"; }

# Prints the MiB of memory that new processes can get: the machine's available memory, or less in a cgroup with a limit.
available_memory() {
    memory_left=$(awk '/^MemAvailable:/ { print int($2 / 1024) }' /proc/meminfo)
    # The line of version 1 comes before that of version 2, and has the limit if both exist.
    own_cgroup=$(awk -F : '$2 ~ /(^|,)memory(,|$)/ { print "/memory" $3; exit } $1 == 0 { print $3 }' /proc/self/cgroup)
    cgroup=/sys/fs/cgroup$own_cgroup
    while [ "$cgroup" != /sys/fs ]; do
        for limit_file in "$cgroup/memory.max" "$cgroup/memory.high" "$cgroup/memory.limit_in_bytes"; do
            [ -r "$limit_file" ] || continue
            # The page cache does not count, because the kernel reclaims it.
            memory_left=$(awk -v limit="$(cat "$limit_file")" -v least="$memory_left" '
                $1 ~ /^(anon|shmem|total_rss|total_shmem)$/ { used[$1] = $2 }
                END {
                    taken = "total_rss" in used ? used["total_rss"] + used["total_shmem"] : used["anon"] + used["shmem"]
                    left = (limit - taken) / 1048576
                    print limit != "max" && left < least ? int(left) : least
                }' "$cgroup/memory.stat")
        done
        cgroup=${cgroup%/*}
    done
    echo "$memory_left"
}

# Prints how many jobs of this size fit into the cores and the available memory, and at least 1.
jobs_that_fit() { # MiB for each
    fitting=$(($(available_memory) / $1))
    [ "$fitting" -le "$(nproc)" ] || fitting=$(nproc)
    echo $((fitting > 1 ? fitting : 1))
}

# The largest packages take the compiler 1.5 GiB, and cargo would run one compiler for each core.
limit_compilers() { export CARGO_BUILD_JOBS="${CARGO_BUILD_JOBS:-$(jobs_that_fit 1536)}"; }

# Runs a command as the owner of the toolchain, so that root leaves no files in that user's home directory.
as_builder() {
    if is_under_sudo; then
        setpriv --reuid "$SUDO_USER" --regid "$(id -g "$SUDO_USER")" --init-groups \
            env HOME="$(builder_home)" PATH="$(cargo_home)/bin:$PATH" "$@"
    else
        env PATH="$PATH:$(cargo_home)/bin" "$@"
    fi
}

# Creates target/ so that the user's own cargo can still write to it after a build with sudo.
make_target_directory() {
    mkdir -p target
    ! is_under_sudo || chown "$SUDO_USER:" target
}

# Lets the user replace or delete what root has written into the clone.
give_to_builder() { # paths
    is_under_sudo || return 0
    for written in "$@"; do
        [ ! -e "$written" ] || chown -R "$SUDO_USER:" "$written"
    done
}

rust_version() { sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml; }
is_at_most() { [ "$(printf '%s\n' "$1" "$2" | sort -V | tail -n 1)" = "$2" ]; }

need_cargo() {
    as_builder sh -c 'command -v cargo' >/dev/null ||
        fail "cargo is neither in $(cargo_home)/bin nor in PATH: install Rust with rustup, without sudo"
    # rustup downloads the pinned toolchain here.
    cargo_version=$(as_builder cargo --version) || fail "cargo does not run: run \`rustup toolchain install\` here, without sudo"
    is_at_most "$(rust_version)" "$(echo "$cargo_version" | cut -d ' ' -f 2)" ||
        fail "found $cargo_version, expected $(rust_version) or later: install Rust with rustup, without sudo"
}

need_namespaces() {
    unshare --mount --net true || fail "cannot create mount and network namespaces: use a virtual machine or a privileged container"
}

need_loop_device() {
    [ -b "$(losetup --find 2>/dev/null)" ] || fail "no loop device is available: run \`modprobe loop\`, or use a virtual machine"
}

need_linux() {
    [ "$(uname -s)" = Linux ] || fail "k3s-server builds and runs only on Linux: use a Debian virtual machine"
}

# Stops on other distributions, which have no Debian mirror and keyring to download from.
need_debian() { # reason, the command to suggest
    need_linux
    # shellcheck disable=SC1091 # the file belongs to the machine
    system=$(. /etc/os-release && echo "${ID:-} ${PRETTY_NAME:-}")
    [ "${system%% *}" = debian ] || fail "$1, so it needs Debian 12 or 13, but this machine runs ${system#* }.
With Docker, this runs it in a Debian container:  .ci/in-debian $2
\`cargo test\` and \`make check\` work on any Linux."
}

# Takes PROGRAM:PACKAGE pairs. As root it installs the missing packages; otherwise it prints the command that does.
need_programs() {
    absent=""
    for wanted in "$@"; do
        command -v "${wanted%%:*}" >/dev/null 2>&1 || absent="$absent ${wanted#*:}"
    done
    [ -n "$absent" ] || return 0
    install="apt-get install --no-install-recommends$absent"
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null 2>&1 || fail "required programs are missing; as root, run: $install"
    say "installing$absent"
    { apt-get -qq update && DEBIAN_FRONTEND=noninteractive $install -qq -y >/dev/null; } </dev/null ||
        fail "could not install what is missing; as root: $install"
}

# Prints this machine's mirror of a Debian archive. Before the first `apt-get update`, apt knows no origins, so the URL decides.
archive_of() { # pattern that must occur, pattern that must not
    { apt-get indextargets --format '$(ORIGIN)|$(REPO_URI)' 'Created-By: Packages' 2>/dev/null | grep '^Debian|' ||
        apt-get indextargets --format '?|$(REPO_URI)' 'Created-By: Packages' 2>/dev/null | grep -i debian || true; } |
        cut -d '|' -f 2 | grep -e "$1" | grep -v -e "$2" -e '^cdrom:' | sort -u | head -n 1
}

# Prints the sources.list lines of a release, with the mirror that this machine already uses.
debian_sources() { # suite, components
    keyring=/usr/share/keyrings/debian-archive-keyring.gpg
    # A new installation may have no package lists yet.
    [ -n "$(archive_of . security)" ] || [ "$(id -u)" != 0 ] || apt-get -qq update </dev/null >&2 || true
    mirror=$(archive_of . security)
    [ -n "$mirror" ] && [ -f "$keyring" ] ||
        fail "apt has no Debian mirror (see \`man sources.list\`), or the package debian-archive-keyring is missing"
    printf 'deb [signed-by=%s] %s %s %s\n' "$keyring" "$mirror" "$1" "$2"
    printf 'deb [signed-by=%s] %s %s-updates %s\n' "$keyring" "$mirror" "$1" "$2"
    security=$(archive_of security '^$')
    [ -z "$security" ] || printf 'deb [signed-by=%s] %s %s-security %s\n' "$keyring" "$security" "$1" "$2"
}

private_apt() {
    apt-get -qq -o Acquire::Retries=3 -o Dir::Etc::sourcelist="$PRIVATE/sources.list" -o Dir::Etc::sourceparts=- \
        -o Dir::Etc::preferences=- -o Dir::Etc::preferencesparts=- \
        -o Dir::State::lists="$PRIVATE/lists" -o Dir::Cache="$PRIVATE/cache" -o Dir::State::status=/dev/null \
        -o APT::Sandbox::User="$(id -un)" -o Acquire::Languages=none -o APT::Get::List-Cleanup=false \
        -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false \
        -o Acquire::IndexTargets::deb::Contents-deb::DefaultEnabled=false \
        -o APT::Architecture="$architecture" -o APT::Architectures="$architecture" "$@" </dev/null
}

# Downloads packages into an existing directory, with an apt state of their own that leaves this machine's unchanged.
download_debian() ( # directory, lines of sources.list, architecture, packages
    cd "$1" || exit 1
    PRIVATE=$PWD architecture=$3
    printf '%s\n' "$2" >sources.list
    shift 3
    mkdir -p lists/partial cache/archives/partial
    private_apt update >log 2>&1 && private_apt download "$@" >log 2>&1 || fail "cannot download $*: $(cat log)"
)

# Makes a package of a tree. The source directory has the template `control` and the maintainer `scripts`.
assemble_package() { # tree, source directory, architecture, output directory
    name=$(sed -n 's/^Package: //p' "$2/control")
    mkdir -p "$1/usr/share/doc/$name" "$1/DEBIAN" "$4"
    debian_changelog | gzip -9n >"$1/usr/share/doc/$name/changelog.Debian.gz"
    sed -e "s/@VERSION@/$(version)-1/" -e "s/@MAINTAINER@/$(maintainer)/" -e "s/@ARCHITECTURE@/$3/" \
        -e "s/@SIZE@/$(du -sk --apparent-size "$1/usr" | cut -f 1)/" "$2/control" >"$1/DEBIAN/control"
    (cd "$1" && find usr -type f | LC_ALL=C sort | xargs md5sum >DEBIAN/md5sums)
    install -m 755 "$2"/scripts/* "$1/DEBIAN/"
    # The modes must not depend on the umask of the checkout.
    chmod -R u=rwX,go=rX "$1"
    SOURCE_DATE_EPOCH=$(source_date) dpkg-deb --root-owner-group -Zxz -z1 --build "$1" "$4/${name}_$(version)-1_$3.deb" >/dev/null
}
