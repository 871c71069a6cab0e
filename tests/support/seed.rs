//! Seeds of randomized tests. Each seed is printed, so that a run can be repeated.

/// Returns the seed in this environment variable, which `.ci/test` sets in CI, or a new one.
pub fn from_env(variable: &str) -> u64 {
    from_env_or(variable, getrandom::u64().expect("random numbers from the kernel"))
}

/// Returns the seed in this environment variable, or `default`.
pub fn from_env_or(variable: &str, default: u64) -> u64 {
    let seed = std::env::var(variable).map_or(default, |text| {
        text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number"))
    });
    println!("{variable}={seed}");
    seed
}
