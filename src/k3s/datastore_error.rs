//! The error of a request that one of root's units or a command sends to the datastore.

use thiserror::Error;
use tonic::Status;

use k3s_server_cluster::client::ConnectionError;

/// The reason why a request to the datastore failed.
#[derive(Debug, Error)]
pub enum DatastoreError {
    /// The datastore does not respond.
    #[error(transparent)]
    Connection(#[from] ConnectionError),
    /// The datastore rejects the request.
    #[error("the datastore: {}", .0.message())]
    Refused(#[from] Status),
}
