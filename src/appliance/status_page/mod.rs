//! The status page at `/` of port 2381: is the cluster well, and how many boards may fail?
//!
//! # Shape
//!
//! `view` makes the page from a [`crate::conditions::Snapshot`]; `board` is one board's part of it,
//! and `graph` draws its card.
//!
//! # Invariants
//!
//! - One document without scripts and outside files, which the browser loads again by itself. Its
//!   policy forbids both, should a text ever get past the templates.
//! - Every value goes through maud, which escapes it. Only the style sheet is inserted as it is.
//! - A request reads memory only: it needs no quorum and no card.

mod board;
mod graph;
mod view;

#[cfg(test)]
mod tests;

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use tokio::sync::watch;

use k3s_server_base::systemd::phase::PhaseReport;

use crate::conditions::Monitor;

const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; base-uri 'none'; \
                      form-action 'none'";

/// Answers `/`. Until `monitor` knows the cluster, the page says how far the start is.
pub fn router(name: String, monitor: Monitor, phase: watch::Receiver<PhaseReport>) -> Router {
    Router::new()
        .route("/", get(move || show(name.clone(), monitor.clone(), phase.borrow().clone())))
}

async fn show(name: String, monitor: Monitor, phase: PhaseReport) -> Response {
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
