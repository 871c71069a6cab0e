//! Makes every request of ports 2380 and 2382 as every kind of board, and compares the results with
//! the table in the manual.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use bytes::Bytes;
use k3s_server::access::VOLUME_JOB_PATHS;
use k3s_server::client::{ClientTarget, block_on};
use k3s_server::config::ServerUrl;
use k3s_server::env::host;
use k3s_server::http_client::{self, TrustedCertificates};
use k3s_server::join::{Enrolment, JoinError, NetworkDialer, admission};
use k3s_server::peers::{self, CallMetadata, Peers};
use k3s_server::pki::{CertificateOwner, ClientPaths, Names, Pki};
use k3s_server::proto::node::admit_reply::Result as AdmitResult;
use k3s_server::proto::node::upgrade_files_client::UpgradeFilesClient;
use k3s_server::proto::node::{
    AdmitReply, HelloReply, HelloRequest, InventoryRequest, Order, OrderDenial, ReadUpgradeFile,
};
use k3s_server::raft::transport::{CallError, Method, Refused, Transport as _};
use k3s_server::raft::{self, Member};
use k3s_server::start_check::CommandCredentials;
use k3s_server::token::Token;
use k3s_server::types::NodeId;
use k3s_server::volumes::model::records::BackupPolicy;
use k3s_server::volumes::model::secrets;
use prost::Message as _;
use serde_json::{Value, json};
use tonic::Code;

use crate::security::removed::{identity, member};
use crate::security::worker_client::{self, register};
use crate::security::workers::rotate;
use crate::support::cluster::Cluster;
use crate::support::machine::{LONG, Machine, program, until};
use crate::support::process::Process;

const MANUAL: &str = include_str!("../../../docs/reference/security.md");

/// The credentials of one kind of board.
#[derive(Default)]
struct Board {
    name: &'static str,
    /// The node id in its peer certificate, if it has one.
    node: Option<NodeId>,
    token: Option<String>,
    /// Its key as a worker, or a server's key for the volume store.
    key: String,
}

/// The name of a row of the table, and whether the server has accepted that request.
type Cell = (&'static str, bool);

/// A connection to a server with a peer certificate.
struct PeerCaller<'a> {
    server: &'a Machine,
    own: Member,
    peers: Peers,
}

impl<'a> PeerCaller<'a> {
    async fn new(server: &'a Machine, node: NodeId) -> Self {
        let env = host::env();
        let cluster = identity(server).cluster;
        let tls = server.dir.join(format!("tls-of-{node}"));
        if !tls.exists() {
            let authority = fs::read(server.tls_dir().join("ca.crt")).unwrap();
            let key = fs::read(server.tls_dir().join("ca.key")).unwrap();
            Pki::adopt(&env, &tls, cluster, &authority, &key).await.unwrap();
        }
        let owner = CertificateOwner { cluster, node };
        let (pki, _) = Pki::establish(&env, &tls, owner, &Names::loopback()).await.unwrap();

        let own = Member { id: node, ..Member::default() };
        let metadata = CallMetadata::new(cluster, 1_000, &*env.entropy);
        Self { server, peers: Peers::new(pki, metadata, &own, env.entropy), own }
    }

    async fn call(&self, method: Method, request: Vec<u8>) -> Result<Bytes, CallError> {
        self.peers.call(&member(self.server), method, request.into(), LONG).await
    }

    async fn hello(&self, request: HelloRequest) -> HelloReply {
        let request = HelloRequest {
            cluster: identity(self.server).cluster.get(),
            self_: Some(raft::wire_member(&self.own)),
            probe: true,
            ..request
        };
        HelloReply::decode(self.call(Method::Hello, request.encode_to_vec()).await.unwrap())
            .unwrap()
    }

    async fn may_replicate(&self) -> bool {
        match self.call(Method::Ping, Vec::new()).await {
            Ok(_) => true,
            Err(CallError::Refused(Refused::NotAMember | Refused::Removed(_))) => false,
            Err(error) => panic!("{error}"),
        }
    }

    /// Sends malformed flags, which the leader reads only after it has accepted the caller.
    async fn may_request_admission(&self) -> bool {
        let request = admission::request(&self.own, vec![0xff], None);
        match self.call(Method::Admit, request.encode_to_vec()).await {
            Ok(reply) => AdmitReply::decode(reply).unwrap().result() != AdmitResult::Retired,
            Err(CallError::Refused(Refused::Malformed(_))) => true,
            Err(error) => panic!("{error}"),
        }
    }

    async fn may_prepare_order(&self) -> bool {
        let inventory = Some(InventoryRequest::default());
        self.hello(HelloRequest { inventory, ..HelloRequest::default() }).await.inventory.is_some()
    }

    /// Sends a valid order only if the server has announced a refusal, because it would stop
    /// otherwise. `cluster::restore` covers the orders that are carried out.
    async fn may_order(&self, token: Option<&str>) -> bool {
        let server = identity(self.server).node;
        let passwords = token.iter().map(|it| Token::parse(it).unwrap().password).collect();
        let proof = Some(CommandCredentials { card: None, passwords }.proof(self.own.id, server));
        let request = HelloRequest { proof, ..HelloRequest::default() };
        if self.hello(request.clone()).await.order_denial() == OrderDenial::None {
            return true;
        }

        let nonce = self.hello(HelloRequest::default()).await.nonce;
        let order = Some(Order { node: server.get(), nonce, target: 1, ..Order::default() });
        self.hello(HelloRequest { order: order.clone(), ..request }).await;
        self.hello(HelloRequest { order, ..HelloRequest::default() }).await;
        self.hello(HelloRequest::default()).await.yields
    }
}

impl Board {
    async fn peer_requests(&self, server: &Machine) -> Vec<Cell> {
        let rows = ["Startup check", "Replication", "Admission", "Inventory", "Order"];
        // `table` shows that these requests are not served without a certificate.
        let Some(node) = self.node else { return rows.map(|row| (row, false)).into() };

        let caller = PeerCaller::new(server, node).await;
        let results = [
            caller.hello(HelloRequest::default()).await.membership.is_some(),
            caller.may_replicate().await,
            caller.may_request_admission().await,
            caller.may_prepare_order().await,
            caller.may_order(self.token.as_deref()).await,
        ];
        caller.peers.close();
        rows.into_iter().zip(results).collect()
    }

    async fn receives_credentials(&self, server: &Machine) -> bool {
        let enrolment = Enrolment {
            env: host::env(),
            dial: Arc::new(NetworkDialer),
            server: ServerUrl::parse(&server.peer_url()).unwrap(),
            token: Token::parse(self.token.as_deref().unwrap_or(&self.key)).unwrap(),
            is_own: Box::new(|_| false),
            discovery: None,
        };
        loop {
            match enrolment.attempt().await {
                Ok(_) => return true,
                Err(JoinError::WrongPassword { .. }) => return false,
                Err(JoinError::Later { .. }) => {
                    tokio::time::sleep(Duration::from_millis(500)).await
                }
                Err(error) => panic!("{error}"),
            }
        }
    }

    async fn join_requests(&self, server: &Machine) -> Vec<Cell> {
        let token = self.token.as_deref();
        let registration = json!({ "name": format!("worker-of-{}", self.name) });
        let refusal = json!({ "name": self.name, "key": self.key, "refusal": {} });
        let report = json!({ "name": self.name, "key": self.key });

        vec![
            ("CA key", self.receives_credentials(server).await),
            ("Registration", is_accepted(server, token, &registration).await),
            ("Report of a refused", is_accepted(server, token, &refusal).await),
            ("Report of a worker", is_accepted(server, None, &report).await),
            ("File of an upgrade", looks_for_upgrade_file(server).await),
        ]
    }

    fn store_status(&self, server: &Machine, path: &str) -> u16 {
        let settings = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
        let basic =
            base64::engine::general_purpose::STANDARD.encode(format!("{}:{}", self.name, self.key));
        let url = format!("https://{}{path}", server.at(2382));
        let request = http_client::client(settings, TrustedCertificates::Any).post(url);
        request
            .header("authorization", format!("Basic {basic}"))
            .send("")
            .unwrap()
            .status()
            .as_u16()
    }

    fn store_requests(&self, server: &Machine) -> Vec<Cell> {
        // A repository needs a session, which is one of the jobs' requests.
        assert_eq!(self.store_status(server, "/repository/config"), 401);
        assert_eq!(self.store_status(server, "/without-a-rule"), 404);

        let mut cells = vec![("CA certificate", self.store_status(server, "/authority") == 200)];
        for path in VOLUME_JOB_PATHS {
            let status = self.store_status(server, path);
            assert_ne!(status, 404, "{path}");
            cells.push(("Volume jobs", status != 401));
        }
        cells
    }

    fn assert_has_access_of(&self, column: &str, server: &Machine) {
        let mut cells = block_on(self.peer_requests(server)).unwrap();
        cells.extend(block_on(self.join_requests(server)).unwrap());
        cells.extend(self.store_requests(server));

        let lines = MANUAL.lines().skip_while(|line| !line.starts_with("| Request |"));
        let table: Vec<Vec<&str>> = lines
            .take_while(|line| !line.is_empty())
            .map(|line| line.split('|').skip(1).map(str::trim).collect())
            .collect();
        let index = table[0].iter().position(|title| *title == column).unwrap();

        for row in &table[2..] {
            let of_row = cells.iter().filter(|(name, _)| row[0].starts_with(name));
            let mut results: Vec<bool> = of_row.map(|(_, is_accepted)| *is_accepted).collect();
            results.dedup();
            assert_eq!(results, [row[index] == "yes"], "{column}: {}", row[0]);
        }
    }
}

async fn is_accepted(server: &Machine, token: Option<&str>, request: &Value) -> bool {
    match worker_client::send(server, token, request).await {
        Ok(_) => true,
        Err(Code::Unauthenticated | Code::PermissionDenied) => false,
        Err(code) => panic!("{request}: {code}"),
    }
}

async fn looks_for_upgrade_file(server: &Machine) -> bool {
    let connection = peers::join::connect(server.at(2380).parse().unwrap()).await.unwrap();
    let read = UpgradeFilesClient::new(connection.channel).read(ReadUpgradeFile::default()).await;
    read.is_err_and(|status| status.code() == Code::NotFound)
}

fn start_store(server: &Machine) -> Process {
    server.run(&["volume", "enable"]);
    let settings = server.dir.join("run/volume-store");
    until("the store's settings", || settings.exists());

    let directory = server.dir.join("store");
    fs::create_dir(&directory).unwrap();
    let mut command = program();
    command.args(["volume", "store"]).arg(settings).arg(directory);
    let mut store = Process::start(&mut command, &server.dir.join("store.log"));
    store.wait_for_port(&server.at(2382));
    store
}

fn store_key(server: &Machine) -> String {
    until("the encryption of the volume password", || {
        let stored = serde_json::from_str(&server.value("/k3s-server/volume-backups")).ok();
        stored.is_some_and(|policy: BackupPolicy| policy.password.is_empty())
    });
    let [authority, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| server.tls_dir().join(name));
    let files = ClientPaths { authority, certificate, key };
    secrets::key_of_server(&ClientTarget { endpoints: Vec::new(), files }, &server.name).unwrap()
}

#[test]
fn each_kind_of_board_can_make_exactly_the_requests_that_the_manual_lists() {
    let cluster = Cluster::with(2, "", |machine| {
        let run = machine.dir.join("run");
        fs::create_dir_all(&run).unwrap();
        machine.environment.push(("RUNTIME_DIRECTORY", run.display().to_string().leak()));
    });
    let leader = cluster.leader();
    let server = &cluster.machines[leader];
    let other = &cluster.machines[1 - leader];
    let _store = start_store(server);

    let previous = Some(server.token());
    let worker = Board { name: "pi-4", key: register(server, "pi-4"), ..Board::default() };
    let forgotten =
        Board { name: "pi-5", key: register(server, "pi-5"), token: previous.clone(), node: None };
    let second = Board {
        name: other.name.clone().leak(),
        node: Some(identity(other).node),
        token: previous.clone(),
        key: store_key(other),
    };
    second.assert_has_access_of("Member", server);

    until("the removal", || server.command(&["member", "remove", "--yes", second.name]).0 == 0);
    server.run(&["rollout", "forget", "pi-5"]);
    rotate(server, &[]);

    second.assert_has_access_of("Removed member", server);
    worker.assert_has_access_of("Worker's key", server);
    forgotten.assert_has_access_of("Forgotten worker", server);
    for (column, node, token) in [
        ("Current token", Some(NodeId::new(6)), Some(server.token())),
        ("Previous token", None, previous.clone()),
        ("CA key", Some(NodeId::new(7)), previous),
    ] {
        Board { name: "pi-6", node, token, key: "none".to_owned() }
            .assert_has_access_of(column, server);
    }
}
