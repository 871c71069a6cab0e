//! Replaces a server's data with the state that was converted from a backup.
//!
//! | step | after a crash at this step |
//! |---|---|
//! | 1. The backup is converted in `restoring/` | nothing has changed |
//! | 2. `import.json` marks the new state as complete | nothing has changed, if there is old data |
//! | 3. The old data is quarantined (`recovery::leave_cluster`) | the next start finishes the restore |
//! | 4. The new state is installed (`stage::install`) | the next start finishes the restore |

use std::io;
use std::path::{Path, PathBuf};

use crate::recovery::leave_cluster::{self, ReplacementSource};
use k3s_server_base::env::Env;
use k3s_server_base::layout::{RESTORING, STATE};
use k3s_server_store::mvcc::DrainOn;

use crate::conversion::convert::{self, ConversionSummary, TargetNode};
use crate::conversion::description::{DatastoreKind, SourceDescription};
use crate::conversion::source::ConversionSource;
use crate::conversion::stage::{self, ConvertedState, ImportStage, RestoredCredentials};
use crate::conversion::{ConversionError, ConversionProgress};

/// Creates an empty directory for everything that a restore writes before it is committed.
pub fn scratch(env: &Env, dir: &Path) -> Result<PathBuf, ConversionError> {
    remove_scratch(dir)?;
    let path = dir.join(RESTORING);
    env.disk.create_dir_all(&path).map_err(ConversionError::io(&path))?;
    Ok(path)
}

/// Removes the directory of [`scratch`].
pub fn remove_scratch(dir: &Path) -> Result<(), ConversionError> {
    let path = dir.join(RESTORING);
    match std::fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(ConversionError::io(&path)(error))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Runs steps 1 and 2, after [`scratch`]. `origin` is the path of the backup.
pub async fn prepare(
    env: &Env,
    dir: &Path,
    origin: &Path,
    source: &mut dyn ConversionSource,
    node: &TargetNode<'_>,
    credentials: RestoredCredentials,
    progress: &mut dyn FnMut(ConversionProgress),
) -> Result<ConversionSummary, ConversionError> {
    let made = dir.join(RESTORING).join(STATE);
    let staged = stage::new_state(dir);
    let (applied, summary) =
        convert::convert(env, &made, DrainOn::Thread, source, node, progress).await?;
    // A pending import that was never started is discarded.
    stage::clear(env, dir)?;
    env.disk.rename(&made, &staged).map_err(ConversionError::io(&staged))?;
    let offer = SourceDescription {
        kind: DatastoreKind::Snapshot,
        origin: origin.to_owned(),
        chosen: true,
        name: node.name.to_owned(),
        files: Vec::new(),
    };
    let converted = ConvertedState::new(offer, node.identity, applied, summary.clone());
    let converted = Box::new(converted.with(node.identity.epoch, credentials));
    let stored = async {
        env.disk.sync_dir(dir).map_err(ConversionError::io(dir))?;
        stage::store(env, dir, ImportStage::Converted(converted)).await
    };
    // If the cleanup fails too, the next start repeats it.
    stored.await.inspect_err(|_| drop(stage::clear(env, dir)))?;
    Ok(summary)
}

/// Runs steps 3 and 4. Returns the quarantine directory, if there was old data.
pub async fn replace(env: &Env, dir: &Path) -> Result<Option<PathBuf>, ConversionError> {
    if stage::has_identity(env, dir)? {
        leave_cluster::request(env, dir).await?;
    }
    finish(env, dir).await
}

/// Finishes a restore that was interrupted after step 2, regardless of the configuration, and
/// removes the files of one that was interrupted earlier. Returns the quarantine directory, if data
/// was moved now.
pub async fn finish(env: &Env, dir: &Path) -> Result<Option<PathBuf>, ConversionError> {
    remove_scratch(dir)?;
    if !matches!(stage::load(env, dir)?, Some(ImportStage::Converted(new)) if new.replaces()) {
        return Ok(None);
    }
    let mut quarantine_dir = None;
    if leave_cluster::is_requested(env, dir)? {
        quarantine_dir = Some(leave_cluster::leave(env, dir, ReplacementSource::Backup).await?);
    }
    stage::install(env, dir).await?;
    Ok(quarantine_dir)
}
