//! Reports a panic in any task as a violation, because tokio would otherwise swallow it.

use std::sync::{Mutex, PoisonError};

use crate::world::World;

static WORLD: Mutex<Option<World>> = Mutex::new(None);

/// Installs a panic hook that reports every panic of this process to `world`.
pub(crate) fn report_to(world: &World) {
    *WORLD.lock().unwrap_or_else(PoisonError::into_inner) = Some(world.clone());
    std::panic::set_hook(Box::new(|info| {
        let message = format!("panic: {info}");
        // Clone the world, so that `WORLD` is unlocked while the violation is recorded.
        let world = WORLD.lock().unwrap_or_else(PoisonError::into_inner).clone();
        if let Some(world) = world {
            world.violation(|| message.replace('\n', " | "));
        }
    }));
}
