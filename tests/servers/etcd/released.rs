//! Opens data directories that earlier releases wrote.
//!
//! `tests/released/` holds them, packed with `tar -S` and without the files that a start creates
//! again (certificates, token and ballast).

use std::path::Path;
use std::process::Command;

use etcd_client::{Client, Error, GetOptions, KeyValue};

use crate::support::Options;
use crate::support::machine::Machine;

const MAPS: &str = "/registry/configmaps/shop/c";

fn unpack(release: &str, into: &Path) {
    let packed = format!("{}/tests/released/{release}.tar.gz", env!("CARGO_MANIFEST_DIR"));
    std::fs::create_dir(into).unwrap();
    let status = Command::new("tar").args(["-xzf", &packed, "-C"]).arg(into).status().unwrap();
    assert!(status.success());
}

async fn get(client: &mut Client, key: &str, options: GetOptions) -> Result<Vec<KeyValue>, Error> {
    Ok(client.get(key, Some(options)).await?.take_kvs())
}

fn texts(kvs: &[KeyValue]) -> Vec<(&str, &str, i64)> {
    kvs.iter().map(|kv| (kv.key_str().unwrap(), kv.value_str().unwrap(), kv.version())).collect()
}

/// The server was stopped at revision 36, restarted, and killed at revision 48, so the data is
/// partly in the state file and partly in the log. `value n` was written to map `n % 10`, for n
/// from 1 to 40.
#[test]
fn data_of_release_0_1_0_that_was_killed_opens_whole() {
    let mut ours = Machine::like_etcd(&Options::default());
    unpack("0.1.0", ours.db_dir());
    ours.up();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut client = Client::connect([ours.endpoint().url()], None).await.unwrap();
        let maps = |at| GetOptions::new().with_prefix().with_revision(at);

        let now = get(&mut client, MAPS, maps(0)).await.unwrap();
        // Map 3 was deleted.
        let expected: Vec<_> = (30..40)
            .map(|n| if n == 30 { 40 } else { n })
            .filter(|n| *n != 33)
            .map(|n| (format!("{MAPS}{}", n % 10), format!("value {n}")))
            .collect();
        let expected: Vec<_> =
            expected.iter().map(|(key, value)| (key.as_str(), value.as_str(), 4)).collect();
        assert_eq!(texts(&now), expected);

        let before = get(&mut client, MAPS, maps(25)).await.unwrap();
        assert_eq!(
            texts(&before)[3..5],
            [
                ("/registry/configmaps/shop/c3", "value 23", 3),
                ("/registry/configmaps/shop/c4", "value 24", 3),
            ]
        );
        let compacted = get(&mut client, MAPS, maps(19)).await.unwrap_err().to_string();
        assert!(compacted.contains("required revision has been compacted"), "{compacted}");

        let others = get(&mut client, "a", GetOptions::new().with_from_key()).await.unwrap();
        let large = "x".repeat(20_000);
        let last = "written when the power went";
        assert_eq!(texts(&others), [("empty", "", 1), ("large", &large, 1), ("last", last, 1)]);

        let lease = &get(&mut client, "/registry/leases/pi-1", GetOptions::new()).await.unwrap()[0];
        let leases = client.leases().await.unwrap();
        assert_eq!(leases.leases().iter().map(|one| one.id()).collect::<Vec<_>>(), [lease.lease()]);
        let reply = client.put("next", "1", None).await.unwrap();
        assert_eq!(reply.header().unwrap().revision(), 49);
    });
}
