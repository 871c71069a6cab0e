//! Old revisions are compacted on request or by auto-compaction, and not earlier.

use std::time::Duration;

use etcd_client::{Client, Error, GetOptions};

use crate::support::{Options, Subject};

/// Returns the value of a key at a revision.
async fn at(client: &Client, key: &str, revision: i64) -> Result<String, Error> {
    let wanted = GetOptions::new().with_revision(revision);
    let found = client.clone().get(key, Some(wanted)).await?;
    Ok(found.kvs().first().map_or("nothing", |kv| kv.value_str().unwrap()).to_owned())
}

fn is_gone(found: &Result<String, Error>) -> bool {
    match found {
        Ok(_) => false,
        Err(error) => {
            assert!(error.to_string().contains("has been compacted"), "{error}");
            true
        }
    }
}

async fn until_gone(client: &Client, key: &str, revision: i64) {
    while !is_gone(&at(client, key, revision).await) {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Writes `rounds` values to each of the keys, a revision each. Returns the last revision.
async fn write(client: &Client, keys: usize, rounds: usize) -> i64 {
    let writers = (0..keys).map(|key| {
        let mut client = client.clone();
        tokio::spawn(async move {
            for round in 0..rounds {
                client.put(format!("k{key}"), format!("{round}"), None).await.unwrap();
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    client.clone().get("k0", None).await.unwrap().header().unwrap().revision()
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_continues_after_the_client_cancels() {
    let subject = Subject::start(&Options::default());
    let client = Client::connect([subject.endpoint().url()], None).await.unwrap();
    let newest = write(&client, 50, 100).await;
    let refused = client.clone().compact(newest + 1, None).await.unwrap_err();
    assert!(refused.to_string().contains("is a future revision"), "{refused}");
    assert!(!is_gone(&at(&client, "k0", 2).await), "a refused compaction must compact nothing");

    let mut later = newest;
    // On a busy machine the client may cancel before the server has received the request.
    while !is_gone(&at(&client, "k0", newest - 2).await) {
        let mut cancelling_client = client.clone();
        let compaction = cancelling_client.compact(newest - 1, None);
        drop(tokio::time::timeout(Duration::from_millis(5), compaction).await);
        later = write(&client, 50, 2).await;
    }
    assert_eq!(at(&client, "k0", newest).await.unwrap(), "99");

    client.clone().compact(later, None).await.unwrap();
    assert!(is_gone(&at(&client, "k0", later - 1).await));
    let refused = client.clone().compact(later, None).await.unwrap_err();
    assert!(refused.to_string().contains("has been compacted"), "{refused}");
    for key in 0..50 {
        assert_eq!(at(&client, &format!("k{key}"), 0).await.unwrap(), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn periodic_auto_compaction_removes_old_revisions() {
    let settings = ["auto-compaction-mode=periodic", "auto-compaction-retention=1s"];
    let etcd_settings = settings.map(str::to_owned).to_vec();
    let subject = Subject::start(&Options { etcd_settings, ..Options::default() });
    let client = Client::connect([subject.endpoint().url()], None).await.unwrap();
    let old = write(&client, 1, 5).await;
    until_gone(&client, "k0", old - 1).await;
    assert_eq!(at(&client, "k0", 0).await.unwrap(), "4");
}
