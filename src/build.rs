//! Links the tests' build of the program at a fixed address.
//!
//! The tests start the program many thousand times, and the unoptimised one has 300,000 addresses
//! to relocate at each start. A build without the feature `testkit` stays position-independent.

// Cargo.toml lists these libraries only to select their features.
use indexmap as _;
use log as _;
use regex as _;

fn main() {
    println!("cargo::rerun-if-changed=src/build.rs");
    if std::env::var_os("CARGO_FEATURE_TESTKIT").is_some() {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
