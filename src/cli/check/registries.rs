//! Warns if this board's `registries.yaml` has a problem, or if only other boards have one.

use crate::cli::status;
use k3s_server_appliance::conditions::Kind;
use k3s_server_k3s::service::registries::{
    FAULTY_FIX, FaultyRegistries, MISSING_FIX, RegistriesFile,
};
use k3s_server_k3s::worker::reported::ReportedK3s;
use k3s_server_k3s::{K3sPaths, worker};
use k3s_server_settings::config::{Config, Problem, ProblemKind, ValueOrigin};

pub(super) fn warning(config: &Config, paths: &K3sPaths) -> Option<Problem> {
    if let Some(faulty) = FaultyRegistries::of_config(config, paths) {
        let warning = Problem::warning(ProblemKind::Host, ValueOrigin::Default, faulty.to_string());
        return Some(warning.fix(FAULTY_FIX));
    }
    if RegistriesFile::of_board(paths)? != RegistriesFile::Missing || !is_used_elsewhere(config) {
        return None;
    }

    let what = "this board lacks the registries.yaml that another board has";
    Some(Problem::warning(ProblemKind::Host, ValueOrigin::Default, what).fix(MISSING_FIX))
}

fn is_used_elsewhere(config: &Config) -> bool {
    if worker::is_worker(config) {
        return ReportedK3s::stored(&config.db_dir).uses_registries;
    }

    let overview = status::fetch_overview(config).unwrap_or_default();
    overview.conditions.iter().any(|condition| condition.is(Kind::RegistriesMissing))
}
