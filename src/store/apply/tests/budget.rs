//! Tests of commands whose responses would exceed their budget.

use super::*;

const LARGE_BYTES: usize = 1_400_000;

#[test]
fn transaction_that_reads_its_own_write_too_often_is_applied_and_gets_an_outline() {
    let mut machine = Machine::new();
    let mut requests = vec![put_op("large", &"x".repeat(LARGE_BYTES))];
    requests.extend(std::iter::repeat_n(get_op("large"), 480));
    requests.push(put_op("last", "written"));
    let request = txn(Vec::new(), requests, Vec::new());

    let Reply::Outline(outline) = machine.reply(Command::Txn(request.clone())) else {
        panic!("the response is whole");
    };

    let Outline::Txn(original, response) = *outline else { panic!("not a transaction") };
    assert!(original == request && response.encoded_len() < 16 << 10);
    for read in &response.responses[1..=480] {
        let Some(Response::ResponseRange(range)) = &read.response else { panic!("{read:?}") };
        assert_eq!((range.count, range.kvs.len()), (1, 0));
    }
    assert_eq!(machine.get("last").unwrap().value, "written");
}

#[test]
fn deletion_returns_its_previous_values_only_within_the_budget() {
    for (keys, is_whole) in [(5, true), (7, false)] {
        let mut machine = Machine::new();
        for number in 0..keys {
            machine.put(&format!("a{number}"), &"x".repeat(LARGE_BYTES));
        }

        let request = pb::DeleteRangeRequest { prev_kv: true, ..delete_request("a", "b") };
        let response = match machine.reply(Command::DeleteRange(request)) {
            Reply::DeleteRange(response) if is_whole => response,
            Reply::Outline(ref outline) if let Outline::DeleteRange(_, response) = &**outline => {
                response.clone()
            }
            _ => panic!("the reply for {keys} keys has the wrong form"),
        };

        assert_eq!((response.deleted, machine.get("a0")), (keys, None));
        assert_eq!(response.prev_kvs.len(), if is_whole { 5 } else { 0 });
    }
}
