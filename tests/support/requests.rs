//! Requests to a [`Machine`]: k3s-server's commands, `etcdctl`, gRPC and the metrics port.

use std::fs;
use std::process::Command;

use k3s_server::env::host;
use k3s_server::proto::etcdserverpb as pb;
use k3s_server::token::Password;
use pb::maintenance_client::MaintenanceClient;
use serde_json::Value;
use tonic::transport::Channel;

use super::client;
use super::etcd::http_get;
use super::kv::Kv;
use super::lan::inside;
use super::machine::Machine;
use super::process::CommandResult;
use super::status::Status;

impl Machine {
    /// Runs a k3s-server command with this machine's configuration.
    pub fn cli(&self, arguments: &[&str]) -> CommandResult {
        CommandResult::of(&mut self.program(arguments))
    }

    /// Runs a k3s-server command, and returns its exit status and all its output.
    pub fn command(&self, arguments: &[&str]) -> (i32, String) {
        let ran = self.cli(arguments);
        (ran.status, ran.output())
    }

    /// Runs a k3s-server command that must succeed, and returns all its output.
    pub fn run(&self, arguments: &[&str]) -> String {
        let (status, output) = self.command(arguments);
        assert_eq!(status, 0, "{arguments:?}: {output}");
        output
    }

    /// Writes a token that no cluster has had to a file, and returns the path of that file.
    pub fn new_token_file(&self) -> String {
        let path = self.dir.join("new-token");
        fs::write(&path, Password::random(&host::env()).text()).unwrap();
        path.display().to_string()
    }

    /// Runs `token rotate` with a new token and these flags, and returns its output.
    pub fn rotate_token(&self, flags: &[&str]) -> String {
        self.run(
            &[&["token", "rotate", "--new-token-file", &self.new_token_file()], flags].concat(),
        )
    }

    /// Runs `etcdctl` with this machine as its only endpoint.
    pub fn etcdctl(&self, arguments: &[&str]) -> (i32, String) {
        self.etcdctl_at(&self.client_url(), arguments)
    }

    /// Runs `etcdctl` (Debian: etcd-client) with these endpoints and this machine's certificates.
    pub fn etcdctl_at(&self, endpoints: &str, arguments: &[&str]) -> (i32, String) {
        let mut command = Command::new("etcdctl");
        command.env_clear().env("ETCDCTL_API", "3").arg(format!("--endpoints={endpoints}"));
        command.args(self.endpoint().tls.iter().flat_map(super::TlsFiles::etcdctl_flags));
        command.args(["--command-timeout=20s", "--dial-timeout=10s"]).args(arguments);
        if let Some(place) = self.place {
            command = inside(place.router, &command);
        }
        let ran = CommandResult::of(&mut command);
        (ran.status, ran.output())
    }

    /// Runs an `etcdctl` command that must succeed, and returns its output.
    pub fn ctl(&self, arguments: &[&str]) -> String {
        let (status, output) = self.etcdctl(arguments);
        assert_eq!(status, 0, "{}: etcdctl {arguments:?}: {output}", self.name);
        output
    }

    /// Runs an `etcdctl` command that must succeed, and parses its JSON output.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let text = self.ctl(&[arguments, &["-w", "json"]].concat());
        serde_json::from_str(&text).unwrap_or_else(|error| panic!("{error}: {text}"))
    }

    /// Returns the parsed output of `k3s-server status`.
    pub fn cli_status(&self) -> Status {
        Status::parse(&self.cli(&["status", "-o", "json"]).out)
    }

    /// Returns an in-process client of this server.
    pub fn kv(&self) -> Kv {
        Kv { endpoint: self.endpoint(), network: self.place.map(|place| place.router) }
    }

    #[track_caller]
    pub fn put(&self, key: &str, value: &str) {
        let result = self.kv().put(key, value);
        assert_eq!(result, Ok(()), "{} cannot write {key}", self.name);
    }

    /// Reads a key linearizably.
    #[track_caller]
    pub fn value(&self, key: &str) -> String {
        match self.kv().value(key) {
            Ok(value) => value,
            Err(error) => panic!("{} cannot read {key}: {error}", self.name),
        }
    }

    /// Returns a page of the metrics port with its status line and headers, or an empty string if
    /// the server does not respond.
    pub fn get(&self, path: &str) -> String {
        http_get(&self.at(2381), path).unwrap_or_default()
    }

    /// Returns whether the server reports itself as the leader.
    pub fn leads(&self) -> bool {
        if self.place.is_none() {
            let metrics = self.get("/metrics");
            return metrics.lines().any(|line| line.starts_with("etcd_server_is_leader 1"));
        }
        self.kv().leads()
    }

    /// Returns the number of voters, and how many of them respond, as `member list` reports them.
    pub fn quorum(&self) -> (u64, u64) {
        let list = self.cli(&["member", "list", "-o", "json"]).json();
        (list["voters"].as_u64().unwrap(), list["answering"].as_u64().unwrap())
    }

    /// Returns the server's current Raft term.
    pub fn term(&self) -> u64 {
        self.kv().status().unwrap().raft_term
    }

    /// Opens a gRPC channel to the client port.
    pub async fn channel(&self) -> Channel {
        client::channel(&self.endpoint()).await.unwrap()
    }

    pub async fn status(&self) -> pb::StatusResponse {
        let mut client = MaintenanceClient::new(self.channel().await);
        client.status(pb::StatusRequest::default()).await.unwrap().into_inner()
    }
}
