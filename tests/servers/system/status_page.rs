//! Tests of the parts of the status page that need a whole host: the cluster address, a rollout,
//! and K3s' certificates.

use serde_json::Value;

use crate::support::events::contains_all;
use crate::system::client::ADDRESS;
use crate::system::host::{Host, UNIT, until};
use crate::system::rollouts::{cluster, status, wait_until_healthy};
use crate::system::scenario::CONFIG;

/// Waits until a page at the cluster address contains all these texts.
fn shows(host: &Host, path: &str, texts: &[&str]) {
    let get = format!(
        "exec 3<>/dev/tcp/{ADDRESS}/2381 && printf 'GET {path} HTTP/1.0\\r\\n\\r\\n' >&3 && cat <&3"
    );
    until(&format!("{path} has {texts:?}"), || {
        let (_, page) = host.command(&["timeout", "10", "bash", "-c", &get]);
        texts.iter().all(|text| page.contains(text))
    });
}

#[test]
fn status_page_shows_a_failed_certificate_renewal() {
    let lab = cluster(1, 0);
    let host = &lab.hosts[0];
    host.shell(&format!("echo 'status-page: true' >>{CONFIG}; systemctl restart {UNIT}"));
    wait_until_healthy(host, 1);
    host.run(&["k3s-server", "address", "set", ADDRESS]);
    shows(host, "/", &[ADDRESS]);
    until("no rollout runs", || status(host)["rollout"]["state"] != "running");

    // The fake K3s renews nothing. The restart makes the daemon read the expiry dates.
    host.shell(&format!(
        "mkdir -p /var/lib/rancher/k3s/agent; openssl req -x509 -newkey ec -nodes -subj /CN=kubelet \
         -pkeyopt ec_paramgen_curve:P-256 -keyout /dev/null -days 60 2>/dev/null \
         -out /var/lib/rancher/k3s/agent/client-kubelet.crt; systemctl restart {UNIT}"
    ));

    let gauges = [
        r#"k3s_server_condition{id="certificate-ending",board="pi-1",severity="warning"} 1"#,
        r#"k3s_server_condition{id="rollout-stopped",board="",severity="warning"} 1"#,
        r#"k3s_server_rollout{state="stopped"} 1"#,
        r#"k3s_server_board_holds_address{board="pi-1"} 1"#,
        r#"k3s_server_board_certificates_end_timestamp_seconds{board="pi-1"} "#,
    ];
    shows(host, "/metrics", &gauges);
    let end = status(host)["boards"][0]["certificates_end"].take();
    shows(host, "/", &[end.as_str().unwrap(), "<progress max=\"1\" value=\"0\""]);
    until("status and D-Bus agree", || {
        let (_, json) = host.command(&["k3s-server", "status", "-o", "json"]);
        let all = &serde_json::from_str::<Value>(&json).unwrap_or_default()["cluster"];
        let object = ["io.k3s.Server1", "/io/k3s/Server1", "io.k3s.Server1"];
        let get_properties =
            [&["busctl", "get-property"], &object[..], &["AddressHolder", "Rollout"]];
        let (_, bus) = host.command(&get_properties.concat());
        (all["well"] == false && all["address"]["holder"] == "pi-1")
            && all["rollout"]["state"] == "stopped"
            && contains_all(&bus, &["s \"pi-1\"\n", "certificates", "stopped"])
    });
}
