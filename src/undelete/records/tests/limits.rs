//! Tests that no content makes the recorder exceed a request, repeat a write or stop.
//! `Server::pass` checks the size of every write.

use k3s_server_base::testkit::Random;

use super::*;

fn custom_resource(server: &Server, namespace: &str, name: &str) -> String {
    let key = format!("/registry/example.com/reports/{namespace}/{name}");
    let metadata = json!({ "name": name, "namespace": namespace });
    let object = json!({ "apiVersion": "example.com/v1", "kind": "Report", "metadata": metadata });
    server.put(&key, object.to_string());
    key
}

fn workload_with_references(server: &Server, path: &str, count: u64, name_bytes: usize) -> String {
    let secrets = (0..count).map(|number| json!({ "name": format!("{number:0name_bytes$}") }));
    let spec = json!({ "template": { "spec": { "imagePullSecrets": Vec::from_iter(secrets) } } });
    server.create("statefulsets", path, json!({ "spec": spec }))
}

fn binding_with_subjects(server: &Server, namespace: &str, count: u64) -> String {
    let key = registry::key("rolebindings", namespace, "all");
    let subject =
        |number| json!({ "kind": "ServiceAccount", "namespace": format!("{number:063}") });
    let object = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": { "name": "all", "namespace": namespace },
        "subjects": Vec::from_iter((0..count).map(subject)),
    });
    server.put(&key, object.to_string());
    key
}

fn claim_with_volume(server: &Server, path: &str, volume_bytes: usize) -> String {
    let volume = path.replace('/', "-");
    server.put(&registry::key(registry::VOLUMES, "", &volume), vec![b'x'; volume_bytes]);
    server.create(CLAIMS, path, json!({ "spec": { "volumeName": volume } }))
}

fn recorded_objects(server: &Server) -> u64 {
    server.groups().iter().flat_map(DeletionGroup::parts).map(|part| part.objects).sum()
}

#[test]
fn object_with_any_number_of_references_gets_its_whole_record() {
    let mut server = Server::new();
    let namespace = "n".repeat(63);
    let workload = workload_with_references(&server, &format!("{namespace}/web"), 25_000, 8);
    server.delete_all(&[workload, binding_with_subjects(&server, "other", 12_000)]);

    assert_eq!(server.names(), ["web", "all"]);
    for group in server.groups() {
        assert!(server.records(&group)[0].1.value.len() > 400_000);
    }
}

#[test]
fn object_that_fills_a_request_by_itself_keeps_its_name() {
    let mut server = Server::new();
    let huge = server.create("configmaps", "shop/huge", sized(WRITE_LIMIT.bytes - 200));
    server.delete_all(&[huge, server.create("secrets", "shop/db", json!({}))]);

    let records = server.records(&server.groups()[0]);
    let sizes = records.iter().map(|(name, record)| (name.as_str(), record.value.is_empty()));
    assert_eq!(Vec::from_iter(sizes), [("huge", true), ("db", false)]);
}

#[test]
fn large_summaries_without_an_age_get_one_in_several_writes() {
    let mut server = Server::new();
    for id in 0..60 {
        // Release 0.12.0 has stored summaries of up to 2 MiB.
        let count = if id == 0 { 18_000 } else { 400 };
        let needs =
            (0..count).map(|number| format!("/registry/secrets/scan/{number:080}")).collect();
        let deletion = Deletion { namespace: "scan".to_owned(), id, needs, ..Deletion::default() };
        server.apply(&TxnRequest { success: vec![deletion.storing()], ..TxnRequest::default() });
    }

    assert!(server.pass(HOUR) > 1);
    assert_eq!(server.pass(HOUR), 0);
    let groups = server.groups();
    let ages = groups.iter().flat_map(DeletionGroup::parts).filter_map(|part| part.kept_since);
    assert_eq!(ages.count(), 60);
}

#[test]
fn deletion_with_more_claims_than_a_write_has_requests_is_recorded_and_erased() {
    let mut server = Server::new();
    let mut keys = vec![server.create("secrets", "ci/password", json!({}))];
    for number in 0..300 {
        let claim = json!({ "spec": { "volumeName": format!("pv-{number}") } });
        keys.push(server.create(CLAIMS, &format!("ci/run-{number}"), claim));
    }
    let volume_keys = |server: &Server| {
        let mut count = 0;
        let view = server.store.read().unwrap();
        objects::each_stored(&view, "/k3s-server/volume-deletions/", &mut |_| count += 1).unwrap();
        count
    };

    server.delete_all(&keys);
    assert_eq!((recorded_objects(&server), volume_keys(&server)), (301, 300));

    server.pass(31 * DAY);
    assert_eq!((server.stored_bytes(), volume_keys(&server)), (0, 0));
}

#[test]
fn write_that_the_server_always_refuses_is_given_up() {
    let mut server = Server::new();
    server.delete(&server.create("secrets", "shop/refused", json!({})));
    server.deliver_deletions();

    let mut attempts = 0;
    while !server.recorder.backlog.is_empty() {
        let store = server.store.read().unwrap();
        let step = server.recorder.next_step(&DatastoreView::new(&store), &server.state).unwrap();
        if let Step::Write(_) = step {
            server.recorder.refused();
            attempts += 1;
        }
        assert!(attempts < 20);
    }

    server.delete_all(&[server.create("secrets", "shop/next", json!({}))]);
    assert_eq!(server.names(), ["next"]);
    assert!(server.groups()[0].first().is_incomplete);
}

/// Deletes random objects with extreme counts and lengths, at extreme times.
#[test]
fn every_deletion_gets_one_record_whatever_its_content_and_its_time() {
    const COUNTS: [u64; 4] = [0, 1, 501, 9_000];
    const TIMES: [i64; 5] = [i64::MIN / 4, -1, 0, 1_800_000_000, i64::MAX / 2];
    fn one_of<T: Copy>(random: &mut Random, values: &[T]) -> T {
        values[usize::try_from(random.below(values.len() as u64)).unwrap()]
    }

    for seed in 0..4 {
        let mut random = Random::new(seed);
        let mut server = Server::new();
        for round in 0..6 {
            let namespace = format!("{round:063}");
            let path = |name: u64| format!("{namespace}/{name}");
            let count = one_of(&mut random, &COUNTS);
            let keys = match random.below(4) {
                0 => vec![workload_with_references(&server, &path(0), count, 120)],
                1 => vec![binding_with_subjects(&server, &namespace, count)],
                2 => (0..7).map(|name| claim_with_volume(&server, &path(name), 250_000)).collect(),
                _ => (0..140)
                    .map(|name| custom_resource(&server, &namespace, &format!("{name:0253}")))
                    .collect(),
            };

            let seconds = one_of(&mut random, &TIMES);
            server.state.now = Now { seconds, is_synchronized: random.percent(50) };
            server.delete_all(&keys);

            let groups = server.groups();
            let parts = groups.iter().flat_map(DeletionGroup::parts);
            let recorded: u64 =
                parts.filter(|it| it.namespace == namespace).map(|it| it.objects).sum();
            assert_eq!(recorded, keys.len() as u64, "seed {seed}, round {round}");
            server.pass(HOUR);
        }
    }
}
