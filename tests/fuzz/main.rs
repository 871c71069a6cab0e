//! Fuzz tests for all code that parses external input. No input may cause a panic, a hang or an
//! excessive allocation.
//!
//! The fuzzer is a plain mutation loop over a seed corpus. It has no coverage feedback, so that it
//! runs in `cargo test` on the stable compiler. `fuzz/` runs the same targets under cargo-fuzz for
//! longer campaigns.
//!
//! - The seed and the number of inputs are fixed, so the result changes only with the code or the
//!   corpus.
//! - `FUZZ_SEED=n` selects other inputs. `FUZZ_SECONDS=n` runs each target for that time instead of
//!   a fixed number of inputs.
//! - A failing input is written to `target/fuzz/<target>/`. After fixing the bug, move it to
//!   `fuzz/corpus/<target>/`, whose files are always tried unchanged first.
//! - `UPDATE_CORPUS=1` writes the generated seeds into the corpus.
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failed unwrap is a failed test")]
#![allow(missing_docs, clippy::print_stdout, clippy::print_stderr, reason = "test code")]
#![allow(
    clippy::let_underscore_must_use,
    reason = "targets ignore results on purpose, and only look for panics"
)]

mod mutate;
mod targets;

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use k3s_server::testkit::Random;
use mutate::Mutator;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use targets::Target;

const SEED: u64 = 20_260_101;
/// The time limit for one input, with a margin for a busy machine.
const INPUT_MAX: Duration = Duration::from_secs(10);
/// The limit on the address space of this process, including stacks and allocator arenas. A parser
/// that trusts a corrupted length field exceeds it.
const ADDRESS_SPACE_MAX: u64 = 8 << 30;

/// Generates one test per target, so that the targets run in parallel and a failure names its
/// target.
macro_rules! targets {
    ($($name:ident),* $(,)?) => {
        $(
            #[test]
            fn $name() {
                fuzz(stringify!($name));
            }
        )*

        #[test]
        fn every_target_is_run() {
            let run = [$(stringify!($name)),*];
            let known: Vec<_> = targets::ALL.iter().map(|target| target.name).collect();
            assert_eq!(known, run);
        }
    };
}

targets!(
    bolt,
    command,
    config,
    flags,
    identity,
    join,
    objects_json,
    objects_protobuf,
    pki,
    records,
    releases,
    requests,
    snapshot,
    token,
    wal,
    wal_frame,
    wal_tools
);

fn fuzz(name: &str) {
    let target = targets::ALL.iter().find(|target| target.name == name).expect("a known target");
    let number = |name: &str| -> Option<u64> {
        std::env::var(name).ok().map(|text| text.parse().expect("a number"))
    };
    let seed = number("FUZZ_SEED").unwrap_or(SEED);
    let budget = number("FUZZ_SECONDS").map_or(Budget::Inputs(target.inputs), |seconds| {
        Budget::Time(Duration::from_secs(seconds))
    });
    limit_memory();
    match run(target, &corpus(target), Random::new(seed), budget) {
        Ok(tried) => println!("{name}: {tried} inputs, FUZZ_SEED={seed}"),
        Err(failure) => panic!("{name}: {}, FUZZ_SEED={seed}", save_input(target, &failure)),
    }
}

fn limit_memory() {
    let (_, hard) = getrlimit(Resource::RLIMIT_AS).unwrap();
    setrlimit(Resource::RLIMIT_AS, ADDRESS_SPACE_MAX.min(hard), hard).unwrap();
}

/// Checks that the mutation loop is able to find a bug at all.
#[test]
fn a_planted_bug_is_found() {
    fn buggy(input: &[u8]) {
        // The bug needs an intact magic number, followed by a length field that exceeds the input.
        if let [b'M', b'G', length, rest @ ..] = input {
            assert!(usize::from(*length) <= rest.len() + 64, "read past the end");
        }
    }
    let target =
        Target { name: "planted", inputs: 0, seeds: Vec::new, dictionary: &[], run: buggy };
    let corpus = vec![b"MG\x03abc".to_vec(), b"MG\x00".to_vec()];
    let failure = run(&target, &corpus, Random::new(SEED), Budget::Inputs(100_000));
    let failure = failure.expect_err("the planted bug");
    assert!(failure.description.contains("read past the end"), "{}", failure.description);
    assert!(failure.input.starts_with(b"MG"));
}

/// Compares the fuzz target's list of messages with the protocol's descriptors, so that no new
/// request is missed.
#[test]
fn every_request_of_the_protocol_is_decoded() {
    use prost::Message;
    let descriptors =
        prost_types::FileDescriptorSet::decode(k3s_server::proto::DESCRIPTORS).unwrap();
    let messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let requests = messages.map(|message| message.name()).filter(|name| name.ends_with("Request"));
    let decoded: Vec<_> = targets::requests::messages().collect();
    let missing: Vec<_> = requests.filter(|name| !decoded.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// The budget of one target: a number of inputs, or a duration.
#[derive(Clone, Copy, Debug)]
enum Budget {
    Inputs(usize),
    Time(Duration),
}

/// A failing input, with a description of the failure.
#[derive(Debug)]
struct Failure {
    input: Vec<u8>,
    description: String,
}

/// Tries the corpus unchanged, then mutations of it. Returns how many inputs were tried.
fn run(
    target: &Target,
    corpus: &[Vec<u8>],
    random: Random,
    budget: Budget,
) -> Result<usize, Failure> {
    assert!(!corpus.is_empty(), "no corpus for {}", target.name);
    for input in corpus {
        attempt(target, input)?;
    }
    let mut mutator = Mutator::new(random, corpus, target.dictionary);
    let (started, mut tried) = (Instant::now(), corpus.len());
    loop {
        let done = match budget {
            Budget::Inputs(inputs) => corpus.len() + inputs <= tried,
            Budget::Time(time) => time <= started.elapsed(),
        };
        if done {
            return Ok(tried);
        }
        attempt(target, &mutator.input())?;
        tried += 1;
    }
}

fn attempt(target: &Target, input: &[u8]) -> Result<(), Failure> {
    let started = Instant::now();
    let outcome = catch_unwind(AssertUnwindSafe(|| (target.run)(input)));
    let description = match outcome {
        Ok(()) if started.elapsed() < INPUT_MAX => return Ok(()),
        Ok(()) => format!("took {:?}", started.elapsed()),
        Err(panic) => panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
            .unwrap_or_else(|| "panicked".to_owned()),
    };
    Err(Failure { input: input.to_vec(), description })
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Returns the target's generated seeds and the files in `fuzz/corpus/<target>`.
fn corpus(target: &Target) -> Vec<Vec<u8>> {
    let dir = root().join("fuzz/corpus").join(target.name);
    let made = (target.seeds)();
    if std::env::var_os("UPDATE_CORPUS").is_some() {
        fs::create_dir_all(&dir).unwrap();
        for (index, seed) in made.iter().enumerate() {
            fs::write(dir.join(format!("seed-{index:02}")), seed).unwrap();
        }
    }
    let mut files: Vec<PathBuf> =
        dir.read_dir().into_iter().flatten().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    made.into_iter().chain(files.iter().map(|file| fs::read(file).unwrap())).collect()
}

/// Saves a failing input below `target/fuzz`, and returns a failure message that names the file.
fn save_input(target: &Target, failure: &Failure) -> String {
    let dir = root().join("target/fuzz").join(target.name);
    fs::create_dir_all(&dir).unwrap();
    let file = dir.join(format!("{:08x}", crc32c::crc32c(&failure.input)));
    fs::write(&file, &failure.input).unwrap();
    format!("{}; the input is in {}", failure.description, file.display())
}
