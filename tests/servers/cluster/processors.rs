//! Servers for different processors in one cluster. `make test-arm64` names the other program, with
//! its emulator, in `OTHER_PROGRAM`.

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

    // So each processor leads and follows, and opens what the other one has written.
    for shell in [Some(other), None] {
        for machine in &mut cluster.machines {
            load.goes_on(50);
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
