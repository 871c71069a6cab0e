//! Tests of proposals that the log or a member could not take.

use pb::request_op::Request;

use super::*;

fn put_of(bytes: usize) -> Command {
    put("a", &"x".repeat(bytes))
}

fn nested(depth: usize) -> Command {
    let mut transaction = pb::TxnRequest::default();
    for _ in 0..depth {
        let inner = pb::RequestOp { request: Some(Request::RequestTxn(transaction)) };
        transaction = pb::TxnRequest { success: vec![inner], ..pb::TxnRequest::default() };
    }
    Command::Txn(transaction)
}

#[tokio::test(start_paused = true)]
async fn largest_command_is_applied_and_any_other_is_an_error_for_its_caller() {
    let cluster = Cluster::of(3, 31).await;
    let leader = cluster.until_leader(|_| true).await;

    for member in [leader, cluster.others(leader)[0]] {
        let node = &cluster.boards[&member].node;
        let propose = async |command| node.propose(command, deadline(secs(10))).await.map(drop);

        let too_much = node.wal().payload_bytes_max();
        let Err(ProposeError::TooLarge { found, expected }) = propose(put_of(too_much)).await
        else {
            panic!("the command was not refused for its size");
        };
        let largest = too_much - (found - expected);
        assert!(matches!(propose(put_of(largest + 64)).await, Err(ProposeError::TooLarge { .. })));
        // The id of a proposal has a fixed size, so these sizes lie on both sides of the limit.
        assert!(matches!(propose(put_of(largest + 1)).await, Err(ProposeError::TooLarge { .. })));
        assert_eq!(propose(put_of(largest)).await, Ok(()));

        assert!(matches!(propose(nested(200)).await, Err(ProposeError::Undecodable(_))));
        write(node, "b", "1").await;
    }

    let node = &cluster.boards[&leader].node;
    let term = node.status().term;
    let in_term = node.propose_in_term(put_of(3 << 20), Class::Urgent, term, deadline(secs(10)));
    assert!(matches!(in_term.await, Err(ProposeError::TooLarge { .. })));
}

#[tokio::test(start_paused = true)]
async fn members_whose_addresses_would_not_fit_into_an_entry_are_refused() {
    let cluster = Cluster::of(3, 32).await;
    let leader = cluster.until_leader(|_| true).await;
    let follower = cluster.others(leader)[0];
    let node = &cluster.boards[&follower].node;

    let huge = Member { peer_urls: vec!["x".repeat(1_400_000)], ..member(follower) };
    assert_eq!(node.update_member(&huge, deadline(secs(10))).await, Err(ChangeError::TooLarge));
    write(node, "a", "1").await;
}
