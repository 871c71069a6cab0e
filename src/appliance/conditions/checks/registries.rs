//! Reports the boards that lack a `registries.yaml` which other boards have, as a new card does.

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::RolloutBoard;
use k3s_server_base::formatting::one_line;
use k3s_server_k3s::service::registries::{MISSING_FIX, RegistriesFile};

pub(crate) fn evaluate(boards: &[RolloutBoard]) -> Vec<Finding> {
    let Some(source) = boards.iter().find(|it| it.has_registries(RegistriesFile::Configured))
    else {
        return Vec::new();
    };

    let mut findings = Vec::new();
    for board in boards.iter().filter(|it| it.has_registries(RegistriesFile::Missing)) {
        let name = one_line(&board.name);
        let sentence = format!(
            "{name} lacks the registries.yaml that {} has, so it may fail to pull images",
            one_line(&source.name)
        );
        // The difference may be intended, so it sends no notification.
        let finding = Finding::new(Kind::RegistriesMissing, sentence, MISSING_FIX);
        findings.push(finding.with(Severity::Notice).on(&name));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn board(file: Option<&str>) -> RolloutBoard {
        let state = serde_json::from_value(json!({ "registries": file })).unwrap();
        RolloutBoard { state, ..RolloutBoard::default() }
    }

    #[test]
    fn only_a_missing_file_beside_a_configured_one_is_reported() {
        for (files, expected) in [
            ([Some("configured"), Some("missing")], 1),
            ([Some("configured"), Some("empty")], 0),
            ([Some("configured"), None], 0),
            ([Some("empty"), Some("missing")], 0),
        ] {
            assert_eq!(evaluate(&files.map(board)).len(), expected, "{files:?}");
        }
    }
}
