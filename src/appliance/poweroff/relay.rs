//! A server's background task for `poweroff`: lists the boards, and exchanges a request with the
//! other servers.

use std::time::Duration;

use crate::boards::poweroff_files;
use crate::boards::poweroff_request::{BoardList, PoweroffBoard, PoweroffRequest};
use crate::boards::{ReportRegistry, silence};
use crate::node_failure::NodesSeen;
use crate::rollout::RolloutView;
use k3s_server_base::task_health;

/// The interval between two iterations, normally and while the cluster powers off.
const INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(200);

/// Runs for as long as the node does.
pub async fn run(reports: ReportRegistry) {
    loop {
        let all = reports.all();
        let view = RolloutView::shared(&all);
        poweroff_files::publish_boards(boards(&view, reports.own().unwrap_or_default()));
        let own = all.iter().find(|board| board.is_own);
        let boot = own.and_then(|own| view.state(&own.member.name)?.facts.boot.as_deref());
        // The deadline in a report counts from its sending, so an old report must not be used.
        let recent = all.iter().filter(|it| !it.is_own && it.silent_for < silence::UNREACHABLE);
        let received = recent.filter_map(|board| board.section::<Option<PoweroffRequest>>()?);
        let request = poweroff_files::relay(boot, received);
        reports.publish(&request);
        let interval = if request.is_some() { BUSY_INTERVAL } else { INTERVAL };
        task_health::rest(reports.clock(), interval).await;
    }
}

/// Lists all servers and workers. Other Nodes are included without a boot id, so that the command
/// names them as not reached.
fn boards(view: &RolloutView, NodesSeen(mut nodes): NodesSeen) -> BoardList {
    let mut boards = BoardList::new();
    for board in &view.boards {
        let facts = board.state.as_ref().map(|state| &state.facts);
        let node = facts.and_then(|it| it.node.as_ref()).map_or(&*board.name, |it| it.as_str());
        let is_not_ready = nodes.remove(node).is_some_and(|node| !node.is_ready);
        let entry = PoweroffBoard {
            boot: facts.and_then(|it| it.boot.clone()),
            is_worker: board.is_worker,
            router: board.state.as_ref().and_then(|state| state.router.clone()),
            is_down: facts.is_none() && is_not_ready,
            ..PoweroffBoard::default()
        };
        boards.insert(board.name.clone(), entry);
    }
    for name in nodes.into_keys() {
        boards.entry(name).or_default();
    }
    boards
}
