//! One k3s-server: a loopback address, a directory with its configuration, data and logs, and
//! possibly a running process. [`super::requests`] has the commands and clients for it.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use k3s_server::isolation;
use k3s_server::timings::SMALL;
use k3s_server::versions::PRETEND;
use nix::sys::signal::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::lan::{Place, inside};
use super::process::{CommandResult, Process, behind};
use super::subnet::Subnet;
pub use super::wait::until;
use super::{Endpoint, Options, TlsFiles, evidence, load, wait};

/// The exit status which means that another start is useless until the configuration changes.
pub const CONFIGURATION: i32 = 78;

/// The timeout of every wait.
pub const LONG: Duration = super::HANG_TIMEOUT;

/// The text that every successful start logs once.
const READY: &str = " event=Ready";

/// Returns a command that runs the binary under test.
pub fn program() -> Command {
    // `.ci/test` provides a copy that other users can run, even if they cannot enter the clone.
    let public_copy = std::env::var_os("TEST_SERVER");
    let binary = public_copy.unwrap_or_else(|| env!("CARGO_BIN_EXE_k3s-server").into());
    let mut command = Command::new(binary);

    // The developer's own `K3S_*` and journal variables must not affect the test.
    command.env_clear();
    // Servers look up the names of their peers. No query may reach the developer's name server,
    // which may be slow, or know a real board named `pi-1`.
    command.env("RES_OPTIONS", "attempts:0");
    command.env(isolation::VARIABLE, "1");
    command
}

/// One server's process, with its address and its directory.
///
/// The kernel kills the process when the thread that started it ends.
#[derive(Debug)]
pub struct Machine {
    pub name: String,
    pub address: Ipv4Addr,
    /// The address for clients and peers, if they do not use `address`.
    pub ipv6: Option<Ipv6Addr>,
    pub dir: PathBuf,
    /// The data directory. It is outside `dir` after a test has moved an SD card between machines.
    db_dir: PathBuf,
    process: Option<Process>,
    runs: u32,
    tls: bool,
    /// The release that the process reports instead of its own: see `k3s_server::versions`.
    pub release: Option<&'static str>,
    /// The network namespace of the process, if it does not run on loopback.
    pub place: Option<Place>,
    /// Whether the configuration omits all addresses, so that the server must detect them.
    pub finds_address: bool,
    /// Additional environment variables of the process.
    pub environment: Vec<(&'static str, &'static str)>,
    /// A shell line that runs before each start, such as `umask 0`.
    pub shell: Option<&'static str>,
    /// Whether the server uses the intervals and sizes of a release instead of the small ones of
    /// `k3s_server::timings`.
    pub real_timings: bool,
    /// The owner of `dir`, unless a cluster owns it. It is dropped after the process, which writes
    /// into it.
    home: Option<TempDir>,
}

/// Creation and configuration.
impl Machine {
    /// The line number at which the lines given to [`Self::configure`] begin.
    pub const FIRST_LINE: usize = 7;

    /// Creates a machine without a configuration, in a new directory under `dir`.
    pub fn new(dir: &Path, name: &str, address: Ipv4Addr) -> Self {
        let dir = dir.join(name);
        fs::create_dir_all(&dir).unwrap();
        Self::in_dir(dir, name, address)
    }

    /// Creates a configured machine that belongs to no [`super::cluster::Cluster`], and does not
    /// start it.
    pub fn configured(name: &str, lines: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut machine = Self::in_dir(home.path().to_owned(), name, Subnet::new().address(1));
        machine.home = Some(home);
        machine.configure(lines);
        machine
    }

    /// Creates a configured machine with the same settings that a real etcd would get for
    /// `options`.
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

    /// Adds lines to the configuration, and removes existing lines with the same keys.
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

    /// Returns the configuration lines for a join through another machine.
    pub fn joining(&self, through: &Self) -> String {
        format!("server: {}\ntoken-file: {}\n", through.url(), through.token_file().display())
    }

    /// Changes the address of a stopped machine. The caller must configure the machine again.
    pub fn move_to(&mut self, address: Ipv4Addr) {
        assert!(self.process.is_none(), "{} runs", self.name);
        self.address = address;
    }

    /// Uses another data directory, and updates the configuration if there is one.
    pub fn insert(&mut self, card: PathBuf) {
        if self.config().exists() {
            self.set(&format!("db-dir: {}\n", card.display()));
        }
        self.db_dir = card;
    }
}

/// Files and addresses.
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

    /// Returns the token with which other servers join.
    pub fn token(&self) -> String {
        fs::read_to_string(self.token_file()).unwrap().trim().to_owned()
    }

    /// Returns the member id from the server's identity file.
    pub fn id(&self) -> u64 {
        let text = fs::read_to_string(self.db_dir.join("node.json")).unwrap();
        let json: Value = serde_json::from_str(&text).unwrap();
        u64::from_str_radix(json["node"].as_str().unwrap(), 16).unwrap()
    }

    /// Copies the data directory in its current state.
    pub fn image(&self, to: &Path) {
        copy_dir(&self.db_dir, to);
    }

    /// Returns the content of every file under the data directory.
    pub fn contents(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut found = BTreeMap::new();
        collect(&self.db_dir, &mut found);
        found
    }

    /// Returns the host part of the server's URLs.
    fn host(&self) -> String {
        self.ipv6.map_or_else(|| self.address.to_string(), |address| format!("[{address}]"))
    }

    /// Returns the machine's IPv4 address with this port.
    pub fn at(&self, port: u16) -> String {
        format!("{}:{port}", self.address)
    }

    /// Returns the URL that a joining server has as its `server` setting.
    pub fn url(&self) -> String {
        format!("https://{}:6443", self.host())
    }

    pub fn client_url(&self) -> String {
        self.endpoint().url()
    }

    pub fn peer_url(&self) -> String {
        format!("https://{}:2380", self.host())
    }

    /// Returns the client endpoint, with this server's own client certificate.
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

/// Process control.
impl Machine {
    /// Returns a k3s-server command with these arguments and this machine's configuration.
    pub fn program(&self, arguments: &[&str]) -> Command {
        let mut command = program();
        command.args(arguments).arg("--config").arg(self.config());
        command
    }

    /// Starts the server without waiting for it.
    pub fn start(&mut self) {
        self.start_with(&[]);
    }

    /// Starts the server with additional arguments.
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

    /// Waits until the server is ready, and returns how long that took.
    pub fn ready(&mut self) -> Duration {
        let began = Instant::now();
        self.wait_for_log_text(READY);
        if self.place.is_none() {
            self.wait_until("answers /readyz", |own| {
                own.get("/readyz").starts_with("HTTP/1.1 200")
            });
        }
        began.elapsed()
    }

    /// Starts the server, waits until it is ready, and returns how long that took.
    pub fn up(&mut self) -> Duration {
        self.start();
        self.ready()
    }

    /// Starts the server, and returns the machine when it is ready.
    pub fn started(mut self) -> Self {
        self.up();
        self
    }

    /// Runs a start that must exit without having served. Its output is not part of [`Self::log`].
    pub fn try_start(&self, arguments: &[&str]) -> CommandResult {
        let log = self.dir.join("log-attempt");
        let mut process = self.launch(self.program(&["server"]).args(arguments), &log);
        until("the start ends", || {
            let ended = process.has_ended();
            assert!(ended || !process.printed().contains(READY), "{} serves", self.name);
            ended
        });
        let status = process.ended().code().unwrap_or(-1);
        CommandResult { status, out: process.printed(), err: String::new() }
    }

    /// Starts the server, expects the exit status [`CONFIGURATION`], and returns the output.
    pub fn refused(&mut self) -> String {
        self.start();
        let (status, printed) = self.ended();
        assert_eq!(status, CONFIGURATION, "{}:\n{printed}", self.name);
        printed
    }

    /// Waits until the current run has logged this text.
    pub fn wait_for_log_text(&mut self, text: &str) {
        self.process_mut().wait_until_printed(text);
    }

    /// Waits until a condition holds. Fails at once if the process exits.
    pub fn wait_until(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        until(&format!("{} {what}", self.name), || {
            let holds = holds(self);
            let is_lost = !holds && self.process_mut().has_ended();
            assert!(!is_lost, "{} ended before it {what}:\n{}", self.name, self.printed());
            holds
        });
    }

    /// Returns the log of the current or last run.
    pub fn printed(&self) -> String {
        let printed = fs::read_to_string(self.log_file(self.runs)).unwrap_or_default();
        wait::observed(&self.name, &printed);
        printed
    }

    /// Returns the logs of all runs.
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

    /// Returns the memory and processor time of the process.
    pub fn usage(&self) -> super::process::Usage {
        self.process().usage()
    }

    /// Returns whether the process has exited by itself. If so, the machine can be started again.
    pub fn has_ended(&mut self) -> bool {
        let ended = self.process_mut().has_ended();
        if ended {
            self.process = None;
        }
        ended
    }

    /// Waits until the process exits, and returns its status (-1 after a signal) and its log.
    pub fn ended(&mut self) -> (i32, String) {
        let status = self.process_mut().ended();
        self.process = None;
        (status.code().unwrap_or(-1), self.printed())
    }

    /// Sends SIGTERM, and asserts that the process exits with status 0 and that no thread has
    /// panicked.
    pub fn stop(&mut self) {
        self.signal(Signal::SIGTERM);
        let (status, printed) = self.ended();
        let is_clean = status == 0 && !printed.contains("panicked");
        assert!(is_clean, "{} ended with {status}:\n{printed}", self.name);
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.process_mut().kill();
        self.process = None;
    }

    /// Sends SIGSTOP. The server hangs, and its connections stay open.
    pub fn pause(&self) {
        self.process().pause();
    }

    /// Sends SIGCONT.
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

/// Copies a directory recursively, with its file modes.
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
