//! Serves the status page at `/` on port 2381. It shows whether the cluster is healthy and how many
//! server failures it can tolerate.
//!
//! # Structure
//!
//! `view` renders the page from a [`crate::conditions::MonitorSnapshot`], `board` renders one
//! server's panel, and `graph` draws the history of its card.
//!
//! # Invariants
//!
//! - The page is a single document without scripts or external resources, and reloads itself. Its
//!   content security policy forbids both, in case some text ever escapes the templates.
//! - Every value goes through maud, which escapes it. Only the style sheet is inserted verbatim.
//! - A request reads only memory, so it needs neither a quorum nor the card.

mod board;
mod graph;
mod view;
mod volumes;

#[cfg(test)]
mod tests;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::sync::watch;

use k3s_server_base::systemd::phase::PhaseReport;

use crate::conditions::ConditionMonitor;

const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; \
                      form-action 'none'";

/// Returns the router that serves `/`. Until `monitor` has an overview, the page shows the startup
/// progress.
pub fn router(
    name: String,
    monitor: ConditionMonitor,
    phase: watch::Receiver<PhaseReport>,
) -> Router {
    Router::new()
        .route("/", get(move || show(name.clone(), monitor.clone(), phase.borrow().clone())))
}

async fn show(name: String, monitor: ConditionMonitor, phase: PhaseReport) -> Response {
    let page = move || view::page(&name, &monitor.snapshot(), &phase).into_string();
    let Ok(page) = tokio::task::spawn_blocking(page).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let headers = [
        (header::CONTENT_TYPE, "text/html; charset=utf-8"),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    (headers, page).into_response()
}
