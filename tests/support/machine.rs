//! One server: a loopback address, a directory with configuration, data and output, and a process
//! that may run. [`super::ask`] has the commands and clients that talk to it.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use k3s_server::timings::SMALL;
use k3s_server::versions::PRETEND;
use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::lan::{Place, inside};
use super::process::{Process, Ran, behind};
use super::street::Street;
pub use super::wait::until;
use super::{Endpoint, Options, TlsFiles, evidence, load, wait};

/// Exit status: the configuration has to be changed before another start makes sense.
pub const CONFIGURATION: i32 = 78;

/// Longest wait for anything.
pub const LONG: Duration = super::HANGS;

/// Printed once by every start that succeeds.
const READY: &str = " event=Ready";

/// The program under test.
pub fn program() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_k3s-server"));
    // The developer's own K3S_* variables and journal must not reach the test.
    command.env_clear();
    command
}

/// One server's process, with its address and its directory.
///
/// The kernel kills the process when the thread that started it ends.
#[derive(Debug)]
pub struct Machine {
    pub name: String,
    pub address: Ipv4Addr,
    /// Where it serves clients and other servers, if not at `address`.
    pub ipv6: Option<Ipv6Addr>,
    pub dir: PathBuf,
    /// Data, if not in `dir`: a card that was put into another machine.
    db_dir: PathBuf,
    process: Option<Process>,
    runs: u32,
    tls: bool,
    /// The release that its process pretends to be: see `k3s_server::versions`.
    pub release: Option<&'static str>,
    /// On a network of its own.
    pub place: Option<Place>,
    /// Its configuration says nothing of addresses.
    pub finds_address: bool,
    /// More variables for its process.
    pub environment: Vec<(&'static str, &'static str)>,
    /// A line of shell before each start, such as `umask 0`.
    pub shell: Option<&'static str>,
    /// It has the pauses and sizes of a release, not the small ones of `k3s_server::timings`.
    pub real_timings: bool,
    /// `dir`, unless a cluster owns it. Dropped after the process, which writes into it.
    home: Option<TempDir>,
}

/// Making and configuring one.
impl Machine {
    /// Where the lines given to [`Self::configure`] begin in the file.
    pub const FIRST_LINE: usize = 7;

    /// A machine that has never run, with its files in a new directory below `dir`.
    pub fn new(dir: &Path, name: &str, address: Ipv4Addr) -> Self {
        let dir = dir.join(name);
        fs::create_dir_all(&dir).unwrap();
        Self::in_dir(dir, name, address)
    }

    /// A configured machine outside any [`super::cluster::Cluster`]; it has never run.
    pub fn configured(name: &str, lines: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut machine = Self::in_dir(home.path().to_owned(), name, Street::new().address(1));
        machine.home = Some(home);
        machine.configure(lines);
        machine
    }

    /// A configured machine with the settings that a real etcd would get in its place.
    pub fn like_etcd(options: &Options) -> Self {
        let mut machine = Self::configured("pi-1", "");
        machine.tls = options.tls;
        let settings: Value = options.etcd_settings.clone().into();
        machine.set(&format!("insecure-http: {}\netcd-arg: {settings}\n", !options.tls));
        machine
    }

    fn in_dir(dir: PathBuf, name: &str, address: Ipv4Addr) -> Self {
        load::reserve(2);
        Self {
            name: name.to_owned(),
            address,
            ipv6: None,
            db_dir: dir.join("db"),
            dir,
            process: None,
            runs: 0,
            tls: true,
            release: None,
            place: None,
            finds_address: false,
            environment: Vec::new(),
            shell: None,
            real_timings: false,
            home: None,
        }
    }

    /// Writes the configuration: name, directory, addresses, and these lines.
    pub fn configure(&self, lines: &str) {
        let Self { name, address, db_dir, .. } = self;
        let db_dir = db_dir.display();
        let addresses = if self.finds_address {
            String::new()
        } else {
            let host = self.host();
            let second = self.ipv6.map_or_else(String::new, |address| format!(",{address}"));
            format!(
                "node-ip: {address}{second}\nclient-listen: '{host}:2379'\n\
                 peer-listen: '{host}:2380'\nmetrics-listen: {address}:2381\n"
            )
        };
        let text = format!("node-name: {name}\ndb-dir: {db_dir}\n{addresses}{lines}");
        fs::write(self.config(), text).unwrap();
        fs::set_permissions(self.config(), PermissionsExt::from_mode(0o600)).unwrap();
    }

    /// Puts lines into the configuration, in the place of those with the same keys.
    pub fn set(&self, lines: &str) {
        lines.lines().filter_map(|line| line.split(':').next()).for_each(|key| self.unset(key));
        let text = fs::read_to_string(self.config()).unwrap();
        fs::write(self.config(), text + lines).unwrap();
    }

    /// Removes a key's line from the configuration.
    pub fn unset(&self, key: &str) {
        let text = fs::read_to_string(self.config()).unwrap();
        let kept = text.lines().filter(|line| line.split(':').next() != Some(key));
        let kept: String = kept.map(|line| format!("{line}\n")).collect();
        fs::write(self.config(), kept).unwrap();
    }

    /// Lines of a configuration that joins through another machine.
    pub fn joining(&self, through: &Self) -> String {
        format!("server: {}\ntoken-file: {}\n", through.url(), through.token_file().display())
    }

    /// Moves to another address; to be configured again.
    pub fn move_to(&mut self, address: Ipv4Addr) {
        assert!(self.process.is_none(), "{} runs", self.name);
        self.address = address;
    }

    /// Puts a card in, and names it in the configuration if there is one.
    pub fn insert(&mut self, card: PathBuf) {
        if self.config().exists() {
            self.set(&format!("db-dir: {}\n", card.display()));
        }
        self.db_dir = card;
    }
}

/// Its files and addresses.
impl Machine {
    pub fn config(&self) -> PathBuf {
        self.dir.join("config.yaml")
    }

    pub fn db_dir(&self) -> &Path {
        &self.db_dir
    }

    pub fn tls_dir(&self) -> PathBuf {
        self.db_dir.join("tls")
    }

    pub fn token_file(&self) -> PathBuf {
        self.db_dir.join("token")
    }

    /// The token that other servers join with.
    pub fn token(&self) -> String {
        fs::read_to_string(self.token_file()).unwrap().trim().to_owned()
    }

    /// Its member id, as it is written in its identity.
    pub fn id(&self) -> u64 {
        let text = fs::read_to_string(self.db_dir.join("node.json")).unwrap();
        let json: Value = serde_json::from_str(&text).unwrap();
        u64::from_str_radix(json["node"].as_str().unwrap(), 16).unwrap()
    }

    /// Copies the card as it is now.
    pub fn image(&self, to: &Path) {
        copy_dir(&self.db_dir, to);
    }

    /// Every file below the data directory with its content.
    pub fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut found = BTreeMap::new();
        collect(&self.db_dir, &mut found);
        found
    }

    /// Where it serves, as it stands before a port.
    fn host(&self) -> String {
        self.ipv6.map_or_else(|| self.address.to_string(), |address| format!("[{address}]"))
    }

    /// Its IPv4 address with this port.
    pub fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.address)
    }

    /// As K3s names a server to one that joins.
    pub fn url(&self) -> String {
        format!("https://{}:6443", self.host())
    }

    pub fn client_url(&self) -> String {
        self.endpoint().url()
    }

    pub fn peer_url(&self) -> String {
        format!("https://{}:2380", self.host())
    }

    /// For a client with this server's own client certificate.
    pub fn endpoint(&self) -> Endpoint {
        let file = |name| self.tls_dir().join(name);
        Endpoint {
            address: format!("{}:2379", self.host()),
            metrics_address: self.at(2381),
            tls: self.tls.then(|| TlsFiles {
                ca: file("ca.crt"),
                certificate: file("client.crt"),
                key: file("client.key"),
            }),
        }
    }
}

/// Its process.
impl Machine {
    /// The program with these arguments and this machine's configuration.
    pub fn program(&self, arguments: &[&str]) -> Command {
        let mut command = program();
        command.args(arguments).arg("--config").arg(self.config());
        command
    }

    /// Starts the process and does not wait for anything.
    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Starts the process with more arguments.
    pub fn start_with(&mut self, arguments: &[&str]) {
        self.spawn(self.program(&["server"]).args(arguments));
    }

    /// Starts this command as the server's process.
    pub fn spawn(&mut self, command: &mut Command) {
        assert!(self.process.is_none(), "{} runs already", self.name);
        self.runs += 1;
        self.process = Some(self.launch(command, &self.log_file(self.runs)));
    }

    fn launch(&self, command: &mut Command, log: &Path) -> Process {
        command.envs(self.environment.iter().copied());
        command.envs(self.release.map(|release| (PRETEND, release)));
        command.envs((!self.real_timings).then_some((SMALL, "1")));
        let script = self.shell.map(|line| format!("{line}\nexec \"$0\" \"$@\""));
        let mut in_shell = script.map(|script| behind(&["/bin/sh", "-c", &script], command));
        let command = in_shell.as_mut().unwrap_or(command);
        // The directory may be that of an earlier machine with the same name.
        drop(fs::remove_file(log));
        match self.place {
            None => Process::start(command, log),
            Some(place) => Process::start(&mut inside(place.own, command), log),
        }
    }

    /// Waits for READY, and says how long it took.
    pub fn ready(&mut self) -> Duration {
        let began = Instant::now();
        self.says(READY);
        if self.place.is_none() {
            self.wait_until("answers /readyz", |own| {
                own.get("/readyz").starts_with("HTTP/1.1 200")
            });
        }
        began.elapsed()
    }

    /// Starts and waits for READY.
    pub fn up(&mut self) -> Duration {
        self.start();
        self.ready()
    }

    /// The same machine, ready.
    pub fn started(mut self) -> Self {
        self.up();
        self
    }

    /// A start that must end by itself without having served. What it prints is not part of
    /// [`Self::log`].
    pub fn try_start(&self, arguments: &[&str]) -> Ran {
        let log = self.dir.join("log-attempt");
        let mut process = self.launch(self.program(&["server"]).args(arguments), &log);
        until("the start ends", || {
            let ended = process.has_ended();
            assert!(ended || !process.printed().contains(READY), "{} serves", self.name);
            ended
        });
        let status = process.ended().code().unwrap_or(-1);
        Ran { status, out: process.printed(), err: String::new() }
    }

    /// Starts, and expects a refusal that no repetition changes. What it printed.
    pub fn refused(&mut self) -> String {
        self.start();
        let (status, printed) = self.ended();
        assert_eq!(status, CONFIGURATION, "{}:\n{printed}", self.name);
        printed
    }

    /// Waits until this start has printed something.
    pub fn says(&mut self, text: &str) {
        self.process_mut().wait_until_printed(text);
    }

    /// Waits until something is true of it. Fails at once if its process ends.
    pub fn wait_until(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        until(&format!("{} {what}", self.name), || {
            let holds = holds(self);
            let is_lost = !holds && self.process_mut().has_ended();
            assert!(!is_lost, "{} ended before it {what}:\n{}", self.name, self.printed());
            holds
        });
    }

    /// What this start has printed so far.
    pub fn printed(&self) -> String {
        let printed = fs::read_to_string(self.log_file(self.runs)).unwrap_or_default();
        wait::observed(&self.name, &printed);
        printed
    }

    /// What all starts have printed.
    pub fn log(&self) -> String {
        (1..=self.runs).filter_map(|run| fs::read_to_string(self.log_file(run)).ok()).collect()
    }

    fn log_file(&self, run: u32) -> PathBuf {
        self.dir.join(format!("log-{run}"))
    }

    fn process(&self) -> &Process {
        self.process.as_ref().unwrap_or_else(|| panic!("{} does not run", self.name))
    }

    fn process_mut(&mut self) -> &mut Process {
        let name = &self.name;
        self.process.as_mut().unwrap_or_else(|| panic!("{name} does not run"))
    }

    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    pub fn pid(&self) -> u32 {
        self.process().pid()
    }

    /// Memory and processor time so far.
    pub fn usage(&self) -> super::process::Usage {
        self.process().usage()
    }

    /// Whether its process has ended by itself; then it may be started again, as systemd does.
    pub fn has_ended(&mut self) -> bool {
        let ended = self.process_mut().has_ended();
        if ended {
            self.process = None;
        }
        ended
    }

    /// Waits for the process to end by itself. Its status (-1 after a signal), and what it printed.
    pub fn ended(&mut self) -> (i32, String) {
        let status = self.process_mut().ended();
        self.process = None;
        (status.code().unwrap_or(-1), self.printed())
    }

    /// SIGTERM must end in status 0, and no thread may have panicked.
    pub fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        let (status, printed) = self.ended();
        let is_clean = status == 0 && !printed.contains("panicked");
        assert!(is_clean, "{} ended with {status}:\n{printed}", self.name);
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.process_mut().kill();
        self.process = None;
    }

    /// SIGSTOP: it hangs, and its connections stay open.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP);
    }

    /// SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT);
    }

    pub fn signal(&self, signal: Signal) {
        self.process().signal(signal);
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if thread::panicking() {
            evidence::keep_file(&self.config());
            (1..=self.runs).for_each(|run| evidence::keep_file(&self.log_file(run)));
        }
    }
}

/// Everything below `from`, with the modes of the files.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    fs::set_permissions(to, fs::metadata(from).unwrap().permissions()).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), &target).unwrap();
        }
    }
}

fn collect(dir: &Path, found: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            collect(&path, found);
        } else {
            found.insert(path.clone(), fs::read(&path).unwrap());
        }
    }
}
