//! Delays commands while too much of the leader's log waits for its own card.
//!
//! The followers can commit entries without the leader's card, and a cancelled request leaves its
//! entry behind. The limits on requests therefore do not limit the entries that are not durable on
//! the leader, all of which are in its memory. A follower needs no such limit, because the leader
//! waits for its acknowledgements (`replication::pipeline`).

use std::time::Duration;

use crate::{Node, Role};
use k3s_server_base::limits;
use k3s_server_store::command::Encoded;

/// The bytes that are admitted between two checks of the log, so that few small writes pay for one.
const UNCHECKED_BYTES_MAX: usize = 1 << 20;

/// The interval at which a waiting command checks the log and the node's role.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Node {
    /// Waits until this leader's log can take a command. Commands proceed in the order of their
    /// arrival. Returns false if the command should go to another leader instead.
    pub(crate) async fn wait_for_log_capacity(&self, command: &Encoded) -> bool {
        let mut unchecked = self.unchecked_bytes().lock().await;
        if UNCHECKED_BYTES_MAX <= *unchecked {
            // The rare case must not enlarge the future of every write.
            if !Box::pin(self.wait_for_card_as_leader()).await {
                return false;
            }
            *unchecked = 0;
        }
        *unchecked += command.bytes().len();
        true
    }

    async fn wait_for_card_as_leader(&self) -> bool {
        let has_capacity = async {
            // openraft responds in order, so the admitted commands have then left its queue. If it
            // has stopped, the proposal reports that.
            while self.is_alive().await
                && limits::WAL_UNSYNCED_BYTES_MAX <= self.wal().waiting_bytes()
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let steps_down = async {
            while self.status().role == Role::Leader && self.proposal_lock().try_read().is_ok() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = has_capacity => true,
            () = steps_down => false,
        }
    }
}
