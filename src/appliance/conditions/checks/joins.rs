//! Builds the notices about boards that have joined an established cluster.

use crate::boards::joins::{BoardJoin, RecentJoins};
use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use k3s_server_base::formatting::{one_line, to_the_minute};

pub(crate) fn evaluate(joins: &RecentJoins, wall: i64) -> Vec<Finding> {
    let recent = joins.of_last_day(wall.cast_unsigned());
    recent.map(|(name, join)| notice(&one_line(name), *join)).collect()
}

fn notice(name: &str, join: BoardJoin) -> Finding {
    let role = if join.is_worker { "worker" } else { "server" };
    let time = to_the_minute(join.at.cast_signed());
    let sentence = format!("{name} joined the cluster as a {role} at {time}");
    let fix = "no action is needed if you have added that board or replaced its card; otherwise \
               see \"If a secret leaks\" in the manual's reference/security.md";
    Finding::new(Kind::BoardJoined, sentence, fix).with(Severity::Notice).on(name)
}
