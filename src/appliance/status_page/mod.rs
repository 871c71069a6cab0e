//! Serves the status page at `/` on port 2381. It shows whether the cluster is healthy and how many
//! server failures it can tolerate.
//!
//! # Structure
//!
//! `view` renders the page from a [`crate::conditions::MonitorSnapshot`]. `headline`, `conditions`,
//! `board`, `backups` and `volumes` render its parts, and `graph` draws the history of a card. In
//! the browser, `update.js` fetches the page again, updates it in place, and marks it when it is
//! old.
//!
//! # Invariants
//!
//! - The page is a single document without external resources. Its content security policy allows
//!   only `update.js`, by its hash, in case some text ever escapes the templates.
//! - Every value goes through maud, which escapes it. Only the style sheet and the script are
//!   inserted verbatim.
//! - A request reads only memory, so it needs neither a quorum nor the card.

mod backups;
mod board;
mod conditions;
mod graph;
mod headline;
mod severity;
mod text;
mod view;
mod volumes;

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;

use k3s_server_base::env::threads;
use k3s_server_base::proto::node::BackupFile;
use k3s_server_base::systemd::phase::PhaseReport;

use self::view::{PageContent, SCRIPT};
use crate::conditions::{ConditionMonitor, OwnBackups};

static POLICY: LazyLock<String> = LazyLock::new(|| {
    let hash = BASE64_STANDARD.encode(Sha256::digest(SCRIPT));
    format!(
        "default-src 'none'; script-src 'sha256-{hash}'; connect-src 'self'; \
         style-src 'unsafe-inline'; img-src data:; base-uri 'none'; form-action 'none'"
    )
});

/// A function that returns the last listing of this server's backups from memory, if there is one.
type LastListing = fn() -> Option<Result<Vec<BackupFile>, String>>;

/// The sources of one server's status page.
#[derive(Clone, Debug)]
pub struct StatusPage {
    /// The name of this server.
    pub name: String,
    pub monitor: ConditionMonitor,
    /// The startup progress, which the page shows until `monitor` has an overview.
    pub phase: watch::Receiver<PhaseReport>,
    pub own_backups: LastListing,
    /// The port for links to the other servers' pages. `None` if the page is only on loopback.
    pub network_port: Option<u16>,
}

impl StatusPage {
    /// Returns the router that serves `/`.
    pub fn router(self) -> Router {
        Router::new().route("/", get(move || self.clone().respond()))
    }

    async fn respond(self) -> Response {
        let Ok(page) = threads::for_feature(move || self.render()).await else {
            return StatusCode::INTERNAL_SERVER_ERROR.into_response();
        };
        let headers = [
            (header::CONTENT_TYPE, "text/html; charset=utf-8"),
            (header::CONTENT_SECURITY_POLICY, POLICY.as_str()),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        (headers, page).into_response()
    }

    fn render(&self) -> String {
        let phase = self.phase.borrow().clone();
        let content = PageContent {
            name: &self.name,
            snapshot: self.monitor.snapshot(),
            phase,
            own_backups: (self.own_backups)().map(|listing| OwnBackups::of(&self.name, listing)),
            network_port: self.network_port,
        };
        view::page(&content).into_string()
    }
}
