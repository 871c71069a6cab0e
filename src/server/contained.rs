//! Keeps a panic in the handler of a feature's request from stopping the server. Only that request
//! fails, and the journal has the place.

use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use http::StatusCode;
use tonic::Status;

use k3s_server_base::env::BoxFuture;
use k3s_server_base::panics;
use k3s_server_cluster::join::worker_session::WorkerHandler;

/// Wraps the routes of the status page or of the metrics.
pub(super) fn pages(routes: axum::Router) -> axum::Router {
    routes.layer(middleware::from_fn(respond))
}

async fn respond(request: Request, handler: Next) -> Response {
    let response = panics::contain(handler.run(request)).await;
    response
        .unwrap_or_else(|| (StatusCode::INTERNAL_SERVER_ERROR, panics::DESCRIPTION).into_response())
}

/// A wrapper for the handler of the workers' messages.
pub(super) struct Workers<H>(pub(super) H);

impl<H: WorkerHandler> WorkerHandler for Workers<H> {
    fn handle_message(
        &self,
        knows_token: bool,
        message: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, Status>> {
        Box::pin(async move {
            let handled =
                panics::contain(async { self.0.handle_message(knows_token, message).await });
            handled.await.unwrap_or_else(|| Err(Status::internal(panics::DESCRIPTION)))
        })
    }
}
