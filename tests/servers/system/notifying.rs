//! Notifications while the receiver's name cannot be resolved.

use crate::system::host::{UNIT, until};
use crate::system::lab::Lab;
use crate::system::scenario::CONFIG;

const SETTINGS: &str = "cluster-init: true\nnotify-url: http://phone.invalid:8080/cgi-bin/note\n";

#[test]
fn restarted_server_notifies_the_last_known_address() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    host.write("/srv/cgi-bin/note", "#!/bin/sh\nhead -c $CONTENT_LENGTH >>/run/notes; echo\n");
    host.shell(
        "chmod +x /srv/cgi-bin/note; systemd-run --quiet busybox httpd -f -p 8080 -h /srv
         sed -i 's/^hosts:.*/hosts: files/' /etc/nsswitch.conf; echo 127.0.0.1 phone.invalid >>/etc/hosts",
    );
    host.write(CONFIG, SETTINGS);
    host.run(&["systemctl", "start", UNIT]);
    until("the address is stored", || {
        host.command(&["test", "-s", "/var/lib/k3s-server/receiver-addresses.json"]).0 == 0
    });

    host.shell("sed -i /phone/d /etc/hosts");
    host.write(CONFIG, format!("{SETTINGS}auto-upgrade: Sonntag\n"));
    host.run(&["systemctl", "restart", UNIT]);

    until("the notification", || {
        host.command(&["grep", "configuration-wrong", "/run/notes"]).0 == 0
    });
}
