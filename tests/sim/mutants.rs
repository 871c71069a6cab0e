//! Access to the planted faults, which exist only in a build with the feature `mutants`.

/// Activates the planted fault with this name.
#[cfg(feature = "mutants")]
pub(crate) fn plant(name: &str) -> Result<(), String> {
    use k3s_server::mutants::{Mutant, plant};
    let mutant = Mutant::ALL.iter().find(|mutant| mutant.name() == name);
    mutant
        .map(|mutant| plant(*mutant))
        .ok_or_else(|| format!("there is no planted fault named {name}"))
}

/// Returns an error, because this build has no planted faults.
#[cfg(not(feature = "mutants"))]
pub(crate) fn plant(_name: &str) -> Result<(), String> {
    Err(MISSING.to_owned())
}

/// The error message of a build without the feature `mutants`.
pub(crate) const MISSING: &str =
    "this build has no planted faults; run `make sim-mutants` to build with them";

/// Returns the names of the planted faults in this build, which may have none.
pub(crate) fn names() -> Vec<&'static str> {
    let all = k3s_server::mutants::Mutant::ALL.iter().map(|mutant| mutant.name());
    if cfg!(feature = "mutants") { all.collect() } else { Vec::new() }
}
