//! Pods that leak memory, and pods that the reserve must not harm. Sizes are in MiB.

use super::lab::{BOARD, Lab, PEERS, Writes};
use crate::support::wait::until;

const LIMIT: &str = "/sys/fs/cgroup/kubepods.slice/memory.max";

/// Returns a shell expression for the size of a pod that leaves this much available.
pub fn all_but(mib: u32) -> String {
    format!("$(awk '/MemAvailable/ {{ print int($2 / 1024) - {mib} }}' /proc/meminfo)")
}

fn wait_for_reserve(lab: &Lab, state: &str) {
    lab.board.until("root", &format!("grep '\"{state}\"' /run/k3s-server-memory/state"));
}

/// Lets a pod leak until the kernel kills it, and prints what the kernel and the fake K3s saw.
fn leak(lab: &Lab, pod: &str, per_second: u32) -> Writes {
    // The restart brings the heap back from zram, so that all runs start alike.
    lab.shell("systemctl restart fake-k3s; dmesg --clear; : >/run/pauses");
    let writes = lab.write_during(BOARD, || {
        lab.start_pod(pod, &format!("--wait load leak {} {per_second} || :", all_but(250)));
    });
    let seen = lab.shell(
        "echo killed: $(dmesg | grep -o 'task_memcg=[^,]*\\|anon-rss:[1-9][0-9]*kB' | sed 's,.*/,,')
         echo longest pauses of the fake K3s: $(sort -rn /run/pauses | head -n 3)",
    );
    println!("{seen}");
    writes
}

pub fn leak_is_killed_and_reported(lab: &mut Lab) {
    for (pod, leader, per_second) in [("quick", PEERS[0], 1000), ("slow", BOARD, 8)] {
        lab.make_leader(leader);
        leak(lab, pod, per_second).assert_undisturbed(&format!("{pod} leak, led by pi-{leader}"));
        lab.wait_for_condition("out-of-memory", &format!("home/{pod}"));
        lab.assert_running("app fake-k3s");
    }
    lab.make_leader(PEERS[0]);
}

pub fn page_cache_and_own_limits_kill_no_other_pod(lab: &mut Lab) {
    wait_for_reserve(lab, "kept");
    lab.start_pod("large", &format!("-p Type=notify load hold {}", all_but(230)));
    let bulk = "sh -ec 'dd if=/dev/zero of=/var/bulk bs=1M count=400; cat /var/bulk; rm /var/bulk'";
    let writes = lab.write_during(BOARD, || {
        lab.start_pod("cache", &format!("--wait -p StandardOutput=null {bulk}"));
        // Like an image pull, this takes memory and writes outside of the pods' cgroup.
        lab.shell("systemd-run -q -u pull -p Type=notify load hold 100");
        lab.shell(&format!("{bulk} >/dev/null; systemctl stop pull; fallocate -l 200M /var/own"));
        lab.start_pod("thrash", "-p MemoryMax=30M load run /var/own 10; sleep 10");
        lab.shell("systemctl stop thrash; rm /var/own");
        lab.start_pod("limited", "--wait -p MemoryMax=30M load leak 0 10 || sleep 5");
    });
    println!("bulk I/O on a full board: {writes}");
    lab.assert_running("large app fake-k3s");
    assert!(!lab.status().has("out-of-memory"));
    lab.shell("systemctl stop large");
}

pub fn full_board_and_operators_settings_turn_the_reserve_off(lab: &mut Lab) {
    let assert_kubelets_limit = || {
        let of_kubelet = lab.shell("systemctl show --value -p MemoryMax kubepods.slice");
        assert_eq!(lab.shell(&format!("cat {LIMIT}")), of_kubelet);
    };
    let type_fix = |text: &str| {
        let fix = lab.wait_for_condition("memory-unreserved", text).remedy;
        lab.shell(fix.split('`').nth(1).unwrap());
    };
    // Without its files in /run, the unit starts as after an upgrade or a reboot.
    let first_start = "systemctl stop k3s-server-memory; rm -r /run/k3s-server-memory
        systemctl start k3s-server-memory";
    wait_for_reserve(lab, "kept");
    // Together with the app's 100 MiB, this pod exceeds the limit.
    let size = lab.shell(&format!("echo $(($(cat {LIMIT}) / 1048576 - 100))"));
    let start_full_pod = || lab.start_pod("full", &format!("-p Type=notify load hold {size}"));
    lab.shell("systemctl stop k3s-server-memory");
    assert_kubelets_limit();
    start_full_pod();
    lab.shell(first_start);
    wait_for_reserve(lab, "too-full");
    lab.shell(&format!("systemctl is-active full; systemctl stop full; {first_start}"));
    wait_for_reserve(lab, "too-full");
    start_full_pod();
    lab.shell("systemctl stop full");
    type_fix("needed");
    until("the notice ends", || !lab.status().has("memory-unreserved"));

    lab.shell("systemctl set-property --runtime kubepods.slice MemoryMax=1900M");
    wait_for_reserve(lab, "left-to-kubelet");
    assert_kubelets_limit();
    lab.shell(
        "total=$(awk '/MemTotal/ { print $2 }' /proc/meminfo)
         systemctl set-property --runtime kubepods.slice MemoryMax=${total}K",
    );
    wait_for_reserve(lab, "kept");

    lab.shell("echo 'memory-reserve: 0' >>/etc/k3s/config.yaml");
    wait_for_reserve(lab, "turned-off");
    assert_kubelets_limit();
    lab.shell("sed -i /memory-reserve/d /etc/k3s/config.yaml; systemctl stop k3s-server-memory");
    type_fix("not running");
    wait_for_reserve(lab, "kept");
}

/// Measures a slow leak on the leader with other protections than ours. It also works with a
/// package that has no reserve.
pub fn compare_candidates(lab: &mut Lab) {
    const TTL: &str = "/sys/kernel/mm/lru_gen/min_ttl_ms";
    let set = |unit: &str, value: &str| format!("systemctl set-property --runtime {unit} {value}");
    let reset = [
        "systemctl stop k3s-server-memory || :".to_owned(),
        set("system.slice", "MemoryMin=0"),
        set("kubepods.slice", "MemoryMax=infinity"),
        format!("echo 0 >{TTL}"),
    ];
    for (candidate, script) in [
        ("nothing", String::new()),
        ("MemoryMin=256M", set("system.slice", "MemoryMin=256M")),
        ("min_ttl_ms=1000", format!("echo 1000 >{TTL}")),
        ("a fixed reservation of 256 MiB", set("kubepods.slice", "MemoryMax=1716M")),
        ("a fixed reservation of 900 MiB", set("kubepods.slice", "MemoryMax=1072M")),
    ] {
        lab.shell(&format!("{}\n{script}", reset.join("\n")));
        lab.make_leader(BOARD);
        println!("{candidate}: {}", leak(lab, "leak", 8));
    }
    lab.shell(&format!("{}\nsystemctl start k3s-server-memory || :", reset.join("\n")));
}
