//! Stops the agent's work before the board runs out of memory.
//!
//! The kernel would kill the process with the highest score, and a large pod without requests has a
//! higher one than the agent can get.

use std::path::Path;

use crate::model::failure::{Context as _, Result, VolumeFailureKind};
use k3s_server_base::formatting::size;
use k3s_server_k3s::pod_memory;

/// The memory that the agent leaves available. It covers what the apps can take between two checks.
const AVAILABLE_MIN: u64 = 64 << 20;

/// Fails unless the board can spare so many more bytes.
pub fn check(bytes: u64) -> Result<()> {
    let available = pod_memory::available_bytes(Path::new("/")).cannot("read the free memory")?;
    if available >= AVAILABLE_MIN + bytes {
        return Ok(());
    }

    let available = size(available);
    Err(VolumeFailureKind::LowMemory.because(format!(
        "the board has only {available} of memory left, so the job was stopped to protect the apps"
    )))
}
