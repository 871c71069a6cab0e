//! Checks that each board has the input files of its new settings, before any board changes.

use std::time::Duration;

use crate::boards::probe::FileQuery;
use crate::boards::record;
use crate::rollout::{RolloutError, RolloutView, command};
use k3s_server_base::env::Env;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_k3s::shared_settings::shared_values::SharedValues;
use k3s_server_settings::config::ConfigKey;
use k3s_server_settings::config::input_files::{InputFile, named_by};
use k3s_server_settings::config::keys::find;

const POLL: Duration = Duration::from_millis(500);

/// The time that the boards get. A worker's response normally takes less than 30 s.
const TIMEOUT: Duration = Duration::from_secs(90);

/// An input file, and the boards that it concerns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileOnBoards {
    pub file: InputFile,
    pub boards: Vec<String>,
}

/// The boards' responses to a query.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FileCheck {
    pub missing: Vec<FileOnBoards>,
    /// The boards that should respond, and have not done so yet.
    pub awaited: Vec<String>,
    /// The boards that cannot respond: they are off, or their probe has no result.
    pub unchecked: Vec<String>,
}

/// Notes that a board needs the input files in these values.
pub(super) fn add_needed(
    needed: &mut Vec<FileOnBoards>,
    key: &ConfigKey,
    values: &[String],
    board: &str,
) {
    for file in named_by(key, values) {
        match needed.iter_mut().find(|known| known.file == file) {
            Some(known) => known.boards.push(board.to_owned()),
            None => needed.push(FileOnBoards { file, boards: vec![board.to_owned()] }),
        }
    }
}

/// Queries the boards for the files that they need.
pub async fn query(
    connection: &ClientTarget,
    env: &Env,
    needed: &[FileOnBoards],
) -> Result<FileCheck, RolloutError> {
    let files = needed.iter().map(|it| it.file.clone()).collect();
    let query = FileQuery { id: env.entropy.next_u64(), files };
    let previous = record::get_through::<FileQuery>(connection).await?;
    // If another command replaces the query, the boards stay awaited.
    record::swap_through(connection, previous.revision, Some(&query)).await?;

    let deadline = env.clock.now() + TIMEOUT;
    let check = loop {
        let check = collect(query.id, needed, &command::view(connection).await?);
        if check.awaited.is_empty() || env.clock.now() >= deadline {
            break check;
        }
        env.clock.sleep(POLL).await;
    };

    let stored = record::get_through::<FileQuery>(connection).await?;
    if stored.value == Some(query) {
        record::swap_through::<FileQuery>(connection, stored.revision, None).await?;
    }
    Ok(check)
}

fn collect(query_id: u64, needed: &[FileOnBoards], view: &RolloutView) -> FileCheck {
    let mut check = FileCheck::default();
    let mut responses = Vec::new();

    for board in &view.boards {
        let Some(state) = &board.state else {
            check.unchecked.push(board.name.clone());
            continue;
        };
        if !needed.iter().any(|it| it.boards.contains(&board.name)) {
            continue;
        }

        match state.probe.missing_files.as_ref().map(|report| &report.queried) {
            None => check.unchecked.push(board.name.clone()),
            Some(Some(response)) if response.id == query_id => {
                responses.push((&board.name, &response.files))
            }
            Some(_) => check.awaited.push(board.name.clone()),
        }
    }

    for FileOnBoards { file, boards } in needed {
        let lacking = responses
            .iter()
            .filter(|(name, missing)| boards.contains(name) && missing.contains(file));
        let boards: Vec<_> = lacking.map(|(name, _)| (*name).clone()).collect();
        if !boards.is_empty() {
            check.missing.push(FileOnBoards { file: file.clone(), boards });
        }
    }

    check
}

/// Fails if this board lacks an input file that its step would add. The board may have been off, or
/// had another SD card, when the boards were queried.
pub(super) fn check_step(before: &SharedValues, after: &SharedValues) -> Result<(), String> {
    let known = input_files(before);
    match input_files(after).iter().find(|file| !known.contains(file) && file.is_missing()) {
        Some(file) => Err(format!("it lacks {file}; copy that file to the board")),
        None => Ok(()),
    }
}

fn input_files(values: &SharedValues) -> Vec<InputFile> {
    values
        .iter()
        .filter_map(|(name, values)| Some(named_by(find(name)?, values)))
        .flatten()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boards::probe::MissingFiles;
    use crate::rollout::{BoardState, RolloutBoard};

    fn resolv_conf(path: &str) -> SharedValues {
        [("resolv-conf".to_owned(), vec![path.to_owned()])].into()
    }

    fn board(name: &str, id: u64, files: &[InputFile]) -> RolloutBoard {
        let queried = Some(FileQuery { id, files: files.to_vec() });
        let mut state = BoardState::default();
        state.probe.missing_files = Some(MissingFiles { queried, configured: Vec::new() });
        RolloutBoard { name: name.to_owned(), state: Some(state), ..RolloutBoard::default() }
    }

    #[test]
    fn only_a_current_response_of_a_board_that_needs_the_file_counts() {
        let files = input_files(&resolv_conf("/a"));
        let boards = vec![
            board("has", 2, &[]),
            board("lacks", 2, &files),
            board("late", 1, &[]),
            board("unconcerned", 2, &files),
            RolloutBoard { state: Some(BoardState::default()), ..board("no-probe", 0, &[]) },
            RolloutBoard { state: None, ..board("off", 0, &[]) },
        ];
        let needed = FileOnBoards {
            file: files[0].clone(),
            boards: ["has", "lacks", "late", "no-probe"].map(str::to_owned).into(),
        };

        let check = collect(2, &[needed], &RolloutView { boards, ..RolloutView::default() });

        assert_eq!(check.missing[0].boards, ["lacks"]);
        assert_eq!(check.awaited, ["late"]);
        assert_eq!(check.unchecked, ["no-probe", "off"]);
    }

    #[test]
    fn step_fails_only_for_a_missing_file_that_it_adds() {
        let present = resolv_conf("/dev/null");
        let missing = resolv_conf("/no/file");

        assert!(check_step(&present, &missing).is_err());
        assert!(check_step(&missing, &missing).is_ok());
        assert!(check_step(&missing, &present).is_ok());
    }
}
