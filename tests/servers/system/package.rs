//! Tests of installing, upgrading, removing and purging the packages.
//!
//! The maintainer scripts and the file list are the real ones, with the binary that was built for
//! the tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::system::host::{Host, UNIT, until};
use crate::system::lab::Lab;
use crate::system::layout::{install, lay_out, root};
use crate::system::scenario::CONFIG;

/// Builds the package with this version in the host's directory, and returns its path.
pub fn build(host: &Host, version: &str) -> PathBuf {
    let tree = host.parts.disk.join(format!("package-{version}"));
    lay_out(&tree);
    // Stripping saves two thirds of the size. The laid-out file is a hard link to the binary of all
    // tests, so it must be replaced and not modified.
    let program = tree.join("usr/bin/k3s-server");
    fs::remove_file(&program).unwrap();
    let mut strip = Command::new("strip");
    strip.arg("-o").arg(&program).arg(env!("CARGO_BIN_EXE_k3s-server"));
    assert!(strip.status().unwrap().success());
    for script in ["preinst", "postinst", "prerm", "postrm"] {
        let to = tree.join("DEBIAN").join(script);
        install(&root().join("packaging/scripts").join(script), &to, 0o755);
    }
    let template = fs::read_to_string(root().join("packaging/control")).unwrap();
    let depends = template.lines().find(|line| line.starts_with("Depends:")).unwrap();
    let control = format!(
        "Package: k3s-server\nVersion: {version}\nArchitecture: all\nMaintainer: a test <a@test.invalid>\n\
         {depends}\nDescription: a test\n"
    );
    fs::write(tree.join("DEBIAN/control"), control).unwrap();
    let package = host.parts.disk.join(format!("{version}.deb"));
    let built = Command::new("dpkg-deb")
        .args(["--root-owner-group", "-Zzstd", "-z1", "-b"])
        .args([&tree, &package])
        .output()
        .unwrap();
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
    let _ = fs::remove_dir_all(&tree);
    package
}

fn dpkg(host: &Host, verb: &str, package: &Path) {
    let bytes = fs::read(package).unwrap();
    host.write("/root/package.deb", &bytes);
    host.run(&["dpkg", verb, "/root/package.deb"]);
}

fn is_enabled(host: &Host) -> bool {
    host.command(&["systemctl", "is-enabled", UNIT]).1.trim() == "enabled"
}

#[test]
fn package_follows_the_debian_life_cycle() {
    let lab = Lab::boot_bare(1);
    let host = &lab.hosts[0];
    let first = build(host, "1");
    let second = build(host, "2");

    // After installation the unit is enabled, but does not run without a configuration.
    dpkg(host, "-i", &first);
    assert!(is_enabled(host));
    assert_eq!(host.property("ActiveState"), "inactive");
    host.shell("id k3s-server && test -d /etc/k3s && test ! -e /var/lib/k3s-server");
    assert_eq!(host.shell("dpkg -L k3s-server | grep -E '^/(etc|var)' || true"), "");
    host.shell("journalctl --list-catalog | grep -q k3s-server");

    host.write(CONFIG, b"cluster-init: true\n");
    host.run(&["systemctl", "start", UNIT]);
    host.put("kept", "1");

    // After an upgrade the server has restarted and is ready when dpkg returns.
    let before = host.main_pid();
    dpkg(host, "-i", &second);
    assert!(host.is_active());
    assert_ne!(host.main_pid(), before);
    assert_eq!(host.value("kept"), "1");

    // A login prints a failure through the command that pam_motd runs.
    let login = "run-parts --lsbsysinit /etc/update-motd.d 2>&1";
    host.run(&["systemctl", "stop", UNIT]);
    assert!(!host.shell(login).contains("k3s-server"));
    host.write(CONFIG, b"cluster-cidr: none\n");
    assert_ne!(host.command(&["systemctl", "start", UNIT]).0, 0);
    assert!(host.shell(login).contains("k3s-server status"));
    host.write(CONFIG, b"cluster-init: true\n");

    // A unit that the operator disabled stays disabled.
    host.run(&["systemctl", "disable", "--now", "--quiet", UNIT]);
    dpkg(host, "-i", &second);
    assert!(!is_enabled(host) && !host.is_active());
    host.run(&["systemctl", "enable", "--now", "--quiet", UNIT]);

    // Removal stops the server and keeps data and configuration for a later installation.
    host.run(&["dpkg", "--remove", "k3s-server"]);
    host.shell("test ! -e /usr/bin/k3s-server && test -e /var/lib/k3s-server/node.json && test -e /etc/k3s/config.yaml");
    assert_ne!(host.property("ActiveState"), "active");
    host.shell("test ! -L /etc/update-motd.d/60-k3s-server");
    dpkg(host, "-i", &second);
    assert!(host.is_active() && is_enabled(host));
    assert_eq!(host.value("kept"), "1");

    // A purge does not touch a disk that is mounted inside the data directory.
    let disk = "/var/lib/k3s-server/backups/usb";
    host.shell(&format!("mkdir -p {disk}; mount -t tmpfs usb {disk}; echo mine >{disk}/file"));
    host.run(&["dpkg", "--purge", "k3s-server"]);
    assert_eq!(host.shell("find /var/lib/k3s-server -type f").trim(), format!("{disk}/file"));
    host.run(&["umount", disk]);
    dpkg(host, "-i", &second);

    // A purge removes everything else, and names the secrets that are not its own.
    host.write(CONFIG, "data-dir: \"/srv/my k3s\" # moved\n");
    host.shell("mkdir -p '/srv/my k3s/server'; echo secret >'/srv/my k3s/server/token'");
    host.write("/var/lib/k3s-server-volumes/PASSWORD", "secret");
    let output = host.run(&["dpkg", "--purge", "k3s-server"]);
    for kept in ["kept /srv/my k3s/server,", "kept /var/lib/k3s-server-volumes,"] {
        assert!(output.contains(kept), "{output}");
    }
    host.shell("test ! -e /var/lib/k3s-server && test ! -e /etc/k3s");
    let left =
        host.shell("find /etc/systemd /var/lib/systemd -name '*k3s-server*' ! -path '*/timers/*'");
    assert_eq!(left.trim(), "");
}

/// A script that sets up a board whose file is already adopted, and whose own network file matches
/// every pod's veth.
const RUNNING_BOARD: &str = "
    mkdir -p /boot/firmware
    echo 'root=LABEL=ROOT rw cgroup_enable=memory panic=10' >/boot/firmware/cmdline.txt
    printf 'cluster-init: true\\nnode-name: pi-1\\n' >/boot/firmware/k3s-server.yaml
    sha256sum </boot/firmware/k3s-server.yaml >/etc/k3s/.adopted
    printf '[Match]\\nType=ether\\n[Network]\\nDHCP=yes\\n' >/etc/systemd/network/20-wired.network
    printf '[Match]\\nName=eth0\\n[Link]\\nUnmanaged=yes\\n' >/etc/systemd/network/10-lab.network
    systemctl enable --now --quiet systemd-networkd k3s-server";
/// A script that lists the host's settings.
const SETTINGS: &str =
    "find /etc /boot ! -name hosts | sort; cat /etc/fstab /boot/firmware/cmdline.txt";

/// Adds a veth to a bridge as flannel does, and returns whether networkd manages it.
fn is_claimed(host: &Host, veth: &str) -> bool {
    host.shell(&format!(
        "ip link add cni0 type bridge 2>/dev/null || true
         ip link add {veth} type veth peer name {veth}-pod; ip link set {veth} master cni0 up"
    ));
    let mut state = String::new();
    until("networkd has looked at the veth", || {
        state = host.shell(&format!("networkctl --no-legend list {veth}"));
        state.contains("unmanaged") || state.contains("configur")
    });
    state.contains("configur")
}

#[test]
fn board_package_changes_a_running_board_reversibly() {
    let mut lab = Lab::boot(1);
    let host = &mut lab.hosts[0];
    let out = tempfile::tempdir().unwrap();
    let built = Command::new(root().join("packaging/board/build")).arg(out.path()).status();
    assert!(built.unwrap().success());
    let package = fs::read_dir(out.path()).unwrap().next().unwrap().unwrap().path();
    host.write("/root/board.deb", fs::read(package).unwrap());
    // The file was edited on the board after it was adopted.
    host.write(CONFIG, b"cluster-init: true\nnode-name: pi-1\n# mine\n");
    host.shell(RUNNING_BOARD);
    host.put("kept", "1");
    assert!(is_claimed(host, "veth1"), "the board's network file matches it");
    let before = host.shell(SETTINGS);

    // The lab installs k3s-server without dpkg.
    let install = "dpkg --force-depends --install /root/board.deb";
    host.shell(install);
    host.shell("grep -qx k3s-server-board /run/reboot-required.pkgs");
    host.shell(install);
    assert!(!is_claimed(host, "veth2"));
    host.shell("ip link show veth2 | grep -q 'master cni0'");
    host.reboot();
    host.run(&["systemctl", "is-active", "--quiet", UNIT]);
    assert_eq!(host.value("kept"), "1");
    host.shell("systemctl is-active k3s-server-adopt && systemctl is-active k3s-server-name");
    host.shell("grep -q mine /etc/k3s/config.yaml; systemctl start k3s-server-report");
    host.shell("grep -q '^server     active' /boot/firmware/k3s-server.status.txt");
    let headline = host.shell("head -n 1 /boot/firmware/k3s-server.status.txt");
    assert!(headline.contains("No redundancy"), "{headline}");
    let realtime = "cd /proc/$(systemctl show --value --property=MainPID k3s-server)/task; \
        for id in *; do ionice -p $id 2>&1 | grep -q ^realtime && cat $id/comm; done | grep -v client-io | sort";
    assert_eq!(host.shell(realtime), "io-priority\nwal-filler\nwal-writer\n");
    assert!(writes_log_directly(host), "the unit's sandbox prevents direct writes");
    // These hosts have no SD card, so the script only reverts the changes that are recorded.
    let noted = "touch /root/queue; echo write $$ /root/queue >/run/k3s-server-board.card";
    let is_taken_back = "grep -qx $$ /root/queue";
    host.shell(&format!("set -e; {noted}; systemctl restart k3s-server; {is_taken_back}"));

    host.shell(&format!("set -e; {noted}; dpkg --remove k3s-server-board; {is_taken_back}"));
    assert_eq!(host.shell(realtime), "");
    assert_eq!(host.shell(SETTINGS), before);
    assert_eq!(host.value("kept"), "1");
}

/// Returns whether the server has a file of its log open for writing with `O_DIRECT`.
fn writes_log_directly(host: &Host) -> bool {
    use nix::fcntl::OFlag;

    host.put("direct", "1");
    let octal_flags = host.shell(&format!(
        "cd /proc/{}; for fd in $(find fd -lname '*/wal/*' -printf '%f ' 2>/dev/null); do \
         sed -n 's/^flags://p' fdinfo/$fd; done",
        host.main_pid()
    ));

    octal_flags
        .split_whitespace()
        .map(|octal| OFlag::from_bits_retain(i32::from_str_radix(octal, 8).unwrap()))
        .any(|flags| flags.contains(OFlag::O_DIRECT | OFlag::O_RDWR))
}
