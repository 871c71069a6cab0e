//! The installer as playbooks use it, and data directories on a separate disk.

use crate::system::file_map;
use crate::system::host::{Host, UNIT, until};
use crate::system::k3s::{K3S, boot, property, ready};
use crate::system::lab::Lab;

const TOKEN: &str = "a-long-secret-text";
const K3S_FILE: &str = "/etc/rancher/k3s/config.yaml";
const CONFLICT: &str = "k3s-config-conflict";
const AGENT: &str = "k3s-agent.service";

/// Runs the last step of `install.sh`.
fn install(host: &Host, variables: &str, arguments: &str) {
    host.shell(&format!(
        "INSTALL_K3S_SKIP_DOWNLOAD=true {variables} k3s-server install {arguments}"
    ));
}

fn member_count(host: &Host) -> usize {
    host.ctl(&["member", "list"]).lines().count()
}

#[test]
fn playbook_configures_k3s_after_the_installer_and_uninstalls_it_again() {
    let lab = boot(3);
    let [first, second, worker] = &lab.hosts[..] else { unreachable!() };
    // The port is K3s' own, as with `https-listen-port`.
    let url = format!("https://{}:7443", first.parts.address);
    let shared =
        format!("cluster-init: true\nserver: {url}\ntoken: {TOKEN}\nflannel-backend: none\n");
    let skip_start = "INSTALL_K3S_SKIP_START=true INSTALL_K3S_SYSTEMD_DIR=/etc/systemd/system";

    for server in [first, second] {
        install(server, skip_start, "");
        server.write(K3S_FILE, &shared);
        server.shell("k3s-server check; systemctl enable k3s; systemctl restart k3s");
    }
    install(worker, skip_start, &format!("agent --server {url}"));
    worker.shell("k3s-server check; test -e /etc/systemd/system/k3s-agent.service.env");
    let token = first.shell("cat /var/lib/rancher/k3s/server/node-token");
    for token in ["a-mistyped-token", token.trim()] {
        worker.write("/etc/systemd/system/k3s-agent.service.env", format!("K3S_TOKEN={token}\n"));
        worker.run(&["systemctl", "restart", AGENT]);
    }

    assert_eq!(member_count(first), 2);
    until("the worker has reported", || {
        worker.command(&["test", "-e", "/var/lib/k3s-server/worker.json"]).0 == 0
    });
    // k3s-ansible's upgrade.yml stops K3s, and passes the current arguments and the token.
    for (host, unit, role) in
        [(second, K3S, String::new()), (worker, AGENT, format!("agent --server {url}"))]
    {
        host.write("/etc/rancher/k3s/config.yaml.d/10-own.yaml", "kubelet-arg: [v=2]\n");
        for pods in [50, 60] {
            host.run(&["systemctl", "stop", unit]);
            let exec = format!("INSTALL_K3S_EXEC='{role} --kubelet-arg max-pods={pods}'");
            install(host, &format!("{skip_start} K3S_TOKEN={TOKEN} {exec}"), "");
            host.run(&["systemctl", "restart", unit]);
            // As with K3s' own installer, the flag is added to the list in K3s' files.
            let given = host.shell("grep -rh max-pods= /etc/rancher/k3s/config.yaml.d");
            assert_eq!(given, format!("kubelet-arg: [\"v=2\", \"max-pods={pods}\"]\n"));
        }
    }
    assert!(!first.status().has(CONFLICT));
    second.write(K3S_FILE, shared.replace("none", "host-gw"));
    until("the conflict is reported", || first.status().has(CONFLICT));
    second.write(K3S_FILE, &shared);
    until("the conflict has ended", || !first.status().has(CONFLICT));

    second.run(&["/usr/local/bin/k3s-killall.sh"]);
    assert_eq!((property(second, K3S, "MainPID"), second.is_active()), ("0".to_owned(), false));
    second.run(&["systemctl", "start", K3S]);
    assert!(second.is_active());
    for file in [
        "/var/lib/k3s-server-upgrade/key",
        "/etc/k3s/upgrade-keys",
        "/var/lib/k3s-server-volumes/PASSWORD",
    ] {
        second.write(file, "a-secret\n");
    }
    for (host, script) in [(worker, "k3s-agent-uninstall.sh"), (second, "k3s-uninstall.sh")] {
        file_map::assert_all_listed(host);
        file_map::assert_deleted_or_named(host, &host.run(&[script]));
        let left = "find /usr/local/bin /etc/k3s /etc/rancher/k3s /var/lib/k3s-server /var/lib/rancher \
                    ! -type d 2>/dev/null || true";
        assert_eq!(host.shell(left), "", "{}", host.name());
        assert!(!host.is_active());
    }
}

#[test]
fn datastore_follows_data_dir_to_its_disk_and_does_not_start_without_it() {
    let lab = boot(1);
    let host = &lab.hosts[0];
    // The tmpfs is the disk. It stays mounted at /srv/disk while it is "unplugged" from /mnt/ssd.
    let plug_in = "mount --bind /srv/disk /mnt/ssd";
    host.shell(&format!(
        "mkdir -p /srv/disk /mnt/ssd; mount -t tmpfs -o mode=755 ssd /srv/disk; {plug_in}"
    ));

    install(host, "", "server --data-dir /mnt/ssd/k3s");

    host.shell("test -e /mnt/ssd/k3s/datastore/node.json; test ! -e /var/lib/k3s-server/node.json");
    until("the tmpfs is reported", || {
        host.status().condition("datastore-volatile").is_some_and(|it| it.severity == "critical")
    });
    let node = host.status().json["disk"]["node"].clone();

    host.shell("k3s-killall.sh; umount /mnt/ssd");
    assert_ne!(host.command(&["systemctl", "start", UNIT]).0, 0);
    let missing = host.status().json["missing"].to_string();
    assert!(missing.contains("mount /mnt/ssd"), "{missing}");
    assert_eq!(host.shell("ls -A /mnt/ssd"), "");

    host.shell(plug_in);
    ready(host, K3S);
    assert_eq!(host.status().json["disk"]["node"], node);
}

#[test]
fn k3s_that_an_upgrade_controller_has_overwritten_can_be_upgraded_and_removed() {
    let lab = Lab::boot(1);
    let host = &lab.hosts[0];
    for patch in [3, 4, 5] {
        let binary = format!("#!/bin/sh\necho 'k3s version v1.36.{patch}+k3s1 (0)'\n");
        host.write(&format!("/root/k3s-{patch}"), binary);
    }
    host.shell("k3s-server k3s install --no-start --file /root/k3s-3");

    host.shell(
        "cp /root/k3s-4 /usr/local/bin/k3s; k3s-server k3s install --no-start --file /root/k3s-5",
    );
    assert!(host.shell("k3s --version").contains("v1.36.5"));

    // The controller reads the path of the binary from argv[0], which only a real binary can see.
    host.write(
        "/server",
        "echo \"$(tr '\\0' ' ' </proc/$$/cmdline)\" >/run/argv; exec sleep infinity\n",
    );
    host.shell("cp /bin/dash /usr/local/bin/k3s; touch /etc/k3s/config.yaml; systemctl --no-block start k3s");
    until("K3s has started", || host.command(&["test", "-s", "/run/argv"]).0 == 0);
    assert_eq!(host.shell("cat /run/argv").trim(), "/usr/local/bin/k3s server");

    host.shell(
        "rm /usr/local/bin/k3s; install /root/k3s-4 /usr/local/bin/k3s; k3s-server k3s uninstall",
    );
    host.shell("test ! -e /usr/local/bin/k3s");
}
