//! Tests of rolling upgrades, by hand and with `upgrade`.

mod k3s;
mod old_boards;
mod packages;
pub mod repository;

use crate::system::host::{LONG, UNIT};
use crate::system::scenario::{cluster, while_writing};

#[test]
fn cluster_is_upgraded_one_host_at_a_time_while_clients_write() {
    let lab = cluster();
    // Replaces a running binary as dpkg does. Trailing bytes make the file differ without changing
    // its behaviour.
    let replace = "cp /usr/bin/k3s-server /usr/bin/k3s-server.dpkg-new && echo new >>/usr/bin/k3s-server.dpkg-new && \
                   mv /usr/bin/k3s-server.dpkg-new /usr/bin/k3s-server";
    for (at, host) in lab.hosts.iter().enumerate() {
        let other = &lab.hosts[(at + 1) % 3];
        host.shell(replace);
        let limit = LONG.as_secs().to_string();
        let (written, _) =
            while_writing(other, || host.run(&["timeout", &limit, "systemctl", "restart", UNIT]));
        written.assert_orderly_transfer();
        // `systemctl` has returned, so the server is ready and the next one may restart.
        let running = host.shell(&format!("tail -c 4 /proc/{}/exe", host.main_pid()));
        assert_eq!(running, "new\n");
        assert_eq!(host.value("written"), written.acknowledged.to_string());
    }
}
