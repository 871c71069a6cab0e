//! Puts the state that a backup gives in the place of a server's data. What that state holds
//! besides the backup's keys, `restore` has decided.
//!
//! ```text
//! 1  the backup is converted in `restoring/`                 cut here: nothing has happened
//! 2  `import.json` says that the new state is whole          the same, if there is old data
//! 3  the old data is set aside (`recovery::depart`)          the next start finishes it
//! 4  the new state becomes this server's (`stage::install`)  the next start finishes it
//! ```

use std::io;
use std::path::{Path, PathBuf};

use crate::recovery::leave_cluster::{self, Successor};
use k3s_server_base::env::Env;
use k3s_server_base::layout::{RESTORING, STATE};
use k3s_server_cluster::identity::Identity;
use k3s_server_store::mvcc::DrainOn;

use crate::import::convert::{self, Summary, TargetNode};
use crate::import::protocol::{DatastoreKind, Offer};
use crate::import::source::ImportSource;
use crate::import::stage::{self, Converted, Credentials, ImportStage};
use crate::import::{ImportError, ImportProgress};

/// Makes an empty directory for everything that a restore writes before it is sure to succeed.
pub fn scratch(env: &Env, dir: &Path) -> Result<PathBuf, ImportError> {
    remove_scratch(dir)?;
    let path = dir.join(RESTORING);
    env.disk.create_dir_all(&path).map_err(ImportError::io(&path))?;
    Ok(path)
}

/// Removes that directory.
pub fn remove_scratch(dir: &Path) -> Result<(), ImportError> {
    let path = dir.join(RESTORING);
    match std::fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ImportError::io(&path)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Steps 1 and 2, after [`scratch`]. `path` is where the backup came from.
pub async fn prepare(
    env: &Env,
    dir: &Path,
    (path, source): (&Path, &mut dyn ImportSource),
    (heir, credentials): (&TargetNode<'_>, Credentials),
    progress: &mut dyn FnMut(ImportProgress),
) -> Result<Summary, ImportError> {
    let (made, staged) = (dir.join(RESTORING).join(STATE), stage::new_state(dir));
    let (applied, summary) =
        convert::convert(env, &made, DrainOn::Thread, source, heir, progress).await?;
    // An import that was never started gives way.
    stage::clear(env, dir)?;
    env.disk.rename(&made, &staged).map_err(ImportError::io(&staged))?;
    let offer = Offer {
        kind: DatastoreKind::Snapshot,
        origin: path.to_owned(),
        chosen: true,
        name: heir.name.to_owned(),
        files: Vec::new(),
    };
    let converted = Converted::new(offer, heir.identity, applied, summary.clone());
    let converted = Box::new(converted.with(heir.identity.epoch, credentials));
    let stored = async {
        env.disk.sync_dir(dir).map_err(ImportError::io(dir))?;
        stage::store(env, dir, ImportStage::Converted(converted)).await
    };
    // What cannot be removed either, the next start removes.
    stored.await.inspect_err(|_| drop(stage::clear(env, dir)))?;
    Ok(summary)
}

/// Steps 3 and 4. Returns where the old data is, if there was any.
pub async fn replace(env: &Env, dir: &Path) -> Result<Option<PathBuf>, ImportError> {
    if Identity::load(env, dir)?.is_some() {
        leave_cluster::ask(env, dir).await?;
    }
    finish(env, dir).await
}

/// Finishes a restore that was cut after step 2, whatever the configuration asks for, and removes
/// what one that was cut before has written. Returns where the old data is, if it was moved now.
pub async fn finish(env: &Env, dir: &Path) -> Result<Option<PathBuf>, ImportError> {
    remove_scratch(dir)?;
    if !matches!(stage::load(env, dir)?, Some(ImportStage::Converted(new)) if new.replaces()) {
        return Ok(None);
    }
    let mut aside = None;
    if leave_cluster::is_asked(env, dir)? {
        aside = Some(leave_cluster::leave(env, dir, Successor::Backup).await?);
    }
    stage::install(env, dir).await?;
    Ok(aside)
}
