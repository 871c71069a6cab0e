//! The D-Bus object `io.k3s.Server1` at `/io/k3s/Server1`.
//!
//! It exposes the server's status as properties, for dashboards, scripts (`busctl`) and operators
//! who take a server out of service. The man page `io.k3s.Server1(5)` is the reference, with
//! examples.
//!
//! # Invariants
//!
//! - `PropertiesChanged` is emitted only for properties that change occasionally. Those that change
//!   with every write are annotated as not emitting it, to avoid several signals a second.
//! - Every method checks [`super::authority`] first.

use std::sync::Arc;
use std::time::Duration;

use zbus::fdo::Error;
use zbus::message::Header;
use zbus::object_server::{InterfaceRef, SignalEmitter};
use zbus::{Connection, interface};

use super::authority::permit;
use k3s_server_base::env::BoxFuture;

/// Our well-known name on the bus.
pub const NAME: &str = "io.k3s.Server1";

/// The path of our only object.
pub const PATH: &str = "/io/k3s/Server1";

/// The interval at which properties are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A member's id, name, role, peer URLs and client URLs.
pub type MemberRow = (String, String, String, Vec<String>, Vec<String>);

/// A condition's id, node name, severity, start in Unix seconds, description and fix.
pub type ConditionRow = (String, String, String, i64, String, String);

/// A snapshot of all properties.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PropertyValues {
    /// The server's lifecycle phase: `opening` … `ready`, `stopping` or `failed`.
    pub state: String,
    /// A sentence that describes the phase.
    pub state_detail: String,
    /// The Raft role: `leader`, `follower`, `candidate` or `learner`. Empty until the node runs.
    pub role: String,
    /// The node id, in hexadecimal.
    pub node_id: String,
    pub node_name: String,
    pub cluster_id: String,
    /// The leader's id, or empty if there is no leader.
    pub leader_id: String,
    pub leader_name: String,
    /// The Raft term.
    pub term: u64,
    /// The last log index known to be durable on a quorum.
    pub committed_index: u64,
    /// The last log index applied to the store.
    pub applied_index: u64,
    /// The store's revision.
    pub revision: i64,
    pub members: Vec<MemberRow>,
    /// The median fsync latency, in seconds.
    pub barrier_p50: f64,
    /// The 99th percentile of the fsync latency, in seconds.
    pub barrier_p99: f64,
    /// The bytes written to the card since midnight UTC, or since startup if that was later.
    pub written_today: u64,
    /// The state of the clock: whether it is synchronized with a time server, or at least
    /// plausible.
    pub clock: String,
    /// The last error logged since startup, or empty if there was none.
    pub last_error: String,
    /// The cluster's newest backup, or empty if none is known.
    pub last_backup: String,
    /// The error of the last backup attempt, or empty if it succeeded.
    pub backup_trouble: String,
    /// The one-line health summary of the cluster, or empty while it is unknown.
    pub headline: String,
    /// The number of server failures that the cluster can tolerate without losing quorum.
    pub boards_may_fail: u32,
    /// The active conditions, most urgent first.
    pub conditions: Vec<ConditionRow>,
    /// The server that holds the cluster address, or empty if none does.
    pub address_holder: String,
    /// A one-line summary of the current rollout, or empty if there is none.
    pub rollout: String,
}

/// The implementation behind the D-Bus object.
pub trait DbusBackend: Send + Sync + 'static {
    /// Returns the current properties.
    fn reading(&self) -> PropertyValues;
    /// Transfers leadership to the voter with this name or id, or to the best candidate if `to` is
    /// empty. Returns the new leader.
    fn transfer_leadership<'a>(&'a self, to: &'a str) -> BoxFuture<'a, Result<String, String>>;
    /// Makes the state durable, and returns the log index that it covers.
    fn checkpoint(&self) -> BoxFuture<'_, Result<u64, String>>;
    /// Writes a backup to the backup directory, and returns its path.
    fn backup<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<String, String>>;
    /// Reloads the configuration, and returns the outcome for each changed key.
    fn reload(&self) -> BoxFuture<'_, Result<Vec<String>, String>>;
}

struct Server1(Arc<dyn DbusBackend>);

#[interface(name = "io.k3s.Server1")]
impl Server1 {
    /// Transfers leadership to another voter. An empty name selects the best candidate.
    #[zbus(out_args("leader"))]
    async fn transfer_leadership(
        &self,
        to: String,
        #[zbus(header)] header: Header<'_>,
        #[zbus(connection)] bus: &Connection,
    ) -> Result<String, Error> {
        permit(bus, &header, "io.k3s.Server1.transfer-leadership").await?;
        self.0.transfer_leadership(&to).await.map_err(Error::Failed)
    }

    /// Makes the state durable on the card.
    #[zbus(out_args("index"))]
    async fn checkpoint(
        &self,
        #[zbus(header)] header: Header<'_>,
        #[zbus(connection)] bus: &Connection,
    ) -> Result<u64, Error> {
        permit(bus, &header, "io.k3s.Server1.checkpoint").await?;
        self.0.checkpoint().await.map_err(Error::Failed)
    }

    /// Writes a backup to this server's backup directory. An empty name generates one from the
    /// time.
    #[zbus(out_args("path"))]
    async fn backup(
        &self,
        name: String,
        #[zbus(header)] header: Header<'_>,
        #[zbus(connection)] bus: &Connection,
    ) -> Result<String, Error> {
        permit(bus, &header, "io.k3s.Server1.backup").await?;
        self.0.backup(&name).await.map_err(Error::Failed)
    }

    /// Reloads the configuration, and reports for each changed key whether it applies now or after
    /// a restart.
    #[zbus(out_args("outcome"))]
    async fn reload(
        &self,
        #[zbus(header)] header: Header<'_>,
        #[zbus(connection)] bus: &Connection,
    ) -> Result<Vec<String>, Error> {
        permit(bus, &header, "io.k3s.Server1.reload").await?;
        self.0.reload().await.map_err(Error::Failed)
    }

    #[zbus(property)]
    fn state(&self) -> String {
        self.0.reading().state
    }

    #[zbus(property)]
    fn state_detail(&self) -> String {
        self.0.reading().state_detail
    }

    #[zbus(property)]
    fn role(&self) -> String {
        self.0.reading().role
    }

    #[zbus(property)]
    fn node_id(&self) -> String {
        self.0.reading().node_id
    }

    #[zbus(property)]
    fn node_name(&self) -> String {
        self.0.reading().node_name
    }

    #[zbus(property)]
    fn cluster_id(&self) -> String {
        self.0.reading().cluster_id
    }

    #[zbus(property)]
    fn leader_id(&self) -> String {
        self.0.reading().leader_id
    }

    #[zbus(property)]
    fn leader_name(&self) -> String {
        self.0.reading().leader_name
    }

    #[zbus(property)]
    fn term(&self) -> u64 {
        self.0.reading().term
    }

    #[zbus(property)]
    fn members(&self) -> Vec<MemberRow> {
        self.0.reading().members
    }

    #[zbus(property)]
    fn clock(&self) -> String {
        self.0.reading().clock
    }

    #[zbus(property)]
    fn last_error(&self) -> String {
        self.0.reading().last_error
    }

    #[zbus(property)]
    fn last_backup(&self) -> String {
        self.0.reading().last_backup
    }

    #[zbus(property)]
    fn backup_trouble(&self) -> String {
        self.0.reading().backup_trouble
    }

    #[zbus(property)]
    fn headline(&self) -> String {
        self.0.reading().headline
    }

    #[zbus(property)]
    fn boards_may_fail(&self) -> u32 {
        self.0.reading().boards_may_fail
    }

    #[zbus(property)]
    fn conditions(&self) -> Vec<ConditionRow> {
        self.0.reading().conditions
    }

    #[zbus(property)]
    fn address_holder(&self) -> String {
        self.0.reading().address_holder
    }

    #[zbus(property)]
    fn rollout(&self) -> String {
        self.0.reading().rollout
    }

    #[zbus(property(emits_changed_signal = "const"))]
    fn version(&self) -> String {
        env!("CARGO_PKG_VERSION").to_owned()
    }

    #[zbus(property(emits_changed_signal = "false"))]
    fn committed_index(&self) -> u64 {
        self.0.reading().committed_index
    }

    #[zbus(property(emits_changed_signal = "false"))]
    fn applied_index(&self) -> u64 {
        self.0.reading().applied_index
    }

    #[zbus(property(emits_changed_signal = "false"))]
    fn revision(&self) -> i64 {
        self.0.reading().revision
    }

    #[zbus(property(emits_changed_signal = "false"), name = "BarrierP50")]
    fn barrier_p50(&self) -> f64 {
        self.0.reading().barrier_p50
    }

    #[zbus(property(emits_changed_signal = "false"), name = "BarrierP99")]
    fn barrier_p99(&self) -> f64 {
        self.0.reading().barrier_p99
    }

    #[zbus(property(emits_changed_signal = "false"))]
    fn written_today(&self) -> u64 {
        self.0.reading().written_today
    }
}

/// Serves the object under our name until the future is dropped. Returns if the bus closes or
/// denies the name.
pub async fn serve(bus: &Connection, server: Arc<dyn DbusBackend>) -> zbus::Error {
    match served(bus, server).await {
        Err(error) => error,
        Ok(()) => zbus::Error::Failure("the connection to the bus was closed".to_owned()),
    }
}

async fn served(bus: &Connection, server: Arc<dyn DbusBackend>) -> zbus::Result<()> {
    // Register the object first, so that a caller that sees the name can also use it.
    bus.object_server().at(PATH, Server1(Arc::clone(&server))).await?;
    bus.request_name(NAME).await?;
    let object = bus.object_server().interface::<_, Server1>(PATH).await?;
    let mut published = server.reading();
    while !bus.is_closed() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let now = server.reading();
        emit_changes(&object, &published, &now).await?;
        published = now;
    }
    Ok(())
}

async fn emit_changes(
    object: &InterfaceRef<Server1>,
    before: &PropertyValues,
    now: &PropertyValues,
) -> zbus::Result<()> {
    let server = object.get().await;
    let emitter: &SignalEmitter<'_> = object.signal_emitter();

    macro_rules! emit {
        ($($field:ident => $signal:ident,)+) => {
            $(if before.$field != now.$field {
                server.$signal(emitter).await?;
            })+
        };
    }
    emit! {
        state => state_changed,
        state_detail => state_detail_changed,
        role => role_changed,
        node_id => node_id_changed,
        node_name => node_name_changed,
        cluster_id => cluster_id_changed,
        leader_id => leader_id_changed,
        leader_name => leader_name_changed,
        term => term_changed,
        members => members_changed,
        clock => clock_changed,
        last_error => last_error_changed,
        last_backup => last_backup_changed,
        backup_trouble => backup_trouble_changed,
        headline => headline_changed,
        boards_may_fail => boards_may_fail_changed,
        conditions => conditions_changed,
        address_holder => address_holder_changed,
        rollout => rollout_changed,
    }
    Ok(())
}

/// Reads a string property from the running server, for `k3s-server status`.
pub async fn property(bus: &Connection, name: &str) -> Option<String> {
    let proxy = zbus::Proxy::new(bus, NAME, PATH, NAME).await.ok()?;
    proxy.get_property::<String>(name).await.ok()
}

/// Returns the interface's introspection XML, for the man page and its test.
pub fn introspection() -> String {
    use zbus::object_server::Interface;
    struct NoServer;
    impl DbusBackend for NoServer {
        fn reading(&self) -> PropertyValues {
            PropertyValues::default()
        }
        fn transfer_leadership<'a>(
            &'a self,
            _to: &'a str,
        ) -> BoxFuture<'a, Result<String, String>> {
            Box::pin(async { Err(String::new()) })
        }
        fn checkpoint(&self) -> BoxFuture<'_, Result<u64, String>> {
            Box::pin(async { Err(String::new()) })
        }
        fn backup<'a>(&'a self, _name: &'a str) -> BoxFuture<'a, Result<String, String>> {
            Box::pin(async { Err(String::new()) })
        }
        fn reload(&self) -> BoxFuture<'_, Result<Vec<String>, String>> {
            Box::pin(async { Err(String::new()) })
        }
    }
    let mut xml = String::new();
    Server1(Arc::new(NoServer)).introspect_to_writer(&mut xml, 0);
    xml
}
