//! The units' settings as the kernel has them, the processor's shares, and the shutdown.

use super::lab::{BOARD, Lab};

/// A shell line that changes to the daemon's cgroup.
const TO_CGROUP: &str = "cd /sys/fs/cgroup$(systemctl show --value -p ControlGroup k3s-server)";

pub fn limits_are_in_the_kernel(lab: &mut Lab) {
    for (line, expected) in [
        ("cat memory.max memory.swap.max cpu.weight pids.max", "402653184\n0\n500\n256"),
        ("cat /proc/$(systemctl show --value -p MainPID k3s-server)/oom_score_adj", "-900"),
        ("grep -o '\\[.*\\]' /sys/block/sda/queue/scheduler", "[mq-deadline]"),
        ("k3s-server status --details | grep -c 'USB card reader'", "1"),
        ("systemd-inhibit --list | grep -c k3s-server", "1"),
        ("journalctl -b -q -g 'inherited credential|ordering cycle|Unknown key' || :", ""),
    ] {
        assert_eq!(lab.shell(&format!("{TO_CGROUP}; {line}")), expected, "{line}");
    }
    // A reload makes systemd write the kubelet's limit again.
    lab.shell("systemctl daemon-reload");
    let is_limited = "test $(cat /sys/fs/cgroup/kubepods.slice/memory.max) -lt $((1500 << 20))";
    lab.board.until("root", is_limited);
}

pub fn writes_succeed_beside_busy_pods(lab: &mut Lab) {
    let spin = "sh -c 'for _ in 1 2 3 4 5 6 7 8; do while :; do :; done & done; wait'";
    let measure = |what| {
        lab.write_during(BOARD, || drop(lab.shell("sleep 15"))).assert_undisturbed(what);
    };
    measure("idle");
    lab.start_pod("busy", spin);
    measure("beside busy pods");
    lab.shell(&format!("systemd-run -q -u busy-k3s {spin}"));
    measure("beside busy pods and a busy K3s");
    let share = lab.shell(&format!(
        "{TO_CGROUP}; TIMEFORMAT=%P
         time timeout 10 sh -c 'echo 0 >cgroup.procs; while :; do :; done' || :
         systemctl stop busy busy-k3s"
    ));
    println!("a busy thread in the datastore's cgroup then gets {share} % of the core");
}

pub fn poweroff_stops_the_pods_and_leaves_a_clean_card(lab: &mut Lab) {
    // Like a real shim, this one outlives K3s, and has its container as a child.
    lab.shell(
        r#"echo 'trap "sleep 2; ip -br address >/boot/firmware/stopped; exit" TERM; : >/run/started
               while :; do sleep 1 & wait; done' >/run/container
           echo "exec -a containerd-shim bash -c 'sh /run/container; :' -address /run/k3s/containerd/" >/run/shim"#,
    );
    lab.start_pod("last", "-p DefaultDependencies=no bash /run/shim");
    lab.board.until("root", "test -e /run/started");

    lab.board.ssh("root", "k3s-server poweroff");

    lab.board.wait_until_off();
    assert!(lab.board.file("stopped").contains("10.89.0.2"), "the network stops after the pods");
    assert!(lab.board.is_root_clean());
}
