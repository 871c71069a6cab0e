//! Tells the daemon that K3s has a token which the datastore cannot adopt. `k3s token rotate`
//! accepts tokens that k3s-server refuses, such as short ones.

use std::io;
use std::path::Path;

use crate::token::rotate;
use crate::{BoardRole, K3sPaths};
use k3s_server_base::env::small_file;
use k3s_server_cluster::token::Token;
use k3s_server_settings::config::Config;

/// The marker in the handover's runtime directory.
const MARKER: &str = "own-token";

/// Publishes the state after a handover. The daemon cannot read K3s' token.
pub fn publish(runtime_dir: &Path, config: &Config, paths: &K3sPaths) -> io::Result<()> {
    let marker = runtime_dir.join(MARKER);
    let is_our_server = paths.is_handed_over() && !BoardRole::of(config).is_worker();
    let token = rotate::token_of_k3s(&config.data_dir);

    if is_our_server && token.is_some_and(|token| Token::parse(token.expose()).is_err()) {
        small_file::publish(&marker, b"", 0o644)
    } else {
        small_file::withdraw(&marker).map(drop)
    }
}

/// Returns whether the last handover has found such a token.
pub fn is_published(runtime_dir: &Path) -> bool {
    runtime_dir.join(MARKER).exists()
}
