//! `bench-sd bulk`: measures the reads and fsyncs of a pod during each bulk job of the datastore.
//!
//! The server runs as under the board package: with the card settings, and started in the realtime
//! I/O class. The scrub is started through a variable that only a `testkit` build reads.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::load::puts;
use crate::measures::median;
use crate::pod::{Latencies, Pod};
use crate::rig::{Medium, run, text};
use crate::s3_sink::S3Sink;
use crate::subject::Subject;
use crate::{machine, sys};

pub const OPTIONS: &[&str] = &["ours", "other", "cards", "rounds", "seconds", "megabytes"];

const VALUE_BYTES: usize = 16 << 10;

type Failure = Box<dyn Error>;

/// The latencies during each job of one round, in the order of the jobs.
type Round = Vec<(&'static str, Latencies)>;

/// Runs all rounds and prints the table. The builds take turns, so that load disturbs them alike.
pub fn measure(options: &BTreeMap<String, String>) -> Result<(), Failure> {
    let option = |key: &str, usual| options.get(key).map_or(usual, String::as_str);
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let program = fs::canonicalize(option("ours", "target/debug/k3s-server"))?;
    let ours = Subject { is_realtime: true, ..Subject::ours(&root, Some(program))? };
    let other = options.get("other").map(|program| ours.another(PathBuf::from(program)));
    let subjects: Vec<_> = [ours].into_iter().chain(other).collect();
    let (rounds, megabytes): (u64, u64) =
        (option("rounds", "3").parse()?, option("megabytes", "100").parse()?);
    let length = Duration::from_secs(option("seconds", "10").parse()?);
    let runtime = tokio::runtime::Runtime::new()?;
    println!("{}. {megabytes} MB of data; medians of {rounds} rounds.\n", machine::description());
    println!("| case | s | read p50 / p99, ms | x quiet | fsync p50 / p99, ms | x quiet |");
    println!("|---|---:|---:|---:|---:|---:|");
    for profile in option("cards", "typical-a1").split(',') {
        let mut results = vec![Vec::new(); subjects.len()];
        for seed in 1..=rounds {
            for (subject, results) in subjects.iter().zip(&mut results) {
                results.push(runtime.block_on(round(subject, profile, seed, megabytes, length))?);
            }
        }
        for (subject, rounds) in subjects.iter().zip(&results) {
            print(&format!("{profile}/{}", subject.name), rounds);
        }
    }
    Ok(())
}

fn print(case: &str, rounds: &[Round]) {
    for (job, (name, _)) in rounds.first().into_iter().flatten().enumerate() {
        let of = |figure: &dyn Fn(&Latencies, &Latencies) -> f64| {
            median(rounds.iter().map(|round| figure(&round[job].1, &round[0].1)).collect())
        };
        let columns = |kind: usize| {
            let (p50, p99) = (of(&|it, _| it.p50_ms[kind]), of(&|it, _| it.p99_ms[kind]));
            let ratio = of(&|it, quiet| it.p99_ms[kind] / quiet.p99_ms[kind]);
            format!("{p50:.1} / {p99:.0} | {ratio:.1}")
        };
        let seconds = of(&|it, _| it.seconds);
        println!("| {case}/{name} | {seconds:.1} | {} | {} |", columns(0), columns(1));
    }
}

async fn round(
    subject: &Subject,
    profile: &str,
    seed: u64,
    megabytes: u64,
    length: Duration,
) -> Result<Round, Failure> {
    let card = |name| {
        let mut card = Medium::shared(name, profile, seed)?;
        card.board_settings("apply", &subject.program)?;
        Ok::<_, Failure>(card)
    };
    let cards = vec![card("first")?, card("second")?];
    let (pod, other_pod) = (Pod::new(&cards[0])?, Pod::new(&cards[1])?);
    let data = cards[0].path();
    cards[0].slow(false)?;
    let mut cluster = Cluster::start(subject, cards, 1, 0).await?;
    let connections = cluster.connections(4, Duration::from_secs(60)).await?;
    puts::fill(&connections, megabytes * 1_000_000 / VALUE_BYTES as u64, VALUE_BYTES).await;
    let idle = async || {
        tokio::time::sleep(length).await;
        Ok(())
    };

    restart_cold(&mut cluster).await?;
    let mut round = vec![("quiet", pod.during(idle()).await?)];
    round.push(("backup", pod.during(async { save(subject, &data, &[]) }).await?));
    let backup = files_below(&data.join("db/backups")).pop().ok_or("no backup was written")?;
    let token = data.join("db/token");
    round.push(("upload", upload(subject, &data, &pod).await?));
    round.push(("import", other_pod.during(async { import(&cluster, &backup, &token) }).await?));

    restart_cold(&mut cluster).await?;
    let receiving = other_pod.start();
    round.push(("snapshot-send", pod.during(cluster.join(1)).await?));
    round.push(("snapshot-receive", receiving.stop()?));

    cluster.subject.environment.push(("K3S_SERVER_TEST_SCRUB".to_owned(), "1".to_owned()));
    restart_cold(&mut cluster).await?;
    round.push(("scrub", pod.during(idle()).await?));
    Ok(round)
}

/// Restarts the first server with none of its files in the page cache.
async fn restart_cold(cluster: &mut Cluster) -> Result<(), Failure> {
    cluster.slow(false)?;
    cluster.end(0, sys::SIGTERM);
    cluster.launch(0)?;
    cluster.wait_until_serves(0).await?;
    cluster.wait_until_quiet().await?;
    evict_from_cache(&cluster.media[0].path());
    cluster.slow(true)
}

fn save(subject: &Subject, data: &Path, flags: &[&str]) -> Result<(), Failure> {
    let config = data.join("config.yaml");
    let arguments = [&["etcd-snapshot", "save", "--config", text(&config)], flags].concat();
    run(text(&subject.program), &arguments).map(drop)
}

/// Makes another backup, and measures only its upload, which has to read the file from the card.
async fn upload(subject: &Subject, data: &Path, pod: &Pod) -> Result<Latencies, Failure> {
    let (backups, pod) = (data.join("db/backups"), pod.clone());
    let sink = S3Sink::start(move || {
        evict_from_cache(&backups);
        pod.start()
    })?;
    let endpoint = format!("--s3-endpoint=http://{}", sink.address);
    let flags = ["--s3", &endpoint, "--s3-bucket=b", "--s3-access-key=a", "--s3-secret-key=s"];
    save(subject, data, &[&flags[..], &["--name=uploaded"]].concat())?;
    sink.upload_started()?.stop()
}

/// Imports a backup on the second card, in the class that the unit's `ExecStartPre` has.
fn import(cluster: &Cluster, backup: &Path, token: &Path) -> Result<(), Failure> {
    let card = cluster.media[1].path();
    let (config, target) = (card.join("import.yaml"), card.join("imported"));
    let settings = format!("db-dir: {}\ndata-dir: {}/k3s\n", text(&target), text(&card));
    fs::write(&config, settings + "cluster-init: true\nnode-ip: 127.0.0.1\n")?;
    let program = text(&cluster.subject.program);
    let import = ["import", "--config", text(&config), "--token-file", text(token), text(backup)];
    run("ionice", &[&["-c", "realtime", program][..], &import].concat()).map(drop)
}

fn evict_from_cache(directory: &Path) {
    for file in files_below(directory).iter().flat_map(File::open) {
        sys::forget_pages(&file, 0, 0);
    }
}

/// Lists the files below a directory, the largest last.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let expand = |path: PathBuf| if path.is_dir() { files_below(&path) } else { vec![path] };
    let mut files: Vec<_> = paths.flat_map(expand).collect();
    files.sort_by_key(|file| fs::metadata(file).map_or(0, |metadata| metadata.len()));
    files
}
