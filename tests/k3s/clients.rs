//! The clients on the cluster's switch: one calls the app, one writes to the API, one watches the
//! Service, and one receives notifications.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value as Json, json};
use socket2::{Domain, Socket, Type};

use crate::api::{Addresses, Api, items};
use crate::apps::{NODE_PORT, object};

pub const PHONE: &str = "10.88.0.254:8080";

/// The source ports of the calls to the app, which are used in turn. A failed call leaves a
/// conntrack entry that sends its port to the dead pod for two minutes, and the kernel would pick
/// that port again by chance.
const SOURCE_PORTS: Range<u16> = 10_000..30_000;

const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices\
                      ?labelSelector=kubernetes.io/service-name=web";

/// The timestamped results of one client. The client stops when the log is dropped.
pub struct Log<T>(Arc<Mutex<Vec<(Instant, T)>>>, Arc<AtomicBool>);

impl<T: Clone + Send + 'static> Log<T> {
    /// Starts a client. Each entry has the time at which its call returned.
    fn of(interval: Duration, mut call: impl FnMut() -> Option<T> + Send + 'static) -> Self {
        let (log, pauses) = (Arc::default(), Arc::<AtomicBool>::default());
        let is_paused = Arc::clone(&pauses);
        let weak: Weak<Mutex<Vec<_>>> = Arc::downgrade(&log);
        thread::spawn(move || {
            loop {
                let (began, seen) = (
                    Instant::now(),
                    (!is_paused.load(Ordering::Relaxed)).then(&mut call).flatten(),
                );
                let Some(log) = weak.upgrade() else { return };
                log.lock().unwrap().extend(seen.map(|seen| (Instant::now(), seen)));
                thread::sleep(interval.saturating_sub(began.elapsed()));
            }
        });
        Self(log, pauses)
    }

    pub fn pause(&self, is_paused: bool) {
        self.1.store(is_paused, Ordering::Relaxed);
    }

    pub fn since(&self, moment: Instant) -> Vec<(Instant, T)> {
        self.0.lock().unwrap().iter().filter(|(at, _)| moment <= *at).cloned().collect()
    }
}

impl Log<bool> {
    /// Returns how many calls have failed since `moment`, and when the last failure was.
    pub fn failures(&self, moment: Instant) -> (usize, Duration) {
        let mut failed = self.since(moment);
        failed.retain(|(_, has_succeeded)| !has_succeeded);
        (failed.len(), failed.last().map_or(Duration::ZERO, |(at, _)| *at - moment))
    }
}

pub struct Clients {
    /// Four requests a second, to the Service's node port. The fake ServiceLB on port 80 is a
    /// proxy, which would choose its own source ports.
    pub app: Log<bool>,
    /// One write a second.
    pub writes: Log<bool>,
    /// The Nodes of the Service's endpoints that are ready.
    pub endpoints: Log<Vec<String>>,
}

impl Clients {
    /// Starts the clients. The app is called at the addresses in `boards`.
    pub fn start(api: &Api, boards: Addresses) -> Self {
        let mut ports = SOURCE_PORTS.cycle();
        let app = move || {
            let port = ports.next()?;
            Some(boards.attempt(|address| call_app(address, NODE_PORT, port)).is_ok())
        };
        let (writer, reader, mut counts) = (api.clone(), api.clone(), 0u64..);
        let write = move || {
            let mut written = object("v1", "ConfigMap", "written", &Json::Null);
            written.as_object_mut()?.remove("spec");
            written["data"] = json!({ "count": counts.next()?.to_string() });
            let path = "/api/v1/namespaces/default/configmaps/written?fieldManager=home";
            Some(writer.call("PATCH", path, &written).is_ok())
        };
        let endpoints = move || {
            let slices = reader.call("GET", SLICES, &Json::Null).ok()?;
            let all = items(&slices["items"]).iter().flat_map(|slice| items(&slice["endpoints"]));
            let ready = all.filter(|one| one["conditions"]["ready"] == true);
            Some(ready.filter_map(|one| Some(one["nodeName"].as_str()?.to_owned())).collect())
        };
        Self {
            app: Log::of(Duration::from_millis(250), app),
            writes: Log::of(Duration::from_secs(1), write),
            endpoints: Log::of(Duration::from_secs(1), endpoints),
        }
    }
}

/// Returns whether the app responds through its LoadBalancer.
pub fn is_load_balanced(boards: &Addresses) -> bool {
    boards.attempt(|address| call_app(address, 80, 0)).is_ok()
}

fn call_app(address: &str, port: u16, source_port: u16) -> std::io::Result<()> {
    let timeout = Duration::from_secs(1);
    let mut stream = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    stream.bind(&SocketAddr::from(([0; 4], source_port)).into())?;
    stream.connect_timeout(&SocketAddr::new(address.parse().unwrap(), port).into(), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = [0; 12];
    stream.read_exact(&mut answer)?;
    answer.ends_with(b"200").then_some(()).ok_or_else(|| std::io::ErrorKind::InvalidData.into())
}

/// The receiver of the notifications. It logs the condition and the state of each.
pub struct Phone(Log<[String; 2]>);

impl Phone {
    /// Returns the ids of the conditions whose beginning was notified.
    pub fn since(&self, moment: Instant) -> Vec<(Instant, String)> {
        self.with_state("begin", moment)
    }

    pub fn with_state(&self, wanted: &str, moment: Instant) -> Vec<(Instant, String)> {
        let all = self.0.since(moment).into_iter();
        all.filter_map(|(at, [id, state])| (state == wanted).then_some((at, id))).collect()
    }
}

pub fn phone() -> Phone {
    let listener = TcpListener::bind(PHONE).unwrap();
    Phone(Log::of(Duration::ZERO, move || {
        let (mut stream, _) = listener.accept().ok()?;
        let mut reader = BufReader::new(&stream);
        reader.by_ref().lines().map_while(Result::ok).find(String::is_empty)?;
        let message =
            serde_json::Deserializer::from_reader(reader).into_iter::<Json>().next()?.ok()?;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            .ok()?;
        println!("  notification: {}", message["message"]);
        Some([message["condition"].as_str()?, message["state"].as_str()?].map(str::to_owned))
    }))
}
