//! Finds a recent change of the token.

use std::fs;
use std::time::Duration;

use super::ConfigWatcher;
use k3s_server_base::layout::TOKEN;
use k3s_server_base::types::unix_seconds;

/// The time for which a change of the token is reported.
const TOKEN_NOTICE: Duration = Duration::from_hours(24);

impl ConfigWatcher {
    /// Returns the time of a recent rotation. A join or a restore also writes the token file, but
    /// leaves no other token as the latest previous one.
    pub(super) fn token_changed(&self) -> Option<i64> {
        let written_at = fs::metadata(self.config.db_dir.join(TOKEN)).ok()?.modified().ok()?;
        let age = self.node.env().clock.wall().duration_since(written_at).ok()?;
        if age >= TOKEN_NOTICE {
            return None;
        }

        let previous = k3s_server_cluster::token::former(self.node.env(), &self.config.db_dir);
        if previous.first()?.equals(&self.password.password()) {
            return None;
        }
        if previous.len() == 1 && self.is_imported_token(written_at) {
            return None;
        }
        Some(unix_seconds(written_at).cast_signed())
    }

    /// Returns whether the token has replaced a generated one as soon as the cluster existed. After
    /// an import, the first handover does that with the token that the operator has always had.
    fn is_imported_token(&self, written_at: std::time::SystemTime) -> bool {
        const FIRST_HANDOVER_WITHIN: Duration = Duration::from_mins(10);

        let authority_key = fs::metadata(self.config.db_dir.join("tls/ca.key"));
        let Ok(created_at) = authority_key.and_then(|file| file.modified()) else { return false };
        self.config.token.is_none() && written_at < created_at + FIRST_HANDOVER_WITHIN
    }
}
