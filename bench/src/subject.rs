//! The datastores under test: etcd and kine as K3s runs them, and k3s-server. All use mutual TLS.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

/// One datastore in the comparison.
#[derive(Clone, Debug)]
pub struct Subject {
    /// The name of its column in the table, such as `etcd`, `kine` or `ours`.
    pub name: String,
    pub kind: Kind,
    pub program: PathBuf,
    /// Additional lines for k3s-server's configuration file.
    pub settings: Vec<String>,
    /// The environment variables that its systemd unit sets.
    pub environment: Vec<(String, String)>,
    /// Whether k3s-server is started in the realtime I/O class, as under the board package.
    pub is_realtime: bool,
}

/// Returns the variables that a unit file sets.
fn environment_of(unit: &str) -> Vec<(String, String)> {
    unit.lines()
        .filter_map(|line| line.strip_prefix("Environment="))
        .flat_map(str::split_whitespace)
        .filter_map(|variable| variable.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

/// The kind of datastore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// etcd, with the tuning K3s gives it.
    Etcd,
    /// kine on SQLite, which K3s uses for a single server.
    Kine,
    /// k3s-server.
    Ours,
}

/// The TLS files that a client needs.
#[derive(Clone, Debug)]
pub struct ClientFiles {
    pub ca: PathBuf,
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Subject {
    /// Returns the newest etcd that `.ci/setup` has unpacked.
    pub fn newest_etcd(root: &Path) -> Result<Self, Box<dyn Error>> {
        let mut found: Vec<(Vec<u32>, PathBuf)> = fs::read_dir(root.join("target/etcd"))
            .map_err(|error| format!("target/etcd: {error}; run .ci/setup first"))?
            .flatten()
            .filter_map(|entry| {
                let name = entry.file_name().into_string().ok()?;
                let numbers = name.split('.').map(str::parse).collect::<Result<_, _>>().ok()?;
                Some((numbers, entry.path().join("etcd")))
            })
            .filter(|(_, program)| program.is_file())
            .collect();
        found.sort();
        let (_, program) = found.pop().ok_or("no etcd below target/etcd; run .ci/setup first")?;
        Ok(Self::etcd(program))
    }

    pub fn etcd(program: PathBuf) -> Self {
        Self {
            name: "etcd".into(),
            kind: Kind::Etcd,
            program,
            settings: Vec::new(),
            environment: Vec::new(),
            is_realtime: false,
        }
    }

    pub fn kine(program: PathBuf) -> Self {
        Self { name: "kine".into(), kind: Kind::Kine, ..Self::etcd(program) }
    }

    /// Returns k3s-server: `program`, or by default the build that packages and images ship.
    pub fn ours(root: &Path, program: Option<PathBuf>) -> Result<Self, Box<dyn Error>> {
        let program = program.unwrap_or_else(|| root.join("target/dist/k3s-server"));
        if !program.is_file() {
            return Err(
                format!("{} does not exist; `make bench-sd` builds it", program.display()).into()
            );
        }
        let unit = fs::read_to_string(root.join("systemd/k3s-server.service"))?;
        Ok(Self {
            name: "ours".into(),
            kind: Kind::Ours,
            program,
            settings: Vec::new(),
            environment: environment_of(&unit),
            is_realtime: false,
        })
    }

    /// Returns a variant with one more line of configuration.
    pub fn with(&self, name: &str, setting: &str) -> Self {
        let mut changed = self.clone();
        changed.name = name.to_owned();
        changed.settings.push(setting.to_owned());
        changed
    }

    /// Returns another build of the same datastore, to measure a change. Its column is named after
    /// its file.
    pub fn another(&self, program: PathBuf) -> Self {
        let name = format!("other-{}", program.file_name().unwrap_or_default().display());
        Self { name, program, ..self.clone() }
    }

    /// Returns the first line of its `--version`.
    pub fn version(&self) -> String {
        let output = Command::new(&self.program).arg("--version").output();
        let output = output.map(|o| String::from_utf8_lossy(&o.stdout).into_owned());
        output.unwrap_or_default().lines().next().unwrap_or("unknown").to_owned()
    }

    /// Returns the loopback address of a node. Each subject has its own subnet, so that all can run
    /// at once.
    pub fn address(&self, network: u8, number: usize) -> String {
        let third = network * 2 + u8::from(self.kind == Kind::Ours);
        format!("127.{}.{third}.{number}", 64 + std::process::id() % 128)
    }

    /// Prepares the first start, and returns the files that clients use.
    pub fn prepare(
        &self,
        shared: &Path,
        addresses: &[String],
        first_data: &Path,
    ) -> Result<ClientFiles, Box<dyn Error>> {
        match self.kind {
            Kind::Etcd | Kind::Kine => make_certificates(shared, addresses),
            Kind::Ours => {
                let tls = first_data.join("db/tls");
                Ok(ClientFiles {
                    ca: tls.join("ca.crt"),
                    certificate: tls.join("client.crt"),
                    key: tls.join("client.key"),
                })
            }
        }
    }

    /// Returns the command that starts node `number`, counted from 1, with its data in `data`. The
    /// first `initial_members` of `addresses` bootstrap the cluster.
    pub fn command(
        &self,
        number: usize,
        addresses: &[String],
        initial_members: usize,
        data: &Path,
        shared: &Path,
        first_data: &Path,
    ) -> Result<Command, Box<dyn Error>> {
        match self.kind {
            Kind::Etcd => {
                let known = &addresses[..initial_members.max(number)];
                let mut command = self.etcd_command(number, known, data, shared);
                if initial_members < number {
                    command.args(["--initial-cluster-state", "existing"]);
                }
                Ok(command)
            }
            Kind::Kine => Ok(self.kine_command(&addresses[number - 1], data, shared)),
            Kind::Ours => self.our_command(number, addresses, data, first_data),
        }
    }

    /// Returns the command that makes a backup on the card at `data`. etcd has none, because K3s
    /// does that itself.
    pub fn backup_command(&self, data: &Path) -> Option<Command> {
        let mut command = Command::new(&self.program);
        command.args(["etcd-snapshot", "save", "--config"]).arg(data.join("config.yaml"));
        command.env("K3S_SERVER_ISOLATED", "1");
        (self.kind == Kind::Ours).then_some(command)
    }

    /// Returns the command for etcd, with the settings of K3s' embedded etcd.
    fn etcd_command(
        &self,
        number: usize,
        addresses: &[String],
        data: &Path,
        shared: &Path,
    ) -> Command {
        let own = &addresses[number - 1];
        let members: Vec<String> = addresses
            .iter()
            .enumerate()
            .map(|(index, address)| format!("n{}=https://{address}:2380", index + 1))
            .collect();
        let file = |name: &str| shared.join(name);
        let mut command = Command::new(&self.program);
        command
            .args(["--name", &format!("n{number}"), "--log-level", "warn"])
            .arg("--data-dir")
            .arg(data.join("etcd"))
            .args(["--listen-client-urls", &format!("https://{own}:2379")])
            .args(["--advertise-client-urls", &format!("https://{own}:2379")])
            .args(["--listen-peer-urls", &format!("https://{own}:2380")])
            .args(["--initial-advertise-peer-urls", &format!("https://{own}:2380")])
            .args(["--listen-metrics-urls", &format!("http://{own}:2381")])
            .args(["--initial-cluster", &members.join(","), "--initial-cluster-token", "bench"])
            .args(["--heartbeat-interval", "500", "--election-timeout", "5000"])
            .args(["--snapshot-count", "10000", corrupt_check(&self.version())]);
        for role in ["", "peer-"] {
            command
                .arg(format!("--{role}cert-file={}", file("server.crt").display()))
                .arg(format!("--{role}key-file={}", file("server.key").display()))
                .arg(format!("--{role}trusted-ca-file={}", file("ca.crt").display()))
                .arg(format!("--{role}client-cert-auth=true"));
        }
        command
    }

    /// Returns the command for kine as K3s starts it, but with TLS on a port instead of a socket.
    fn kine_command(&self, own: &str, data: &Path, shared: &Path) -> Command {
        let file = |name: &str| shared.join(name);
        let mut command = Command::new(&self.program);
        command
            .args(["--listen-address", &format!("{own}:2379"), "--metrics-bind-address", "0"])
            .args(["--endpoint", &format!("sqlite://{}?{SQLITE}", data.join("state.db").display())])
            .arg(format!("--server-cert-file={}", file("server.crt").display()))
            .arg(format!("--server-key-file={}", file("server.key").display()))
            .arg(format!("--trusted-ca-file={}", file("ca.crt").display()));
        command
    }

    fn our_command(
        &self,
        number: usize,
        addresses: &[String],
        data: &Path,
        first_data: &Path,
    ) -> Result<Command, Box<dyn Error>> {
        let own = &addresses[number - 1];
        let mut lines = vec![
            format!("node-name: pi-{number}"),
            format!("node-ip: {own}"),
            format!("db-dir: {}", data.join("db").display()),
            format!("client-listen: {own}:2379"),
            format!("peer-listen: {own}:2380"),
            format!("metrics-listen: {own}:2381"),
            // etcd makes no backups without K3s, and the first one would be extrapolated to 48 a
            // day.
            "etcd-disable-snapshots: true".to_owned(),
        ];
        if number == 1 {
            lines.push("cluster-init: true".to_owned());
        } else {
            lines.push(format!("server: https://{}:6443", addresses[0]));
            lines.push(format!("token-file: {}", first_data.join("db/token").display()));
        }
        lines.extend(self.settings.iter().cloned());
        let file = data.join("config.yaml");
        fs::write(&file, lines.join("\n") + "\n")?;
        let mut command = Command::new("ionice");
        command.args(["-c", if self.is_realtime { "realtime" } else { "none" }]).arg(&self.program);
        command.arg("server").arg("--config").arg(file);
        command.env("K3S_SERVER_ISOLATED", "1");
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        Ok(command)
    }
}

/// kine's default SQLite options.
const SQLITE: &str = "_journal_mode=WAL&_busy_timeout=30000&_synchronous=NORMAL&_txlock=immediate&_stmt_cache_size=20&cache=shared";

/// Returns the flag for etcd's initial corruption check, which K3s enables. etcd 3.6 renamed it.
fn corrupt_check(version: &str) -> &'static str {
    let numbers = version.trim_start_matches("etcd Version: ").split('.');
    let numbers: Vec<u32> = numbers.map_while(|number| number.parse().ok()).take(2).collect();
    if numbers.as_slice() < [3, 6].as_slice() {
        "--experimental-initial-corrupt-check=true"
    } else {
        "--feature-gates=InitialCorruptCheck=true"
    }
}

/// Generates a CA and one certificate for all servers and clients.
fn make_certificates(dir: &Path, addresses: &[String]) -> Result<ClientFiles, Box<dyn Error>> {
    let authority_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut authority = CertificateParams::new(Vec::new())?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    fs::write(dir.join("ca.crt"), authority.self_signed(&authority_key)?.pem())?;
    let issuer = Issuer::new(authority, authority_key);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    // etcd verifies the source address of a peer, which is 127.0.0.1.
    let names: Vec<String> = addresses.iter().cloned().chain(["127.0.0.1".to_owned()]).collect();
    let certificate = CertificateParams::new(names)?.signed_by(&key, &issuer)?;
    fs::write(dir.join("server.crt"), certificate.pem())?;
    fs::write(dir.join("server.key"), key.serialize_pem())?;
    Ok(ClientFiles {
        ca: dir.join("ca.crt"),
        certificate: dir.join("server.crt"),
        key: dir.join("server.key"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_check_flag_matches_the_etcd_version() {
        let flag = |version: &str| corrupt_check(version).split('=').next().unwrap().to_owned();
        assert_eq!(flag("etcd Version: 3.5.30"), "--experimental-initial-corrupt-check");
        assert_eq!(flag("etcd Version: 3.6.0"), "--feature-gates");
        assert_eq!(flag("etcd Version: 3.10.1-rc.0"), "--feature-gates");
    }
}
