//! The store's port: which certificates an agent accepts there, and callers without credentials.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use k3s_server::env::host;
use k3s_server::http_client::{self, TrustedCertificates};
use k3s_server::pki::{self, CertificateClock};
use rustls::{ClientConnection, StreamOwned};

use super::lab::{Lab, OWNER, RECEIVER, shell};

/// Sends a request to the store of `pi-1`, and returns the status and the body of the response.
pub fn post(lab: &Lab, credentials: &str, path: &str, body: &str) -> (u16, String) {
    let settings = ureq::Agent::config_builder().proxy(None).http_status_as_error(false);
    let basic = base64::engine::general_purpose::STANDARD.encode(credentials);
    let url = format!("https://{}/{path}", lab.cluster.machines[0].at(2382));
    let request = http_client::client(settings, TrustedCertificates::Any).post(url);
    let mut response =
        request.header("authorization", format!("Basic {basic}")).send(body).unwrap();
    (response.status().as_u16(), response.body_mut().read_to_string().unwrap())
}

fn address(lab: &Lab) -> SocketAddr {
    lab.cluster.machines[RECEIVER].at(2382).parse().unwrap()
}

#[test]
fn certificate_that_k3s_could_sign_is_refused_by_the_agent_and_by_restic() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    // The store reads its certificate for each connection. This one is like that of a kubelet.
    let tls = lab.cluster.machines[RECEIVER].tls_dir();
    let forge = format!(
        "cp server.crt genuine.crt; \
         openssl req -x509 -CA ca.crt -CAkey ca.key -key server.key -subj /CN=pi-9 -out server.crt \
         -addext subjectAltName=IP:{} -addext extendedKeyUsage=serverAuth \
         -addext basicConstraints=CA:FALSE",
        address(&lab).ip()
    );
    lab.pause_after(1);
    let command = lab.start(&["backup"]);
    let mut agent = lab.paused_agent(OWNER);
    shell(&tls, &forge);
    // The agent has opened its session, and restic is about to run again.
    let restic = format!(
        "RESTIC_PASSWORD=x timeout 3 restic --no-cache --cacert /proc/{}/root{}/scratch/stores.crt \
         -r rest:https://{}/repository/ snapshots 2>&1 || true",
        agent.pid(),
        lab.dir(OWNER).display(),
        address(&lab)
    );
    let printed = shell(&tls, &restic);
    assert!(printed.contains("unknown authority"), "{printed}");
    shell(&tls, "mv server.crt forged.crt; cp genuine.crt server.crt");
    lab.pause_after(0);
    assert!(agent.ended().success() && lab.finish(command).0);

    shell(&tls, "mv forged.crt server.crt");
    assert!(lab.fails(&["backup"]).contains("verify"));
    assert_eq!(lab.generations(), [1, 2]);
}

#[test]
fn connections_without_credentials_do_not_stop_a_backup() {
    let mut lab = Lab::new(2, "");
    lab.enable(&[]);
    let authority = fs::read(lab.cluster.any().tls_dir().join("ca.crt")).unwrap();
    let config = pki::call_with_authority(&authority, CertificateClock::new(host::env().clock));
    let (config, store) = (config.unwrap(), address(&lab));
    let connect = |_| {
        let socket = TcpStream::connect(store).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let tls = ClientConnection::new(config.clone(), store.ip().into()).unwrap();
        StreamOwned::new(tls, socket)
    };
    // Requests for the CA certificate need no credentials, and keep a connection from timing out.
    let request =
        |it: &mut StreamOwned<_, _>| it.write_all(b"GET /authority HTTP/1.1\r\n\r\n").is_ok();
    let mut open: Vec<_> =
        (0..80).map(connect).filter_map(|mut it| request(&mut it).then_some(it)).collect();
    assert!(64 <= open.len(), "only {} connections were opened", open.len());
    let (stop, stopped) = mpsc::channel::<()>();
    thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
            open.retain_mut(request);
        }
    });
    lab.succeeds(&["backup"]);
    drop(stop);
}
