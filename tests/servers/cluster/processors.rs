//! A cluster of servers built for different CPU architectures. `make test-arm64` puts the other
//! binary and its emulator in `OTHER_PROGRAM`.

use crate::cluster::ledger::Load;
use crate::support::cluster::Cluster;
use crate::support::require;

#[test]
#[ignore = "needs a binary for another processor: make test-arm64"]
fn each_server_changes_its_processor_and_back_under_writes() {
    let other = require::input("OTHER_PROGRAM");
    let other: &str = format!("exec {} \"$@\"", other.display()).leak();
    let mut cluster = Cluster::of(3, "");
    let load = Load::start(&cluster.machines);

    // Each architecture leads, follows, and opens files that the other one wrote.
    for shell in [Some(other), None] {
        for machine in &mut cluster.machines {
            load.wait_for_writes(50);
            machine.stop();
            machine.shell = shell;
            machine.up();
        }
    }

    let ledger = load.stop();
    cluster.settled(3);
    for machine in &cluster.machines {
        ledger.check(machine);
    }
}
