//! The Debian test image on two emulated boards. They are configured as on a PC, boot before the
//! router, join by name without DNS, lose their power, and boot again.
//!
//! This is one scenario, because each emulated boot takes minutes.

use std::thread;
use std::time::Duration;

use crate::emulated::{Board, Home};
use crate::files::project;
use crate::support::require;

/// The account that the operator enters in Raspberry Pi Imager.
const OWNER: &str = "owner";
/// The file for both cards, as an editor on Windows saves it.
const FILE: &str = "token: a-long-secret-text\r\ncluster-servers: [pi-1.local, pi-2.local]\r\n";
/// Longer than the 45 s after which NetworkManager gives up by default.
const ROUTER_IS_LATE: Duration = Duration::from_secs(60);
const ETCDCTL: &str = "etcdctl --endpoints=https://127.0.0.1:2379 --command-timeout=60s --dial-timeout=30s \
                       --cacert=/var/lib/k3s-server/tls/ca.crt --cert=/var/lib/k3s-server/tls/client.crt \
                       --key=/var/lib/k3s-server/tls/client.key";

/// Writes the files that Raspberry Pi Imager writes for a host name, an account and an SSH key.
fn customise(board: &Board, name: &str, key: &str) {
    let user_data = format!(
        "#cloud-config\nhostname: {name}\nmanage_etc_hosts: true\nusers:\n- name: {OWNER}\n  shell: /bin/bash\n  \
         lock_passwd: true\n  sudo: ALL=(ALL) NOPASSWD:ALL\n  ssh_authorized_keys: [\"{}\"]\n\
         ssh_pwauth: false\nruncmd:\n- [systemctl, enable, --now, ssh]\n",
        key.trim()
    );
    board.put_file("user-data", user_data);
    board.put_file("meta-data", "instance-id: from-imager\ndsmode: local\n");
}

/// A shell line for root, and a check of its output.
type ImageCheck = (&'static str, fn(&str) -> bool);

/// The properties that the image must have after every boot.
const IMAGE_CHECKS: &[ImageCheck] = &[
    ("findmnt -no OPTIONS /", |output| output.contains("noatime") && output.contains("commit=60")),
    // The root partition has grown to fill the card of 4 GiB. The size is in KiB.
    ("df --output=size / | tail -n 1", |output| {
        output.parse().is_ok_and(|kib: u64| kib > 3_300_000)
    }),
    ("cat /run/initramfs/fsck.log", |output| output.contains("rootfs: clean")),
    ("find /var/log/journal -type f 2>/dev/null; ls /run/log/journal/*/system.journal", |output| {
        output.lines().count() == 1
    }),
    ("echo $(uname -m) $(getconf PAGESIZE)", |output| {
        matches!(output, "aarch64 16384" | "x86_64 4096")
    }),
    ("bwrap --ro-bind / / restic version", |output| output.starts_with("restic 0.")),
    ("cat /proc/cmdline", |output| output.ends_with(" cgroup_enable=memory")),
    ("systemctl is-enabled fstrim.timer ssh.socket systemd-networkd", |output| {
        output == "enabled\ndisabled\ndisabled"
    }),
    ("systemctl show --value -p RuntimeWatchdogUSec", |output| output == "1min"),
    // Without a router, the wait for the network fails, and none of our units depends on it. On a
    // busy machine, cloud-init finishes its work but times out while exiting.
    (
        "systemctl --failed --no-legend list-units | grep -v -e NetworkManager-wait-online -e cloud-init-main",
        str::is_empty,
    ),
    ("journalctl -b -q -o cat -g 'ordering cycle|ip-config-unavailable' -n 3", str::is_empty),
    // The emulated board reaches no time server, and must start anyway.
    (
        "test -e /run/systemd/timesync/synchronized || echo no; systemctl is-active time-sync.target",
        |output| output == "no\nactive",
    ),
    ("systemctl show --value -p RestartMaxDelayUSec k3s-server", |output| output == "1min"),
    // cloud-init may have appended the name from Imager to the board's own.
    ("hostname; cat /etc/hostname; grep ^127.0.1.1 /etc/hosts", |output| {
        output.split_whitespace().take(4).eq(["pi-1", "pi-1", "127.0.1.1", "pi-1"])
    }),
    ("stat -c '%a %U %G' /etc/k3s/config.yaml", |output| output == "640 root k3s-server"),
    // `start` would join a run of the timer that has already seen the file.
    (
        "rm /boot/firmware/k3s-server.status.txt; systemctl restart k3s-server-report; cat /boot/firmware/*status.txt",
        |output| output.contains("server     active") && output.contains("addresses  10.89.0.1/24"),
    ),
    ("systemctl is-active k3s-server-name k3s-server-report.timer", |output| {
        output == "active\nactive"
    }),
];

/// Returns the checks that fail. The test reports them at its end, because a second run takes long.
fn failed_checks(board: &Board) -> Vec<String> {
    // Reaching multi-user.target shows that no setup wizard waits for input.
    board.until("root", "systemctl is-active multi-user.target");
    let output = IMAGE_CHECKS.iter().map(|(line, _)| board.ssh("root", line).1);
    let broken: Vec<_> = IMAGE_CHECKS
        .iter()
        .zip(output)
        .filter(|((_, holds), output)| !holds(output))
        .map(|((line, _), output)| format!("{line}: {output:?}"))
        .collect();
    println!("broken promises: {broken:#?}");
    broken
}

/// Connects two network namespaces by a bridge, as flannel does for pods, and pings between them.
fn carries_a_packet_between_pods(board: &Board) {
    let pods = "set -e; ip link add cni0 type bridge; ip address add 10.42.0.1/24 dev cni0; ip link set cni0 up
        for pod in 2 3; do
            ip netns add pod$pod; ip link add veth$pod type veth peer name eth0 netns pod$pod
            ip link set veth$pod master cni0 up
            ip -n pod$pod address add 10.42.0.$pod/24 dev eth0; ip -n pod$pod link set eth0 up
        done; udevadm settle";
    board.run("root", pods);
    let devices = board.until("root", "nmcli -t -f DEVICE,STATE device | grep -z veth3");
    for device in ["cni0", "veth2", "veth3"] {
        assert!(devices.contains(&format!("{device}:unmanaged")), "{devices}");
    }
    board.run("root", "ip netns exec pod2 ping -c 1 -w 60 10.42.0.3");
    let avahi = board.run("root", "journalctl -b -q -o cat -u avahi-daemon");
    assert!(avahi.contains("eth0.IPv4") && !avahi.contains("cni0"), "{avahi}");
}

/// Resets the board to the state of a stock card, and installs the package on the running system.
fn takes_the_package_while_it_runs(board: &Board) {
    let read = "runuser -u pi -- cat /boot/firmware/k3s-server.yaml";
    board.run(
        "root",
        "dpkg --purge k3s-server-board && umount /boot/firmware && mount /boot/firmware",
    );
    assert!(board.run("root", read).contains("token"), "as on a stock card");
    assert!(!board.run("root", "cat /boot/firmware/cmdline.txt").contains("cgroup"));
    let output = board.run("root", "dpkg --install /boot/firmware/board.deb");
    assert!(output.contains("Reboot this board"), "{output}");
    assert!(board.ssh("root", read).1.contains("Permission denied"), "at once");
    assert!(board.run("root", "cat /boot/firmware/cmdline.txt").ends_with(" cgroup_enable=memory"));
    board.run("root", "systemctl is-active k3s-server");
}

/// Returns the values that must differ between two hosts.
fn identity(board: &Board, account: &str) -> [String; 4] {
    [
        "cat /etc/machine-id",
        "sudo sed -n 's/.*\"node\": *\"\\([0-9a-f]*\\)\".*/\\1/p' /var/lib/k3s-server/node.json",
        "cut -d ' ' -f 2 /etc/ssh/ssh_host_ed25519_key.pub",
        "findmnt -no PARTUUID /",
    ]
    .map(|line| board.run(account, line))
}

fn can_be_reached_without_a_leader_and_hides_the_token(board: &Board) {
    board.until(OWNER, "systemctl show --value -p SubState k3s-server | grep -x start");
    assert_eq!(board.run(OWNER, "hostname"), "pi-2", "the name from Imager");
    assert!(!board.ssh(OWNER, "systemctl is-active multi-user.target").0);
    board.until(
        OWNER,
        "sudo systemctl start k3s-server-report; sudo grep 'waiting.*pi-1.local' /boot/firmware/k3s-server.status.txt",
    );
    for file in ["/boot/firmware/k3s-server.yaml", "/etc/k3s/config.yaml"] {
        let (read, output) = board.ssh(OWNER, &format!("cat {file}"));
        assert!(!read && output.contains("Permission denied"), "{file}: {output}");
    }
}

#[test]
#[ignore = "needs an image and QEMU: make test-image"]
fn flashed_cards_form_a_cluster_carry_pods_and_survive_a_power_cut() {
    let image = require::input("K3S_TEST_IMAGE");
    let mut home = Home::new(&image);
    let (mut first, mut second) = (home.flash(1), home.flash(2));
    first.put_file("k3s-server.yaml", format!("{FILE}node-name: pi-1\r\n"));
    first.put_file("authorized_keys", home.public_key());
    second.put_file("k3s-server.yaml", FILE);
    customise(&second, "pi-2", &home.public_key());

    second.plug();
    first.boot();
    second.boot();
    second.shows("dhcp4 (eth0): activation: beginning transaction (no timeout)");
    thread::sleep(ROUTER_IS_LATE);
    home.start_router();
    can_be_reached_without_a_leader_and_hides_the_token(&second);

    first.plug();
    first.shows("Started k3s-server.service");
    second.shows("Started k3s-server.service");
    assert!(
        first
            .until("root", "cat /boot/firmware/k3s-server.status.txt")
            .contains(crate::adopt::adopted().trim())
    );
    let mut broken = failed_checks(&first);
    carries_a_packet_between_pods(&first);
    let identities = [identity(&first, "root"), identity(&second, OWNER)];
    for (one, two) in identities[0].iter().zip(&identities[1]) {
        assert!(!one.is_empty() && one != two, "two cards of one image share {one:?}");
    }
    // The files of the first boot are synced. The last write relies only on the server's own fsync.
    first.run("root", "sync");
    second.run(OWNER, "sync");
    first.until("root", &format!("{ETCDCTL} put greeting hello"));
    first.power_cut();
    second.power_cut();

    assert!(!first.file("cmdline.txt").contains("resize"));
    // If both Imager and the configuration file set a name, `node-name` wins.
    customise(&first, "typed-into-imager", &home.public_key());
    let package = format!("target/deb/k3s-server-board_{}-1_all.deb", env!("CARGO_PKG_VERSION"));
    first.put_file("board.deb", std::fs::read(project(&package)).unwrap());
    first.boot();
    second.boot();
    second.shows("Started k3s-server.service");
    assert_eq!(
        second.until(OWNER, &format!("sudo {ETCDCTL} get greeting --print-value-only")),
        "hello"
    );
    assert_eq!(second.run(OWNER, "hostname"), "pi-2");
    assert_eq!(first.until(OWNER, "hostname"), "pi-1");
    broken.extend(failed_checks(&first));
    assert_eq!(identity(&second, OWNER), identities[1], "the same host");
    // cloud-init generates new SSH keys for a card that Imager has customised again.
    assert_eq!(identity(&first, "root")[..2], identities[0][..2], "the same host");
    takes_the_package_while_it_runs(&first);
    assert!(broken.is_empty(), "{broken:#?}");
}
