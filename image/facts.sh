# shellcheck shell=sh
# Checks the assumptions that the image makes about Raspberry Pi OS. image/bake sources this file, so a release that
# breaks an assumption fails the build instead of a board's first boot.

expect() { # assumption, command that checks it
    fact=$1
    shift
    "$@" >/dev/null 2>&1 || fail "expected of the image, and not so: $fact. Take the pinned release of Raspberry Pi OS Lite (64-bit)"
}

lacks() { ! grep -q "$@"; }

is_absent() { # paths
    for path in "$@"; do
        [ ! -e "$path" ] || return 1
    done
}

has_unit() { # tree, name
    [ -e "$1/usr/lib/systemd/system/$2" ] || [ -e "$1/etc/systemd/system/$2" ]
}

is_enabled() { # tree, target, name
    [ -L "$1/etc/systemd/system/$2.wants/$3" ] || [ -L "$1/usr/lib/systemd/system/$2.wants/$3" ]
}

# Sets BOOT_START and ROOT_START, in sectors, and DISK_ID.
check_partitions() { # image
    table=$(sfdisk --dump "$1" 2>/dev/null | tr -d ' ') || true
    partitions=$(echo "$table" | sed -n 's/.*:start=\([0-9]*\),size=\([0-9]*\),type=\([0-9a-f]*\).*/\1 \2 \3/p' | xargs)
    DISK_ID=$(echo "$table" | sed -n 's/^label-id:0x//p')
    bytes=$(stat -c %s "$1")
    # shellcheck disable=SC2086 # a list of words
    set -- $partitions
    expect "an MBR with a FAT32 and a Linux partition" [ "$#:${3:-}:${6:-}:${#DISK_ID}" = 6:c:83:8 ]
    BOOT_START=$1 ROOT_START=$4
    expect "the root partition is the last" [ "$ROOT_START" -gt "$BOOT_START" ]
    expect "the file is as long as its partitions" [ "$bytes" -ge $((($4 + $5) * 512)) ]
}

check_boot() { # directory with the boot partition's files
    cmdline=$1/cmdline.txt
    expect "cmdline.txt has one line" [ "$(grep -c . "$cmdline" 2>/dev/null)" = 1 ]
    expect "cmdline.txt names the root by PARTUUID, so that USB and NVMe boot too" grep -qw "root=PARTUUID=$DISK_ID-02" "$cmdline"
    expect "cmdline.txt has \`resize\`, which grows the root at the first boot" grep -q ' resize\( \|$\)' "$cmdline"
    expect "cmdline.txt lacks \`rw\`, so that the root is checked" lacks '\(^\| \)rw\( \|$\)' "$cmdline"
    expect "config.txt is on the boot partition" [ -f "$1/config.txt" ]
    expect "cloud-init's user-data is on the boot partition, where Imager writes it" [ -f "$1/user-data" ]
    expect "the boot partition has no README.txt or k3s-server.yaml yet" is_absent "$1/README.txt" "$1/k3s-server.yaml"
}

# The image must contain no identity, so that two cards from the same image become different hosts.
check_no_identity() { # tree
    expect "the machine id is \`uninitialized\`, as before a first boot" grep -qx uninitialized "$1/etc/machine-id"
    expect "there are no ssh host keys" is_absent "$1"/etc/ssh/ssh_host_*_key
    expect "there is no random seed" is_absent "$1/var/lib/systemd/random-seed"
    expect "cloud-init has not run" is_absent "$1"/var/lib/cloud/instances/*
    expect "there is no data of k3s-server or K3s" is_absent "$1"/var/lib/k3s-server/* "$1/etc/k3s/config.yaml" "$1/var/lib/rancher/k3s/server"
    [ -L "$1/var/lib/dbus/machine-id" ] || expect "D-Bus has no machine id" [ ! -s "$1/var/lib/dbus/machine-id" ]
}

check_root() { # tree, architecture
    expect "the system is for $2" [ "$(dpkg-query --admindir="$1/var/lib/dpkg" -W -f "\${Architecture}" dpkg 2>/dev/null)" = "$2" ]
    expect "fstab mounts / by PARTUUID" grep -qE "^PARTUUID=$DISK_ID-02\s+/\s+ext4\s" "$1/etc/fstab"
    expect "fstab mounts /boot/firmware by PARTUUID" grep -qE "^PARTUUID=$DISK_ID-01\s+/boot/firmware\s+vfat\s" "$1/etc/fstab"
    for unit in NetworkManager.service avahi-daemon.service; do
        expect "$unit is enabled" is_enabled "$1" multi-user.target "$unit"
    done
    for unit in ssh.service userconfig.service cloud-init-local.service cloud-init-network.service systemd-timesyncd.service; do
        expect "there is $unit" has_unit "$1" "$unit"
    done
    expect "names that end in .local are resolved" grep -q '^hosts:.*mdns' "$1/etc/nsswitch.conf"
    expect "the host name is raspberrypi, which k3s-server-board replaces" grep -qx raspberrypi "$1/etc/hostname"
    expect "no account has a password, because ssh will be on" lacks -v '^[^:]*:[!*]' "$1/etc/shadow"
    check_no_identity "$1"
}

check_baked() { # tree
    expect "k3s-server.service is enabled" is_enabled "$1" multi-user.target k3s-server.service
    expect "ssh.service is enabled" is_enabled "$1" multi-user.target ssh.service
    expect "only root can read the boot partition" grep -qE '\s/boot/firmware\s.*fmask=0177,dmask=0077' "$1/etc/fstab"
    check_no_identity "$1"
}
