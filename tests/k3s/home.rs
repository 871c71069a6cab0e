//! The cluster under test: installs its boards, and switches them off and on.

use std::fmt::Debug;
use std::fs::{self, File};
use std::thread;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, setns};

use crate::api::{Addresses, Api, is_ready, items, name};
use crate::apps;
use crate::clients::{self, Clients, PHONE, Phone};
use crate::system::host::Host;
use crate::system::lab::Lab;
use crate::system::layout::root;

pub const BOARDS: [&str; 4] = ["pi-1", "pi-2", "pi-3", "pi-4"];
pub const SERVERS: [usize; 3] = [0, 1, 2];
pub const WORKER: usize = 3;

pub const CONFIG: &str = "/etc/k3s/config.yaml";
pub const CLUSTER_ADDRESS: &str = "10.88.0.50";

/// The default timeout of every wait. Stock K3s evicts after 350 s, and the machine may be slow.
const TIMEOUT: Duration = Duration::from_secs(900);

/// The hosts cannot reach a registry, so K3s' add-ons run only if [`Setup::images`] has them.
const DISABLED: &str = "disable: [coredns, local-storage, metrics-server, traefik]\n";
const DISABLED_WITH_IMAGES: &str = "disable: [metrics-server, traefik]\n";

/// Settings for running in a container, which cannot resize the conntrack table and may have cgroup
/// v1.
const IN_A_CONTAINER: &str = "kubelet-arg: [fail-cgroupv1=false]\n\
    kube-proxy-arg: [conntrack-max-per-core=0, conntrack-min=0, \
    conntrack-tcp-timeout-established=0, conntrack-tcp-timeout-close-wait=0]\n";
/// By default, containerd samples every container once a second. No event reads those samples, and
/// they take a quarter of the processor time that all hosts share.
const CONTAINERD: &str = "version = 3\n[plugins.'io.containerd.cri.v1.runtime']\n\
    restrict_oom_score_adj = true\nstats_collect_period = '60s'\n";

/// The unit that K3s' own installer writes.
const STOCK_UNIT: &str = "[Install]\nWantedBy=multi-user.target\n[Service]\nType=notify\n\
    KillMode=process\nDelegate=yes\nTasksMax=infinity\nTimeoutStartSec=0\nRestart=always\n\
    RestartSec=5s\nExecStart=/usr/local/bin/k3s ";

/// Retries until an attempt succeeds, and panics with the last error at the timeout.
pub fn eventually<T, E: Debug>(what: &str, attempt: impl FnMut() -> Result<T, E>) -> T {
    let seconds = crate::variable("TIMEOUT").map(|it| it.parse().expect("TIMEOUT=SECONDS"));
    crate::support::wait::until_within(seconds.map_or(TIMEOUT, Duration::from_secs), what, attempt)
}

/// Waits until a condition is true.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(what, || holds().then_some(()).ok_or("not yet"));
}

/// Returns the name of K3s' unit on a board.
pub const fn unit(at: usize) -> &'static str {
    if at == WORKER { "k3s-agent" } else { "k3s" }
}

/// The programs from which a cluster is installed.
pub struct Setup {
    /// The K3s under test.
    pub k3s: String,
    /// The K3s that is installed first, from which `upgrade` starts.
    pub first: String,
    /// A directory with the packages of an earlier release, until `upgrade-packages` replaces them.
    pub earlier_packages: Option<String>,
    pub is_stock: bool,
    /// Whether the first file has [`upgrade_window`].
    pub has_upgrade_window: bool,
    /// A directory of image archives with CoreDNS, local-path-provisioner and its helper.
    pub images: Option<String>,
}

pub struct Home {
    pub clients: Clients,
    pub messages: Phone,
    /// The notifications from the first boot until all Nodes were ready.
    pub first_notifications: Vec<(Instant, String)>,
    /// The end of the last event, before which every call had succeeded for several seconds.
    pub calm_at: Option<Instant>,
    pub api: Api,
    pub setup: Setup,
    pub lab: Lab,
    images: Vec<String>,
    app_addresses: Addresses,
    /// The unexpected exits of K3s in previous boots.
    previous_exits: usize,
}

impl Home {
    /// Installs the boards as the manual says, and waits until the apps run.
    pub fn bootstrap(setup: Setup) -> Self {
        let lab = Lab::boot_for_kubelets(BOARDS.len());
        // Move this thread, and those that it starts, into the switch's network namespace.
        let switch = File::open(format!("/proc/{}/ns/net", lab.switch())).unwrap();
        setns(switch, CloneFlags::CLONE_NEWNET).unwrap();
        let (messages, images) = (clients::phone(), vec![apps::IMAGE.to_owned()]);
        let began = Instant::now();
        publish_names(&lab);
        let window = if setup.has_upgrade_window { upgrade_window() } else { String::new() };
        for (at, host) in lab.hosts.iter().enumerate() {
            install(host, &setup.first, &setup, &images);
            configure(host, at, setup.is_stock, &(first_lines(at, &setup) + &window));
            // K3s' etcd takes one new member at a time.
            if setup.is_stock {
                wait_for_k3s(host, at);
            }
        }
        lab.hosts.iter().enumerate().for_each(|(at, host)| wait_for_k3s(host, at));
        let (api, app_addresses) =
            (Api::of(&lab.hosts[0], Addresses::default()), Addresses::default());
        point(&lab, setup.is_stock, [&api.addresses, &app_addresses]);
        let clients = Clients::start(&api, app_addresses.clone());
        let mut home = Self {
            clients,
            messages,
            api,
            setup,
            lab,
            images,
            app_addresses,
            previous_exits: 0,
            first_notifications: Vec::new(),
            calm_at: None,
        };
        apps::serve(&home.api);
        home.images.push(apps::image_of_service_lb(&home.api));
        home.lab.hosts.iter().for_each(|host| add_image(host, &home.images[1]));
        home.wait_for_nodes();
        for addon in home.setup.images.iter().flat_map(|_| ["coredns", "local-path-provisioner"]) {
            let path = format!("/apis/apps/v1/namespaces/kube-system/deployments/{addon}");
            until(addon, || home.api.get(&path)["status"]["readyReplicas"] == 1);
        }
        home.first_notifications = home.messages.since(began);
        home
    }

    pub fn host(&self, at: usize) -> &Host {
        &self.lab.hosts[at]
    }

    /// Runs `k3s-server` on the first server that is on.
    pub fn command(&self, arguments: &[&str]) -> (i32, String) {
        let server = self.lab.hosts.iter().find(|host| host.is_on()).unwrap();
        server.command(&[&["timeout", "3600", "k3s-server"], arguments].concat())
    }

    /// Runs `k3s-server`, asserts that it succeeds, and returns its output.
    pub fn run(&self, arguments: &[&str]) -> String {
        let (status, output) = self.command(arguments);
        assert_eq!(status, 0, "{arguments:?}: {output}");
        output
    }

    /// Runs `token rotate` with a new token and these flags, and returns its output.
    pub fn rotate_token(&self, flags: &[&str]) -> String {
        let server = self.lab.hosts.iter().find(|host| host.is_on()).unwrap();
        server.run(&["cp", "/proc/sys/kernel/random/uuid", "/run/new-token"]);
        self.run(&[&["token", "rotate", "--new-token-file=/run/new-token"], flags].concat())
    }

    /// Waits until the worker's K3s has been given the hash that the first server's K3s pins.
    pub fn wait_for_hash_on_worker(&self) {
        let hash = |at: usize, file: &str| {
            self.host(at).shell(&format!("cut -d: -f1 /var/lib/rancher/k3s/{file}"))
        };
        until("the worker's token has the CA's hash", || {
            let given = hash(WORKER, "agent/join-token");
            given.starts_with("K10") && given == hash(0, "server/token")
        });
    }

    pub fn cut_power(&mut self, at: usize) {
        self.previous_exits += exits(self.host(at));
        self.lab.unplug(at);
        self.lab.hosts[at].power_cut();
    }

    /// Waits until a board that shuts down for a reboot is off.
    pub fn wait_for_shutdown(&mut self, at: usize) {
        // A rollout may first have to finish the step of another board.
        until("the board shuts down", || self.host(at).command(&["true"]).0 != 0);
        self.lab.hosts[at].wait_for_shutdown();
        self.lab.unplug(at);
    }

    /// Boots a board. It gets its address only after systemd has started, as with DHCP.
    pub fn power_on(&mut self, at: usize) {
        self.lab.new_network(at);
        self.lab.hosts[at].switch_on();
        thread::sleep(Duration::from_secs(4));
        self.lab.give_address(at);
        self.lab.hosts[at].wait_for_init();
        publish_names(&self.lab);
        point(&self.lab, self.setup.is_stock, [&self.api.addresses, &self.app_addresses]);
    }

    /// Puts a new card into a board that is off, and boots it with the packages and no
    /// configuration.
    pub fn new_card(&mut self, at: usize) {
        let parts = self.host(at).parts.clone();
        fs::remove_dir_all(&parts.disk).unwrap();
        self.lab.hosts[at] = Host::new(parts);
        self.power_on(at);
        self.lab.hosts[at].booted();
        install(self.host(at), &self.setup.k3s, &self.setup, &self.images);
    }

    /// Boots one more board, with the packages and no configuration. Returns its index.
    pub fn add_board(&mut self, name: &str) -> usize {
        let (at, mut parts) = (self.lab.hosts.len(), self.host(0).parts.clone());
        parts.cgroup = parts.cgroup.replace(BOARDS[0], name);
        parts.disk.set_file_name(name);
        (parts.name, parts.address) = (name.to_owned(), format!("10.88.0.{}", at + 1));
        self.lab.hosts.push(Host::new(parts));
        self.new_card(at);
        at
    }

    /// Waits until `status` reports no problem. Its words "All is well" are a stable interface.
    pub fn wait_until_well(&self) {
        eventually("all is well", || {
            let (_, output) = self.command(&["status"]);
            if output.contains("All is well") { Ok(()) } else { Err(output) }
        });
    }

    /// Returns how often K3s has exited unexpectedly.
    pub fn exits(&self) -> usize {
        self.previous_exits
            + self.lab.hosts.iter().filter(|it| it.is_on()).map(exits).sum::<usize>()
    }

    /// Waits until every Node is ready and has no taint.
    pub fn wait_for_nodes(&self) {
        eventually("every Node is ready", || {
            let nodes = self.api.list("/api/v1/nodes");
            let is_well = |node: &&_| is_ready(node) && items(&node["spec"]["taints"]).is_empty();
            let well: Vec<_> = nodes.iter().filter(is_well).map(name).collect();
            if well == BOARDS { Ok(()) } else { Err(format!("only {well:?}")) }
        });
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        for host in self.lab.hosts.iter().filter(|host| thread::panicking() && host.is_on()) {
            // The cgroup's name differs for each cluster, so a later failure keeps these files.
            let file = crate::table::directory().join(format!("{}.journal", host.parts.cgroup));
            let _ = fs::write(&file, host.command(&["journalctl", "--no-pager"]).1);
            eprintln!("--- see {}", file.display());
        }
    }
}

/// Sets the clients' addresses. Stock K3s has no cluster address, so its clients try each server in
/// turn.
fn point(lab: &Lab, is_stock: bool, users: [&Addresses; 2]) {
    let of_servers = SERVERS.map(|at| lab.hosts[at].parts.address.clone()).to_vec();
    let addresses = if is_stock { of_servers } else { vec![CLUSTER_ADDRESS.to_owned()] };
    users.iter().for_each(|user| user.set(addresses.clone()));
}

/// Writes the names that a router's DNS server would know into every board's `/etc/hosts`.
fn publish_names(lab: &Lab) {
    let line = |host: &Host| format!("{} {}.lan\n", host.parts.address, host.name());
    let names: String = lab.hosts.iter().map(line).collect();
    for host in lab.hosts.iter().filter(|host| host.is_on()) {
        // A board that is shutting down gets the names at its next boot.
        let own = format!("127.0.0.1 localhost\n127.0.1.1 {}", host.name());
        host.command(&["sh", "-c", &format!("echo '{names}{own}' >/etc/hosts")]);
    }
}

/// Waits until K3s runs on a board.
pub fn wait_for_k3s(host: &Host, at: usize) {
    until("K3s starts", || host.command(&["systemctl", "is-active", unit(at)]).0 == 0);
}

fn exits(host: &Host) -> usize {
    let line =
        ["journalctl", "-b", "-o", "cat", "_PID=1", "UNIT=k3s.service", "UNIT=k3s-agent.service"];
    host.command(&line).1.matches("Scheduled restart job").count()
}

fn add_image(host: &Host, name: &str) {
    host.run(&["sh", "-c", include_str!("image"), "image", name]);
}

fn install(host: &Host, k3s: &str, setup: &Setup, images: &[String]) {
    let dropin = "/var/lib/rancher/k3s/agent/etc/containerd/config-v3.toml.d/lab.toml";
    host.write(dropin, CONTAINERD);
    images.iter().for_each(|name| add_image(host, name));
    for archive in setup.images.iter().flat_map(|directory| fs::read_dir(directory).unwrap()) {
        let archive = archive.unwrap();
        let path = format!("/var/lib/rancher/k3s/agent/images/{}", archive.file_name().display());
        host.write(&path, fs::read(archive.path()).unwrap());
    }
    host.write("/root/k3s", fs::read(k3s).unwrap());
    if setup.is_stock {
        host.shell("install /root/k3s /usr/local/bin/");
        return;
    }
    copy_packages(host, setup.earlier_packages.as_deref());
    host.shell("dpkg -i /root/*.deb && k3s-server k3s install --no-start --file /root/k3s");
}

/// Copies both packages to `/root`: those in the directory `earlier`, or else those of `make deb`.
pub fn copy_packages(host: &Host, earlier: Option<&str>) {
    let directory = earlier.map_or_else(|| root().join("target/deb"), Into::into);
    let version = if earlier.is_some() { "" } else { env!("CARGO_PKG_VERSION") };
    let own = host.shell("dpkg --print-architecture");
    for architecture in [own.trim(), "all"] {
        let ending = format!("{version}-1_{architecture}.deb");
        let mut files = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
        let file = files.find(|file| file.to_string_lossy().ends_with(&ending));
        let file = file.unwrap_or_else(|| panic!("{} has no *{ending}", directory.display()));
        host.write(&format!("/root/{architecture}.deb"), fs::read(file).unwrap());
    }
}

/// Returns the line `auto-upgrade` that the install page recommends, with a day that no run
/// reaches. An event must remove it again, because automatic restarts wait for that window.
pub fn upgrade_window() -> String {
    let day = jiff::Timestamp::now() + Duration::from_hours(3 * 24);
    format!("auto-upgrade: \"{} 03:00\"\n", day.strftime("%a"))
}

pub fn first_lines(at: usize, setup: &Setup) -> String {
    let disabled = if setup.images.is_some() { DISABLED_WITH_IMAGES } else { DISABLED };
    let start = match (&setup.earlier_packages, at) {
        (None, _) => "cluster-servers: [pi-1.lan, pi-2.lan, pi-3.lan]",
        (Some(_), 0) => "cluster-init: true",
        (Some(_), _) => "server: https://10.88.0.1:6443",
    };
    let one_file = format!(
        "{start}\ncluster-address: {CLUSTER_ADDRESS}\nstatus-page: true\n\
         secrets-encryption: true\n{disabled}"
    );
    let lines = match (at, setup.is_stock) {
        (WORKER, false) if setup.earlier_packages.is_some() => format!("agent: true\n{start}\n"),
        (WORKER, false) => format!("agent: true\n{one_file}"),
        (_, false) => one_file,
        (0, true) => format!("cluster-init: true\n{disabled}"),
        (WORKER, true) => "server: https://10.88.0.1:6443\n".to_owned(),
        (_, true) => format!("server: https://10.88.0.1:6443\n{disabled}"),
    };
    // If K3s' network policy controller starts after its Node has become ready, it keeps the
    // worker's unit in its start until the next heartbeat, which is five minutes later.
    let has_server_keys = lines.contains(disabled);
    let no_policies = if has_server_keys { "disable-network-policy: true\n" } else { "" };
    format!("token: a-long-secret-text\n{lines}{no_policies}")
}

/// Writes a board's configuration from `lines` and the lab's own settings, and starts the board.
pub fn configure(host: &Host, at: usize, is_stock: bool, lines: &str) {
    let text = format!("{lines}pause-image: {}\n{IN_A_CONTAINER}", apps::IMAGE);
    if is_stock {
        let command = if at == WORKER { "agent\n" } else { "server\n" };
        host.write("/etc/rancher/k3s/config.yaml", text);
        host.write(
            &format!("/etc/systemd/system/{}.service", unit(at)),
            STOCK_UNIT.to_owned() + command,
        );
        host.shell(&format!("systemctl enable --now --no-block --quiet {} && sync", unit(at)));
        return;
    }
    // A real board detects its SD card by itself. No event may depend on today's date.
    let text = format!(
        "{text}storage-medium: sd\nwarn-end-of-support: false\nnotify-url: http://{PHONE}/\n"
    );
    // A file from `config new-board` has some of the lab's settings already.
    let mut keys = std::collections::BTreeSet::new();
    let lines = text.split_inclusive('\n').filter(|line| keys.insert(line.split(':').next()));
    start_with(host, &lines.collect::<String>());
}

/// Gives a board exactly this configuration, and starts it.
pub fn start_with(host: &Host, file: &str) {
    host.write(CONFIG, file);
    host.shell(&format!("chgrp k3s-server {CONFIG} && chmod 640 {CONFIG} && sync"));
    host.run(&["systemctl", "start", "--no-block", "k3s-server"]);
}
