//! Reports nearly full file systems that the logs, K3s or the volumes of a board need.

use std::path::Path;

use super::condition::Kind;
use super::formatting::one_line;
use super::tracker::Finding;
use crate::boards::disk_space::LowFileSystem;
use crate::rollout::RolloutBoard;
use k3s_server_k3s::node_sync::volumes::LocalVolume;

/// Returns whether any board reports a shortage, so that [`evaluate`] needs the volumes.
pub(super) fn needs_volumes(boards: &[RolloutBoard]) -> bool {
    boards.iter().filter_map(|it| it.state.as_ref()).any(|it| !it.low_file_systems.is_empty())
}

/// Returns one finding for each board with such a file system.
pub(super) fn evaluate(boards: &[RolloutBoard], volumes: &[LocalVolume]) -> Vec<Finding> {
    boards.iter().filter_map(|board| of_board(board, volumes)).collect()
}

fn of_board(board: &RolloutBoard, volumes: &[LocalVolume]) -> Option<Finding> {
    let state = board.state.as_ref()?;
    let node = state.facts.node.as_ref().map_or(&*board.name, |node| node.as_str());
    let describe = |low: &LowFileSystem| {
        let here = volumes.iter().filter(|it| it.node == node && low.holds(Path::new(&it.path)));
        let here: Vec<_> = here.map(LocalVolume::to_string).collect();
        let content = match &here[..] {
            [] if low.directories.is_empty() => return None,
            [] => String::new(),
            [one] => format!(", with the volume {one},"),
            [one, more @ ..] => format!(", with the volume {one} and {} more,", more.len()),
        };
        let how = if low.is_full { "full" } else { "nearly full" };
        let point = low.point.display().to_string();
        Some((format!("{point}{content} is {how}"), point))
    };
    // The file system of a server's datastore has the condition `card-full`.
    let others = state.low_file_systems.iter().filter(|it| board.is_worker || !it.has_datastore);
    let (parts, points): (Vec<_>, Vec<_>) = others.filter_map(describe).unzip();
    let (name, point) = (one_line(&board.name), points.first()?.replace('\'', r"'\''"));
    let sentence = one_line(&format!("On {name}, the file system {}", parts.join(", and ")));
    let fix = one_line(&format!(
        "free space there, or enlarge the file system; `sudo du -xh -d 2 '{point}'` on {name} \
         shows what uses it"
    ));
    Some(Finding::new(Kind::DiskFull, sentence, &fix).on(&name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rollout::BoardState;

    #[test]
    fn full_file_system_is_a_condition_only_if_k3s_or_a_volume_of_that_board_needs_it() {
        let low = |point: &str| LowFileSystem { point: point.into(), ..LowFileSystem::default() };
        let logs = LowFileSystem { directories: vec!["/var/log/pods".into()], ..low("/var/log") };
        let card = LowFileSystem { has_datastore: true, directories: vec!["/".into()], ..low("/") };
        let outer = LowFileSystem { nested: vec!["/mnt/ssd".into()], ..low("/mnt") };
        let volumes = [("pi-1", "/mnt/ssd/a"), ("pi-2", "/mnt/films/b")].map(|(node, path)| {
            let [node, claim, name, size, path] =
                [node, "home/a", "a", "1Gi", path].map(Into::into);
            LocalVolume { node, claim, name, size, path }
        });
        for (low, is_worker, expected) in [
            (logs, false, Some("/var/log")),
            (low("/mnt/ssd"), false, Some("home/a")),
            (low("/mnt/films"), false, None),
            (outer, false, None),
            (card.clone(), false, None),
            (card, true, Some("system /, with the volume home/a")),
        ] {
            let state = Some(BoardState { low_file_systems: vec![low], ..BoardState::default() });
            let board =
                RolloutBoard { name: "pi-1".into(), is_worker, state, ..Default::default() };
            let found = of_board(&board, &volumes).map(|finding| finding.sentence);
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(found.zip(expected).is_none_or(|(found, part)| found.contains(part)));
        }
    }
}
