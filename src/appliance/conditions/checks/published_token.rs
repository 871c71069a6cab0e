//! Finds a cluster whose token is an example from an earlier manual.

use std::path::Path;

use crate::conditions::condition::Kind;
use crate::conditions::tracker::Finding;
use k3s_server_base::env::Env;
use k3s_server_cluster::token;
use k3s_server_settings::config::is_published_token;

/// Checks the stored token, because the configured one may be from before a rotation. Blocks.
pub(crate) fn is_in_use(env: &Env, db_dir: &Path) -> bool {
    let stored = token::load(env, db_dir).ok().flatten();
    stored.is_some_and(|token| is_published_token(&token.password.text()))
}

pub(crate) fn finding() -> Finding {
    let sentence = "The cluster's token is an example from the manual, with which anyone in your \
                    network can become root on every board";
    let fix = "write the output of `openssl rand -hex 16` as the token into your copy of the file, \
               and alone into FILE; then run `k3s-server token rotate --new-token-file FILE`";
    Finding::new(Kind::TokenPublished, sentence.to_owned(), fix)
}
