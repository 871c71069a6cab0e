//! `cluster-reset`: recovery after the loss of a majority of the cards.

use crate::cluster::ledger::Load;
use crate::support::cluster::{Cluster, members};
use crate::support::events::{EventId, assert_mentions};
use crate::support::fixes::quoted;
use crate::support::machine::CONFIGURATION;

#[test]
fn one_of_three_continues_alone_and_the_others_rejoin_on_one_command() {
    let mut cluster = Cluster::of(3, "");
    let load = Load::start(&cluster.machines);
    load.wait_for_writes(60);
    let ledger = load.stop();
    let at = cluster.followers()[0];
    // The surviving card has every acknowledged write.
    ledger.check(&cluster.machines[at]);
    for machine in &mut cluster.machines {
        machine.kill();
    }
    let survivor = &mut cluster.machines[at];
    survivor.configure("");
    survivor.start_with(&["--cluster-reset"]);
    let (status, output) = survivor.ended();
    assert_eq!(status, 0, "{output}");
    assert_mentions(&output, &["--cluster-reset"]);
    let command = quoted(&output, "k3s-server resolve-split").to_owned();
    survivor.start_with(&["--cluster-reset"]);
    let (status, output) = survivor.ended();
    assert_eq!(status, CONFIGURATION, "twice by mistake: {output}");
    println!("alone again in {:?}", survivor.up());
    assert_eq!(members(survivor).len(), 1);
    ledger.check(survivor);
    survivor.put("alone", "yes");
    // A notification has the other boards in its title, so the fix must name the survivor.
    survivor.wait_until("misses the others", |it| it.cli_status().has("server-away"));
    let fix = survivor.cli_status().condition("server-away").unwrap().remedy.clone();
    assert_mentions(&fix, &[&format!("`{command}` on {}", survivor.name)]);

    for other in cluster.followers_without(at) {
        cluster.machines[other].start();
        cluster.machines[other].wait_for(EventId::SplitCluster);
    }
    cluster.machines[at].run(&command.split(' ').skip(1).chain(["--yes"]).collect::<Vec<_>>());
    for other in cluster.followers_without(at) {
        cluster.machines[other].wait_for(EventId::RestoreFollowed);
    }
    cluster.settled(3);
    // A server learns of its own promotion later than the leader does.
    for machine in &mut cluster.machines {
        machine.ready();
    }
    cluster.all_have("alone", "yes");
    cluster.machines.iter().for_each(|machine| ledger.check(machine));
    cluster.serves("three again");
}
