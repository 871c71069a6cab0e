//! Reports the essential files that the card has lost, and whether a start can rebuild them.

use std::fs;

use k3s_server_base::env::host;
use k3s_server_base::events::FAILING_CARD_REMEDY;
use k3s_server_cluster::client::block_on;
use k3s_server_cluster::identity::{Identity, IdentityError};
use k3s_server_data::data_dir::DataDirError;
use k3s_server_data::essential_files;
use k3s_server_settings::config::{Config, Problem, ProblemKind};

/// Returns a warning for each file that a start would rebuild, or the error that would end it.
pub(super) fn problems(config: &Config) -> Vec<Problem> {
    let env = host::env();
    let origin = config.origin("db-dir");
    if let Err(newer @ IdentityError::Format { .. }) = Identity::load(&env, &config.db_dir) {
        let error = DataDirError::from(newer);
        return vec![Problem::error(origin, error.to_string()).fix(error.fix())];
    }

    // Intact files need no scratch directory, so a full or read-only /tmp is no error.
    let name = format!("k3s-server-check-{:016x}", env.entropy.next_u64());
    let scratch = std::env::temp_dir().join(name);
    drop(env.disk.create_dir_all(&scratch));
    let prediction = block_on(essential_files::predict(config, &env, &scratch));
    drop(fs::remove_dir_all(&scratch));

    let warning = |what: String| Problem::warning(ProblemKind::Host, origin.clone(), what);
    match prediction {
        Ok(Ok(repairs)) => {
            let fix = FAILING_CARD_REMEDY;
            repairs.iter().map(|repair| warning(repair.to_string()).fix(fix)).collect()
        }
        Ok(Err(error)) => vec![Problem::error(origin, error.to_string()).fix(error.fix)],
        Err(error) => vec![warning(format!("cannot check the data directory: {error}"))],
    }
}
