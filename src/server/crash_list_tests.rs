//! Crash tests for a first start with `cluster-servers`. Both servers lose their power at a disk
//! step of one of them, and must then form exactly one cluster.

use super::*;

/// The steps up to which a server votes or stores its identity. A normal run tests all of them, and
/// a few of the later ones, which a bootstrap and a join without the list share.
const EARLY_STEPS: usize = 6;

fn listed(subnet: [u8; 2]) -> [Server; 2] {
    let [high, low] = subnet;
    let lines = format!(
        "token: a-long-random-text\ncluster-servers: [127.{high}.{low}.2, 127.{high}.{low}.1]\n"
    );
    [1, 2].map(|number| Server::new(FaultDisk::with_dir(Path::new(DIR)), subnet, number, &lines))
}

/// Runs both servers until they are members, or until a card has lost its power.
fn run(servers: &mut [Server; 2]) {
    let envs = servers.each_mut().map(Server::env);
    let has_failed = || servers.iter().any(|server| server.card.disk.has_failed());
    let runtime = runtime();
    let form = async {
        let both = tokio::try_join!(servers[0].settled(&envs[0]), servers[1].settled(&envs[1]));
        match both {
            _ if has_failed() => {}
            Ok((first, second)) => {
                check_cluster(&first.node, &["pi-1", "pi-2"]).await;
                assert!(write(&second.node, "formed").await.is_ok() || has_failed());
            }
            Err(error) => panic!("{error}"),
        }
    };
    let no_power = async {
        while !has_failed() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let either = futures_util::future::select(Box::pin(no_power), Box::pin(form));
    runtime.block_on(async { drop(within("the cluster", either).await) });
    runtime.shutdown_background();
}

fn crash(at: usize, subnet: [u8; 2], cut: Cut, crash_seed: u64) -> bool {
    let Cut::Step(step) = cut else { unreachable!("only steps are tested") };
    let mut servers = listed(subnet);
    servers[at].card.arm(Some(step));
    run(&mut servers);
    let has_struck = servers[at].card.disk.has_failed();
    servers.iter().for_each(|server| server.crash(crash_seed));
    let before = servers.each_ref().map(Server::identity);

    run(&mut servers);

    servers.iter().for_each(|server| server.card.disk.restart());
    let cluster = servers[0].identity().unwrap().cluster;
    for (server, before) in servers.iter().zip(before) {
        server.check_files();
        let mut identities = before.into_iter().chain(server.identity());
        assert!(identities.all(|identity| identity.cluster == cluster), "{cut:?} of server {at}");
    }
    has_struck
}

#[test]
fn listed_servers_crashed_at_every_durable_step_form_one_cluster() {
    let mut random = chance();
    let mut servers = listed(subnet());
    run(&mut servers);
    let early = &servers[1].card.steps()[..EARLY_STEPS];
    assert!(early.iter().any(|(_, path)| path.ends_with("first-server.new")), "{early:?}");
    for (at, server) in servers.iter().enumerate() {
        let mut cuts = steps(server.card.steps().len(), &mut random);
        let later = cuts.split_off(EARLY_STEPS);
        cuts.extend((0..3).fold(later, |later, _| share(later, &mut random)));
        let struck = all(&cuts, |subnet, cut, crash_seed| crash(at, subnet, cut, crash_seed));
        println!("server {at}: {struck} of {} cuts", cuts.len());
        assert!(cuts.len() / 2 <= struck, "{struck} of {}", cuts.len());
    }
}
