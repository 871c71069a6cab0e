//! Tests of waiting for memory, of cancellation, and of closing stalled connections. `core` tests
//! the limits themselves.

use std::future::Future;
use std::pin::pin;
use std::task::Poll;

use futures_util::poll;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::server::Connected as _;

use super::*;
use crate::etcd::connection::TrackedConnection;
use crate::etcd::intake::Intake;
use k3s_server_base::env::host;

const LIMITS: Limits = Limits { total: 64 << 10, account: 16 << 10, account_min: 0 };

fn budget() -> Budget {
    Budget::with_limits(host::env().clock, LIMITS, true)
}

async fn take(account: &Account, bytes: u64) -> Permit {
    account.reserve(bytes, None).await.unwrap()
}

async fn waits(future: impl Future) -> bool {
    poll!(pin!(future)).is_pending()
}

fn soon(budget: &Budget, seconds: u64) -> Option<Instant> {
    Some(budget.0.clock.now() + Duration::from_secs(seconds))
}

#[tokio::test]
async fn reservation_waits_until_memory_is_released() {
    let budget = budget();
    let account = budget.open();
    let first = take(&account, 16 << 10).await;
    let mut second = Box::pin(account.reserve(1 << 10, None));
    assert!(poll!(&mut second).is_pending());

    drop(first);

    let second = second.await.unwrap();
    assert_eq!(budget.used(), 1 << 10);
    drop(second);
    assert_eq!(budget.used(), 0);
}

#[tokio::test(start_paused = true)]
async fn wait_ends_with_its_deadline() {
    let budget = budget();
    let account = budget.open();
    let held = take(&account, 16 << 10).await;

    let refused = account.reserve(1, soon(&budget, 7)).await;

    assert_eq!(refused.map(drop), Err(EtcdError::TooManyRequests));
    drop(held);
    assert!(account.reserve(1, soon(&budget, 7)).await.is_ok());
    assert_eq!(budget.used(), 0);
}

#[tokio::test]
async fn cancelled_wait_releases_its_reservation_even_if_just_granted() {
    let budget = budget();
    let account = budget.open();
    let first = take(&account, 16 << 10).await;
    assert!(waits(account.reserve(4, None)).await);
    assert!(budget.lock().waiting.is_empty());

    let mut granted = Box::pin(account.reserve(5, None));
    assert!(poll!(&mut granted).is_pending());
    drop(first);
    assert_eq!(budget.used(), 5);
    drop(granted);
    assert_eq!(budget.used(), 0);
}

#[tokio::test]
async fn all_waiting_calls_fail_when_the_server_stops() {
    let budget = budget();
    let account = budget.open();
    let _held = take(&account, 16 << 10).await;
    let mut waiting = Box::pin(account.reserve(1, None));
    assert!(poll!(&mut waiting).is_pending());

    budget.close();

    assert_eq!(waiting.await.map(drop), Err(EtcdError::Stopped));
    assert_eq!(budget.open().reserve(1, None).await.map(drop), Err(EtcdError::Stopped));
}

#[tokio::test]
async fn settled_permit_releases_its_surplus_and_is_charged_for_a_shortfall() {
    let budget = budget();
    let account = budget.open();
    let mut permit = take(&account, 10 << 10).await;
    permit.settle(1 << 10);
    assert_eq!(budget.used(), 1 << 10);
    permit.settle(20 << 10);
    assert!(waits(account.reserve(1, None)).await);
    assert!(!permit.grow(30 << 10) || matches!(permit.hold, Some(Hold::Large)));
    drop(permit);
    assert_eq!(budget.used(), 0);
}

/// Returns an in-memory connection: the client's end, and the server's end.
fn connection(
    budget: &Budget,
) -> (tokio::io::DuplexStream, TrackedConnection<tokio::io::DuplexStream>) {
    let (far, near) = tokio::io::duplex(1 << 20);
    let request_accounts = Intake::new(&host::env().clock).open();
    (far, TrackedConnection::new(near, budget.open(), request_accounts))
}

/// Reserves as much memory as the account can get.
async fn hog(account: &Account) -> Vec<Permit> {
    let mut permits = Vec::new();
    while let Poll::Ready(permit) = poll!(pin!(account.reserve(4 << 10, None))) {
        permits.push(permit.unwrap());
    }
    permits
}

#[tokio::test(start_paused = true)]
async fn stalled_connection_is_closed_only_when_others_wait() {
    let budget = budget();
    let mut deaf = Vec::new();
    for _ in 0..5 {
        let (far, mut near) = connection(&budget);
        let permits = hog(&near.connect_info().account).await;
        deaf.push(tokio::spawn(async move {
            // Closing the connection drops its responses.
            let error = near.read_u8().await.unwrap_err();
            drop((permits, far));
            error.kind()
        }));
    }
    let (far, mut near) = connection(&budget);
    let slow = tokio::spawn(async move {
        let _held = take(&near.connect_info().account, 1).await;
        loop {
            tokio::select! {
                ended = near.read_u8() => return ended,
                () = tokio::time::sleep(STALLED / 2) => near.write_all(&[0; 4 << 10]).await.unwrap(),
            }
        }
    });
    tokio::time::sleep(STALLED * 3).await;
    assert!(deaf.iter().all(|one| !one.is_finished()), "no other connection was waiting");

    let start = budget.0.clock.now();
    let got = budget.open().reserve(16 << 10, soon(&budget, 7)).await;

    assert!(got.is_ok());
    let waited = budget.0.clock.now() - start;
    assert!(waited <= STALL_CHECK_INTERVAL * 2, "{waited:?}");
    for one in deaf {
        assert_eq!(one.await.unwrap(), std::io::ErrorKind::ConnectionAborted);
    }
    assert!(!slow.is_finished(), "a slow client does not count as stalled");
    slow.abort();
    drop(far);
}

/// The time that a connection has waited for memory must not count as time in which it failed to
/// read.
#[tokio::test(start_paused = true)]
async fn waiting_for_memory_does_not_count_as_stalling() {
    let budget = budget();
    let (_far, mut near) = connection(&budget);
    let account = near.connect_info().account;
    let first = budget.open();
    let held = hog(&first).await;
    let others: Vec<Account> = (0..8).map(|_| budget.open()).collect();
    let mut theirs = Vec::new();
    for other in &others {
        theirs.push(hog(other).await);
    }
    // Two reservations are granted together, so that neither is the connection's only one.
    let mut waits = [4 << 10, 4 << 10].map(|bytes| Box::pin(account.reserve(bytes, None)));
    for wait in &mut waits {
        assert!(poll!(wait).is_pending());
    }
    tokio::time::sleep(STALLED * 2).await;

    drop((held, theirs));
    budget.close_stalled();

    for wait in waits {
        wait.await.unwrap();
    }
    assert!(poll!(pin!(near.read_u8())).is_pending());
}

#[tokio::test(start_paused = true)]
async fn connection_with_an_unread_large_response_is_closed_when_another_waits() {
    let budget = budget();
    let (_far, mut near) = connection(&budget);
    let large = take(&near.connect_info().account, 17 << 10).await;
    let deaf = tokio::spawn(async move {
        let error = near.read_u8().await.unwrap_err();
        drop(large);
        error.kind()
    });

    let got = budget.open().reserve(17 << 10, soon(&budget, 7)).await;

    assert!(got.is_ok());
    assert_eq!(deaf.await.unwrap(), std::io::ErrorKind::ConnectionAborted);
}

/// A connection that waits only for its own responses harms no other client.
#[tokio::test(start_paused = true)]
async fn connection_that_blocks_only_itself_stays_open() {
    let budget = budget();
    let (_far, mut near) = connection(&budget);
    let account = near.connect_info().account;
    let _permits = hog(&account).await;
    let refused = account.reserve(1, soon(&budget, 60)).await;
    assert_eq!(refused.map(drop), Err(EtcdError::TooManyRequests));
    assert!(waits(near.read_u8()).await);
}

#[tokio::test]
async fn stopping_the_server_closes_every_connection() {
    let budget = budget();
    let (_far, mut near) = connection(&budget);
    budget.end_connections();
    assert!(near.read_u8().await.is_err());
}
