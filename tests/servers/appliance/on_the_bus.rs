//! Tests of `io.k3s.Server1`, and of the daemon's reaction to signals from logind.

use std::io::Read;
use std::os::fd::OwnedFd as StdFd;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use nix::sys::signal::Signal;
use zbus::object_server::SignalEmitter;
use zbus::{OwnedFd, fdo, interface};

use k3s_server::dbus::{ConditionRow, MemberRow};

use crate::appliance::bus::Bus;
use crate::support::HANG_TIMEOUT;
use crate::support::events::EventId;
use crate::support::init::Init;
use crate::support::k3s_port::K3sPort;
use crate::support::machine::Machine;
use crate::support::require;

const NAME: &str = "io.k3s.Server1";
const PATH: &str = "/io/k3s/Server1";

async fn object(bus: &zbus::Connection) -> zbus::Proxy<'static> {
    let deadline = std::time::Instant::now() + HANG_TIMEOUT;
    let daemon = zbus::fdo::DBusProxy::new(bus).await.unwrap();
    while !daemon.name_has_owner(NAME.try_into().unwrap()).await.unwrap() {
        assert!(std::time::Instant::now() < deadline, "{NAME} has no owner");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // zbus subscribes to calls in a task of its own, and drops those that arrive before that.
    let ping = || bus.call_method(Some(NAME), PATH, Some("org.freedesktop.DBus.Peer"), "Ping", &());
    while tokio::time::timeout(Duration::from_secs(2), ping()).await.is_err() {
        assert!(std::time::Instant::now() < deadline, "{NAME} does not respond");
    }
    zbus::proxy::Builder::new(bus)
        .destination(NAME)
        .path(PATH)
        .interface(NAME)
        .cache_properties(zbus::proxy::CacheProperties::No)
        .build()
        .await
        .unwrap()
}

async fn until(object: &zbus::Proxy<'_>, property: &str, wanted: &str) {
    let deadline = std::time::Instant::now() + HANG_TIMEOUT;
    loop {
        let found: String = object.get_property(property).await.unwrap();
        if found == wanted {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "{property} is {found:?}, not {wanted:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn assert_lost_k3s_is_a_condition(server: &Machine, object: &zbus::Proxy<'_>) {
    let k3s = K3sPort::open(server.address);
    let is_ready = || server.get("/metrics").contains("k3s_ready{board=\"pi-1\"} 1");
    crate::support::machine::until("K3s is ready", is_ready);
    drop(k3s);
    let deadline = std::time::Instant::now() + HANG_TIMEOUT;
    loop {
        let rows: Vec<ConditionRow> = object.get_property("Conditions").await.unwrap();
        if rows.iter().any(|(id, board, ..)| id == "k3s-not-ready" && board == "pi-1") {
            break;
        }
        assert!(std::time::Instant::now() < deadline, "{rows:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let headline: String = object.get_property("Headline").await.unwrap();
    assert_eq!(server.cli(&["status", "-o", "json"]).json()["cluster"]["headline"], headline);
    assert_eq!(object.get_property::<u32>("BoardsMayFail").await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_properties_show_the_state_and_methods_work() {
    require::root();
    let bus = Bus::start();
    let mut server = Machine::configured("pi-1", "");
    let _init = Init::start(&mut server, &[("DBUS_SYSTEM_BUS_ADDRESS", &bus.address)]);
    let connection = bus.connect().await;
    let object = object(&connection).await;
    until(&object, "State", "ready").await;
    assert_eq!(object.get_property::<String>("Role").await.unwrap(), "leader");
    assert_eq!(object.get_property::<String>("LeaderName").await.unwrap(), "pi-1");
    assert!(object.get_property::<u64>("Term").await.unwrap() > 0);
    assert!(object.get_property::<u64>("AppliedIndex").await.unwrap() > 0);
    assert!(object.get_property::<f64>("BarrierP99").await.unwrap() > 0.0);
    let members: Vec<MemberRow> = object.get_property("Members").await.unwrap();
    assert_eq!(
        (members.len(), members[0].1.as_str(), members[0].2.as_str()),
        (1, "pi-1", "leader")
    );

    assert_lost_k3s_is_a_condition(&server, &object).await;

    let index: u64 = object.call("Checkpoint", &()).await.unwrap();
    assert!(index > 0);
    let path: String = object.call("Backup", &("first",)).await.unwrap();
    assert_eq!(path, server.db_dir().join("backups/first").display().to_string());
    let backup = std::fs::read(&path).unwrap();
    assert!(!backup.is_empty());
    server.put("after", "the backup");
    let again: zbus::Result<String> = object.call("Backup", &("first",)).await;
    assert!(again.is_err() && std::fs::read(&path).unwrap() == backup, "{again:?}");
    let outside: zbus::Result<String> = object.call("Backup", &("../first",)).await;
    assert!(outside.is_err());
    let alone: zbus::Result<String> = object.call("TransferLeadership", &("",)).await;
    assert!(alone.is_err() && server.leads(), "{alone:?}");
    server.set("tls-san: pi-1.lan\n");
    let output: Vec<String> = object.call("Reload", &()).await.unwrap();
    assert!(matches!(&output[..], [changed] if changed.contains("tls-san")), "{output:?}");

    // Subscribe first: the property may have changed again before the test could read it.
    let mut changes = fdo::PropertiesProxy::new(&connection, NAME, PATH)
        .await
        .unwrap()
        .receive_properties_changed()
        .await
        .unwrap();
    server.set("cluster-cidr: nonsense\n");
    let refused: zbus::Result<Vec<String>> = object.call("Reload", &()).await;
    assert!(refused.unwrap_err().to_string().contains("cluster-cidr"));
    server.signal(Signal::SIGHUP);
    let last_error = async {
        loop {
            let change = changes.next().await.expect("the signal stream stays open");
            let args = change.args().unwrap();
            // Earlier changes may arrive first, including the error of the refused backup.
            let error = args.changed_properties.get("LastError");
            if error.is_some_and(|error| error.to_string().contains("cluster-cidr")) {
                return;
            }
        }
    };
    tokio::time::timeout(HANG_TIMEOUT, last_error).await.expect("LastError names the bad key");
    server.stop();
}

/// An unprivileged user can read properties but must not be able to change anything.
#[tokio::test(flavor = "multi_thread")]
async fn as_root_another_user_can_read_properties_but_not_call_methods() {
    require::root();
    let bus = Bus::start();
    let mut server = Machine::configured("pi-1", "");
    let _init = Init::start(&mut server, &[("DBUS_SYSTEM_BUS_ADDRESS", &bus.address)]);
    let connection = bus.connect().await;
    until(&object(&connection).await, "State", "ready").await;
    let as_nobody = |arguments: &[&str]| {
        let mut command = Command::new("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "dbus-send"]);
        command.arg(format!("--bus={}", bus.address)).arg("--print-reply");
        let output = command.arg(format!("--dest={NAME}")).arg(PATH).args(arguments).output();
        let output = output.unwrap();
        let printed = [output.stdout, output.stderr].concat();
        (output.status.success(), String::from_utf8_lossy(&printed).into_owned())
    };
    let (done, printed) =
        as_nobody(&["org.freedesktop.DBus.Properties.Get", "string:io.k3s.Server1", "string:Role"]);
    assert!(done && printed.contains("leader"), "{printed}");
    for (method, argument) in [
        ("TransferLeadership", Some("string:pi-1")),
        ("Checkpoint", None),
        ("Backup", Some("string:mine")),
        ("Reload", None),
    ] {
        let name = format!("{NAME}.{method}");
        let arguments: Vec<&str> = [Some(name.as_str()), argument].into_iter().flatten().collect();
        let (done, printed) = as_nobody(&arguments);
        assert!(!done && printed.contains("AccessDenied"), "{method}: {printed}");
    }
    assert!(!server.db_dir().join("backups/mine").exists());
    server.stop();
}

/// A fake logind that hands out delay locks and announces a shutdown.
#[derive(Clone, Default)]
struct Logind {
    locks: Arc<Mutex<Vec<StdFd>>>,
    /// Whether a request has arrived. The first one times out, as when logind starts late.
    has_started: Arc<AtomicBool>,
}

#[interface(name = "org.freedesktop.login1.Manager")]
impl Logind {
    fn inhibit(
        &self,
        what: String,
        who: String,
        _why: String,
        mode: String,
    ) -> fdo::Result<OwnedFd> {
        if !self.has_started.swap(true, Ordering::Relaxed) {
            return Err(fdo::Error::NoReply("logind has not started".to_owned()));
        }
        assert_eq!(
            (what.as_str(), who.as_str(), mode.as_str()),
            ("shutdown", "k3s-server", "delay")
        );
        let (ours, theirs) = std::io::pipe().unwrap();
        self.locks.lock().unwrap().push(ours.into());
        Ok(StdFd::from(theirs).into())
    }

    #[zbus(property, name = "InhibitDelayMaxUSec")]
    fn inhibit_delay_max_usec(&self) -> u64 {
        20_000_000
    }

    #[zbus(signal)]
    async fn prepare_for_shutdown(emitter: &SignalEmitter<'_>, start: bool) -> zbus::Result<()>;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_lock_is_released_after_a_checkpoint() {
    let bus = Bus::start();
    let logind = Logind::default();
    let connection = bus.connect().await;
    connection.object_server().at("/org/freedesktop/login1", logind.clone()).await.unwrap();
    connection.request_name("org.freedesktop.login1").await.unwrap();
    let mut server = Machine::configured("pi-1", "");
    let _init = Init::start(&mut server, &[("DBUS_SYSTEM_BUS_ADDRESS", &bus.address)]);
    until(&object(&connection).await, "State", "ready").await;
    server.wait_until("holds a lock", |_| !logind.locks.lock().unwrap().is_empty());

    server.put("last", "write");
    let applied = server.cli(&["status", "-o", "json"]).json()["server"]["applied"].as_u64();
    let emitter = SignalEmitter::new(&connection, "/org/freedesktop/login1").unwrap();
    Logind::prepare_for_shutdown(&emitter, true).await.unwrap();
    let lock = logind.locks.lock().unwrap().pop().unwrap();
    // The pipe is closed when the daemon releases the lock.
    let released = tokio::task::spawn_blocking(move || {
        let mut lock = std::fs::File::from(lock);
        lock.read(&mut [0]).unwrap()
    });
    let end =
        tokio::time::timeout(HANG_TIMEOUT, released).await.expect("the lock was not released");
    assert_eq!(end.unwrap(), 0);
    server.wait_for(EventId::ShutdownPrepared);
    let status = server.cli(&["status", "-o", "json"]).json();
    assert!(applied.unwrap() <= status["server"]["checkpoint"].as_u64().unwrap(), "{status}");

    // When the shutdown is cancelled, the daemon takes a new lock.
    Logind::prepare_for_shutdown(&emitter, false).await.unwrap();
    server.wait_until("holds a lock again", |_| !logind.locks.lock().unwrap().is_empty());
    server.stop();
}

/// A fake timedated that records whether it was queried.
#[derive(Clone, Default)]
struct Timedate {
    was_queried: Arc<AtomicBool>,
}

#[interface(name = "org.freedesktop.timedate1")]
impl Timedate {
    #[zbus(property, name = "NTPSynchronized")]
    fn ntp_synchronized(&self) -> bool {
        self.was_queried.store(true, Ordering::Relaxed);
        false
    }
}

/// Each query would start timedated, which writes five lines to the journal.
#[tokio::test(flavor = "multi_thread")]
async fn clock_state_comes_from_the_kernel_not_timedated() {
    let bus = Bus::start();
    let connection = bus.connect().await;
    let timedate = Timedate::default();
    connection.object_server().at("/org/freedesktop/timedate1", timedate.clone()).await.unwrap();
    // Exporting the object has read its properties.
    timedate.was_queried.store(false, Ordering::Relaxed);
    connection.request_name("org.freedesktop.timedate1").await.unwrap();
    let mut server = Machine::configured("pi-1", "");
    let _init = Init::start(&mut server, &[("DBUS_SYSTEM_BUS_ADDRESS", &bus.address)]);
    let object = object(&connection).await;
    let is_synchronized = k3s_server::env::host::env().clock.is_synchronized() == Some(true);
    until(&object, "Clock", if is_synchronized { "synchronized" } else { "plausible" }).await;
    server.program(&["status"]).env("DBUS_SYSTEM_BUS_ADDRESS", &bus.address).output().unwrap();
    assert!(!timedate.was_queried.load(Ordering::Relaxed));
    server.stop();
}

/// The datastore does not depend on D-Bus.
#[test]
fn server_runs_silently_without_a_bus() {
    let mut server = Machine::configured("pi-1", "");
    let init =
        Init::start(&mut server, &[("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/nonexistent/bus")]);
    init.notified("READY=1");
    server.stop();
    let printed = server.printed();
    assert!(!printed.contains("bus"), "{printed}");
}
