//! Unusual orders in which a new server's units start.

use crate::home::{self, STOCK_UNIT, until};
use crate::scene::Scene;
use crate::system::host::Host;

/// The index of the server that gets a new card.
const AT: usize = 1;

/// Gives the server a new card with its configuration, and starts nothing on it.
fn configured_new_card<'a>(scene: &'a mut Scene<'_>) -> &'a Host {
    let lines = super::jobs::replace_card(scene, AT);
    let host = scene.host(AT);
    home::write_configuration(host, AT, &lines);
    host
}

fn k3s_property(host: &Host, name: &str) -> String {
    host.run(&["systemctl", "show", "k3s", "-P", name]).trim().to_owned()
}

/// The installer's unit does not start the datastore, so K3s runs first and waits for its token.
pub fn k3s_first(scene: &mut Scene<'_>) {
    const UNIT_FILE: &str = "/etc/systemd/system/k3s.service";
    let host = configured_new_card(scene);
    host.write(UNIT_FILE, format!("{STOCK_UNIT}server\n"));
    host.shell("systemctl daemon-reload; systemctl start --no-block k3s");
    until("K3s waits for its token file", || {
        host.run(&["journalctl", "-u", "k3s"]).contains("Waiting for file")
    });
    assert!(!host.is_active(), "the datastore has started before K3s");

    host.run(&["systemctl", "start", "k3s-server"]);

    until("K3s is ready", || k3s_property(host, "ActiveState") == "active");
    assert_eq!(k3s_property(host, "NRestarts"), "0", "K3s has waited until its own timeout");
    host.shell(&format!("rm {UNIT_FILE}; systemctl daemon-reload; sync"));
}

/// The drop-ins make the first handover run while the datastore is stopping but still responds.
pub fn early_restart(scene: &mut Scene<'_>) {
    const HANDOVER: &str = "/run/systemd/system/k3s-server-handover.service.d/order.conf";
    const DATASTORE: &str = "/run/systemd/system/k3s-server.service.d/order.conf";
    let host = configured_new_card(scene);
    let step = |creates, awaits| {
        format!("+/bin/sh -c 'touch {creates}; until [ -e {awaits} ]; do sleep 0.1; done'")
    };
    let (before, stop) = (step("/run/began", "/run/stopping"), step("/run/stopping", "/run/ended"));
    let after = "+/bin/touch /run/ended";
    host.write(HANDOVER, format!("[Service]\nExecStartPre={before}\nExecStopPost={after}\n"));
    host.write(DATASTORE, format!("[Service]\nExecStop={stop}\n"));
    host.shell("systemctl daemon-reload; systemctl start k3s-server");
    until("the handover has begun", || host.command(&["test", "-e", "/run/began"]).0 == 0);

    host.run(&["systemctl", "restart", "k3s-server"]);

    until("K3s is ready", || k3s_property(host, "ActiveState") == "active");
    host.shell(&format!("rm {HANDOVER} {DATASTORE}; systemctl daemon-reload"));
}
