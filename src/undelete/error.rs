//! The error of `undelete`.

use std::io;

use k3s_server_k3s::service::api_client::ApiError;
use k3s_server_volumes::model::failure::VolumeFailure;
use thiserror::Error;

/// The reason why an app was not brought back, or not all of it.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{text}")]
pub struct UndeleteError {
    pub text: String,
    pub fix: Option<String>,
}

pub(crate) type Result<T> = std::result::Result<T, UndeleteError>;

impl UndeleteError {
    /// Returns an error without a fix.
    pub fn new(text: impl ToString) -> Self {
        Self { text: text.to_string(), fix: None }
    }

    pub(crate) fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: Some(fix.into()), ..self }
    }
}

impl From<ApiError> for UndeleteError {
    fn from(error: ApiError) -> Self {
        match error {
            ApiError::Credentials(_) => {
                Self::new(error).fix("run this command as root, on a server whose K3s runs")
            }
            ApiError::Unreachable(_) => Self::new(error)
                .fix("wait until `k3s-server status` shows K3s as ready, or use another server"),
            ApiError::Refused { .. } => {
                Self::new(format!("Kubernetes' API server has refused a request: {error}"))
            }
        }
    }
}

impl From<VolumeFailure> for UndeleteError {
    fn from(failure: VolumeFailure) -> Self {
        Self { fix: failure.fix("CLAIM"), text: failure.message }
    }
}

impl From<io::Error> for UndeleteError {
    fn from(error: io::Error) -> Self {
        Self::new(error)
    }
}
