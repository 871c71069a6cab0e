//! Backups of a volume under the agent's unit, and a card that refuses writes.

use std::fs;
use std::process::Command;
use std::time::Instant;

use k3s_server::k3s::objects::schema::{NamedField, PersistentVolume};
use k3s_server::k3s::objects::{Object as _, stored};
use prost::Message as _;

use super::lab::{BOARD, Lab, PEERS};
use super::memory::all_but;
use crate::emulated::LONG;
use crate::support::machine::program;
use crate::support::process::{CommandResult, Process};
use crate::support::wait::{until, until_within};

const VOLUME: &str = "/var/lib/rancher/k3s/storage/pvc-1";

/// Creates an empty volume on the board and turns backups on, unless an earlier step has.
fn enable_backups(lab: &mut Lab) {
    if lab.dir(PEERS[0]).join("store").exists() {
        return;
    }
    lab.shell(&format!("mkdir -p {VOLUME}; echo 1 >{VOLUME}/small"));
    let mut volume = PersistentVolume::read(stored::VOLUME).unwrap();
    "pvc-1".clone_into(&mut volume.metadata.name);
    let provisioner = ("pv.kubernetes.io/provisioned-by".into(), "rancher.io/local-path".into());
    volume.metadata.annotations.extend([provisioner]);
    volume.spec.source.local = Some(NamedField { name: VOLUME.to_owned() });
    let mut value = b"k8s\0".to_vec();
    prost::encoding::bytes::encode(2, &volume.encode_to_vec(), &mut value);
    lab.put(&format!("{}pvc-1", PersistentVolume::PREFIX), value);
    lab.put("/registry/minions/pi-2", stored::NODE.to_vec());
    CommandResult::of(&mut lab.program(PEERS[0], &["volume", "enable"])).done();
    for dir in PEERS.map(|number| lab.dir(number)) {
        let settings = dir.join("run/volume-store");
        until("the store's settings", || settings.exists());
        fs::create_dir(dir.join("store")).unwrap();
        // The store leaves a fifth of its file system free, which this machine's disk may lack.
        let script = r#"mount -t tmpfs -o size=8G store "$2"; exec "$0" volume store "$@""#;
        let mut store = Command::new("unshare");
        store.args(["--mount", "sh", "-ec", script]).arg(program().get_program());
        store.arg(settings).arg(dir.join("store"));
        lab.processes.push(Process::start(&mut store, &dir.join("store.log")));
    }
    back_up(lab);
}

fn back_up(lab: &Lab) {
    let began = Instant::now();
    let log = lab.dir(PEERS[0]).join("backup.log");
    let mut command = Process::start(&mut lab.program(PEERS[0], &["volume", "backup"]), &log);
    until_within(LONG, "the backup ends", || command.has_ended());
    assert!(command.ended().success(), "{}", command.printed());
    println!("the backup took {:.0?}", began.elapsed());
}

pub fn backup_succeeds_at_its_memory_limit(lab: &mut Lab) {
    enable_backups(lab);
    // An emulated core would need minutes for a file that is larger than the limit. So the unit
    // first fills most of its limit with the page cache of a sparse file, as a large volume would.
    lab.shell(&format!(
        r#"yes | dd of={VOLUME}/large bs=1M count=16 iflag=fullblock oflag=direct
           truncate -s 490M /var/ballast
           mkdir -p /run/systemd/system/k3s-server-volume-agent.service.d; cd $_
           cat >ballast.conf <<'END'
[Service]
MemorySwapMax=0
ExecStartPre=dd if=/var/ballast of=/dev/null bs=1M
ExecStopPost=sh -c 'cat /sys/fs/cgroup$$(cut -d : -f 3 /proc/self/cgroup)/memory.events >>/run/events'
END
           systemctl stop k3s-server-volume-agent; systemctl daemon-reload"#
    ));
    lab.start_pod("large", &format!("-p Type=notify load hold {}", all_but(800)));

    lab.write_during(BOARD, || back_up(lab)).assert_undisturbed("during the backup");

    lab.assert_running("large app fake-k3s");
    lab.shell(&format!(
        "systemctl stop large k3s-server-volume-agent; cat /run/events
         grep '^high [1-9]' /run/events; test -z \"$(grep '^oom_kill [1-9]' /run/events)\"
         rm -r /var/ballast {VOLUME}/large /run/systemd/system/k3s-server-volume-agent.service.d
         systemctl daemon-reload"
    ));
}

pub fn backup_progresses_on_a_busy_card(lab: &mut Lab) {
    enable_backups(lab);
    lab.shell(&format!("head -c 16M /dev/urandom >{VOLUME}/table; sync"));
    let read = "while :; do dd if=/dev/sda of=/dev/null bs=1M iflag=direct; done";
    lab.start_pod("readers", &format!("sh -c '{read} & {read}'"));
    lab.start_pod("query", &format!("-p StandardOutput=file:/run/waits load query {VOLUME}/table"));

    // The readers end only after the backup.
    lab.write_during(BOARD, || back_up(lab)).assert_undisturbed("on a busy card");

    let longest = lab.shell("systemctl stop readers query; sort -n /run/waits | tail -n 1");
    println!("an app that reads the same file waited at most {longest} s");
    // In the idle class it waited until the readers ended, so this limit is no measure of speed.
    assert!(longest.parse::<f64>().unwrap() < 5.0);
}

pub fn write_errors_are_reported_by_the_other_servers(lab: &mut Lab) {
    lab.make_leader(PEERS[0]);
    let writes = lab.write_during(PEERS[0], || {
        lab.board.refuse_writes();
        lab.wait_for_condition("server-away", "storage failed");
    });
    writes.assert_undisturbed("through the leader");
    lab.kv(PEERS[0]).put("meanwhile", "written").unwrap();

    lab.board.power_cut();
    lab.board.boot();

    lab.board.shows("Started k3s-server.service");
    lab.board.until("root", "systemctl is-active multi-user.target");
    lab.wait_for_three_voters();
    assert_eq!(lab.kv(BOARD).value("meanwhile").unwrap(), "written");
}
