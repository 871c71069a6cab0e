//! `bench-sd` compares k3s-server with etcd on emulated or real SD cards. `bench/README.md`
//! describes its options and its method.

mod bench;
mod bulk;
mod cached_get;
mod card;
mod cluster;
mod cold_stall;
mod k3s;
mod large_data;
mod limit;
mod load;
mod machine;
mod measures;
mod neighbour;
mod on_cards;
mod plan;
mod plot;
mod pod;
mod power_cut;
mod report;
mod resume;
mod rig;
mod s3_sink;
mod share;
mod shared_card;
mod subject;
mod sys;
mod targets;
mod upkeep;

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use bench::{Case, Settings};
use machine::now;
use subject::Subject;

const USAGE: &str = "\
bench-sd [only=WORD,WORD] [quick=1] [rounds=N] [seconds=N] [idle=SECONDS] [dir=DIRECTORY] [results=DIRECTORY] [etcd=PROGRAM] [kine=PROGRAM] [ours=PROGRAM] [other=PROGRAM,PROGRAM]
bench-sd k3s k3s=PROGRAM [ours=PROGRAM] [cards=CARD,CARD] [only=WORD,WORD] [rounds=N] [seconds=N] [idle=SECONDS] [results=DIRECTORY]
bench-sd shared [ours=PROGRAM] [cards=CARD,CARD] [only=WORD,WORD] [rounds=N] [seconds=N]
bench-sd bulk [ours=PROGRAM] [other=PROGRAM] [cards=CARD,CARD] [rounds=N] [seconds=N] [megabytes=N]
bench-sd on-cards CARD K3S-SERVER COMMAND...
bench-sd list
bench-sd table [results=DIRECTORY]    regenerates the table and the plots from results.json";

const OPTIONS: &[&str] = &[
    "only", "quick", "rounds", "seconds", "idle", "dir", "results", "etcd", "kine", "ours", "other",
];

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let ended = match arguments.split_first() {
        Some((first, rest)) if first == "card" => card::run(rest),
        Some((first, rest)) if first == "on-cards" => on_cards::run(rest),
        Some((first, rest)) if first == "plug" => card::hold_plugs(rest),
        Some((first, _)) if first == "list" => {
            list();
            Ok(())
        }
        Some((first, rest)) if first == "table" => regenerate_table(rest),
        Some((first, rest)) if first == "k3s" => with_k3s(rest),
        Some((first, rest)) if first == "shared" => options(rest, shared_card::OPTIONS)
            .map_err(Into::into)
            .and_then(|options| shared_card::measure(&options)),
        Some((first, rest)) if first == "bulk" => options(rest, bulk::OPTIONS)
            .map_err(Into::into)
            .and_then(|options| bulk::measure(&options)),
        _ => measure(&arguments),
    };
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-sd: {error}");
            ExitCode::FAILURE
        }
    }
}

fn list() {
    for group in plan::everything() {
        for work in &group.works {
            println!("{}", group.case(*work));
        }
    }
}

/// Parses `key=value` arguments, ignoring those with an empty value.
fn options(arguments: &[String], known: &[&str]) -> Result<BTreeMap<String, String>, String> {
    let mut options = BTreeMap::new();
    for argument in arguments {
        let (key, value) = argument.split_once('=').ok_or(USAGE)?;
        if !known.contains(&key) {
            return Err(format!("{key}: unknown option\n{USAGE}"));
        }
        if !value.is_empty() {
            options.insert(key.to_owned(), value.to_owned());
        }
    }
    Ok(options)
}

fn measure(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let options = options(arguments, OPTIONS)?;
    let number = |key: &str, quick: f64, thorough: f64| match options.get(key) {
        Some(text) => text.parse().map_err(|_| format!("{key}={text}: expected a number")),
        None => Ok(if options.contains_key("quick") { quick } else { thorough }),
    };
    let settings = Settings {
        rounds: number("rounds", 1.0, 3.0)? as usize,
        seconds: number("seconds", 4.0, 10.0)?,
        // A run shorter than the checkpoint period would under-report the bytes written.
        idle_seconds: number("idle", 60.0, 1800.0)?,
        directory: options.get("dir").map(PathBuf::from),
    };
    let words = options.get("only").map_or(Vec::new(), |words| {
        words.split(',').filter(|word| !word.is_empty()).map(str::to_owned).collect()
    });
    let groups = match settings.directory {
        Some(_) => plan::on_a_real_card(),
        None => plan::everything(),
    };
    let groups = plan::only(groups, &words);
    if groups.is_empty() {
        return Err("no case matches only=; `bench-sd list` prints all names".into());
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let etcd = match options.get("etcd") {
        Some(program) => Subject::etcd(PathBuf::from(program)),
        None => Subject::newest_etcd(&root)?,
    };
    let ours = Subject::ours(&root, options.get("ours").map(PathBuf::from))?;
    let sd = ours.with("ours-sd", "storage-medium: sd");
    let mut subjects = vec![etcd.clone(), ours.clone(), sd];
    let kine = options.get("kine").map(|program| Subject::kine(PathBuf::from(program)));
    subjects.extend(kine.clone());
    let others = options.get("other").into_iter().flat_map(|programs| programs.split(','));
    for other in others.map(|program| ours.another(PathBuf::from(program))) {
        let other_sd = other.with(&format!("{}-sd", other.name), "storage-medium: sd");
        subjects.extend([other, other_sd]);
    }
    let results = results_directory(&options);
    let named: Vec<&Subject> = [&etcd, &ours].into_iter().chain(&kine).collect();
    let heading = heading(&named, &settings, arguments);
    println!("{heading}");
    let mut cases = load_earlier_cases(&results);
    let everything = async {
        for group in &groups {
            bench::run_group(group, &subjects, &settings, |mut case| {
                case.date = now("%Y-%m-%d");
                let alone = BTreeMap::from([(case.name.clone(), case.clone())]);
                println!("{}", report::table(&alone));
                cases.insert(case.name.clone(), case);
                report::write(&results, &heading, &cases)
            })
            .await?;
        }
        Ok::<(), Box<dyn Error>>(())
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        tokio::select! {
            ended = everything => ended,
            // Dropping the future stops the servers and removes the cards.
            _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        }
    })?;
    println!("{}", targets::table(&cases));
    println!("written to {}", results.display());
    Ok(())
}

fn with_k3s(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let options = options(arguments, k3s::OPTIONS)?;
    k3s::run(&options, &results_directory(&options))
}

fn results_directory(options: &BTreeMap<String, String>) -> PathBuf {
    let usual = || Path::new(env!("CARGO_MANIFEST_DIR")).join("results");
    options.get("results").map_or_else(usual, PathBuf::from)
}

/// Regenerates the table and the plots from the stored results, keeping the heading.
fn regenerate_table(arguments: &[String]) -> Result<(), Box<dyn Error>> {
    let results = results_directory(&options(arguments, OPTIONS)?);
    let text = fs::read_to_string(results.join("table.md"))?;
    let (heading, _) = text.split_once("\n## ").ok_or("cannot find the heading in table.md")?;
    report::present(&results, heading, &load_earlier_cases(&results))
}

/// Loads the cases of earlier runs, so that a run can repeat only some of them.
fn load_earlier_cases(results: &Path) -> BTreeMap<String, Case> {
    let text = fs::read_to_string(results.join("results.json")).unwrap_or_default();
    serde_json::from_str(&text).unwrap_or_default()
}

/// Returns the heading, with the machine and the versions.
fn heading(subjects: &[&Subject], settings: &Settings, arguments: &[String]) -> String {
    let card = settings.directory.as_ref().map_or_else(
        || "emulated cards, each server on its own".to_owned(),
        |directory| format!("a real card: {}", directory.display()),
    );
    let versions: Vec<String> =
        subjects.iter().map(|subject| format!("{}: {}", subject.name, subject.version())).collect();
    format!(
        "# Measured by `make bench-sd`\n\n\
         Last run {} with `bench-sd {}`; {card}.\n\
         Cases that this run did not repeat keep the figures of earlier runs. Each row has its own date, number of rounds, and \
         length of a round; with several rounds a figure is their median.\n\
         Machine of the last run: {}. {}.\n",
        now("%Y-%m-%d %H:%M UTC"),
        arguments.join(" "),
        machine::description(),
        versions.join("; "),
    )
}
