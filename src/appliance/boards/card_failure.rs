//! The last report of a server that stops because its card has failed. Its own journal may be
//! unreadable by then.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::reports::ReportRegistry;
use super::server_report::ReportSection;

/// The time that the report gets to reach the other servers, before the connections are closed.
const SEND_TIME: Duration = Duration::from_millis(300);

/// The error with which a server's card has failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CardFailure {
    pub error: String,
}

impl ReportSection for CardFailure {
    const NAME: &'static str = "card-failure";
}

impl CardFailure {
    /// Sends the error to the other servers, which keep it until this server reports again.
    pub async fn report(reports: &ReportRegistry, error: String) {
        reports.publish(&Self { error });
        reports.clock().sleep(SEND_TIME).await;
    }
}
