//! A cluster whose boards each have a card with a storage path and a store.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use k3s_server::client::{ClientTarget, block_on};
use k3s_server::k3s::objects::schema::{self, PersistentVolume};
use k3s_server::k3s::objects::{self, Object as _, stored};
use k3s_server::pki::ClientPaths;
use k3s_server::proto::etcdserverpb::kv_client::KvClient;
use k3s_server::proto::etcdserverpb::{PutRequest, RangeRequest};
use k3s_server::timings::SMALL;
use k3s_server::volumes::model::state::VolumeClusterState;
use k3s_server::volumes::rules::survey;
use nix::sched::{CloneFlags, unshare};
use prost::Message as _;
use serde_json::Value;

use crate::support::cluster::Cluster;
use crate::support::machine::{program, until};
use crate::support::process::{CommandResult, Process, behind};

/// The claim of the stored pod, which runs on `pi-2`.
pub const CLAIM: &str = "files-pi-2";
pub const VOLUME: &str = "pvc-1";
pub const POD_KEY: &str = "/registry/pods/default/app";

/// The board that has the volume, and the one that receives its copies in a cluster of two.
pub const OWNER: usize = 1;
pub const RECEIVER: usize = 0;

/// Runs bubblewrap, and afterwards waits if this was the run that the test wants to stop after. The
/// agent's probe of the sandbox does not count.
const SANDBOX_SHIM: &str = r#"#!/bin/sh
case "$*" in *" -- chown "*) exec /usr/bin/bwrap "$@" ;; esac
for last; do :; done
if [ "$last" = init ] && [ -e "${0%/*}/cheap_init.py" ]; then
    python3 -S "${0%/*}/cheap_init.py"
else
    /usr/bin/bwrap "$@"
fi
status=$?
cd "${0%/*}" || exit 1
echo >>runs
limit=$(cat pause-after)
if [ "$limit" != 0 ] && [ "$(wc -l <runs)" = "$limit" ]; then
    : >paused
    while [ -e paused ]; do sleep 0.05; done
fi
exit $status
"#;

pub struct Lab {
    stores: Vec<Option<Process>>,
    pub cluster: Cluster,
}

/// Runs a script that must succeed in a directory, and returns its output.
pub fn shell(directory: &Path, script: &str) -> String {
    let ran = CommandResult::of(Command::new("sh").args(["-ec", script]).current_dir(directory));
    assert_eq!(ran.status, 0, "{script}: {}", ran.output());
    ran.out
}

/// Describes a tree with everything that a restore must preserve.
pub fn fingerprint(directory: &Path) -> String {
    let script = "find . ! -type c ! -type s -printf '%p %y %m %U:%G %T@ %l\\n' | sort; \
                  find . -type f -exec sha256sum {} + | sort";
    shell(directory, script)
}

/// Wraps an object as Kubernetes stores it.
pub fn envelope(object: &[u8]) -> Vec<u8> {
    let mut value = b"k8s\0".to_vec();
    prost::encoding::bytes::encode(2, &object.to_vec(), &mut value);
    value
}

/// Returns the seed of a randomized test, and prints it. `CLUSTER_SEED` sets it.
pub fn seed() -> u64 {
    let given = std::env::var("CLUSTER_SEED").ok().map(|seed| seed.parse().unwrap());
    let seed = given.unwrap_or_else(|| getrandom::u64().unwrap() % 1_000_000);
    println!("CLUSTER_SEED={seed}");
    seed
}

impl Lab {
    /// The runs of restic with which a backup to an existing repository gets its base: it lists the
    /// snapshots, checks the repository, and passes over the live directory.
    pub const RUNS_TO_BASE: usize = 3;

    /// Starts servers, and creates the volume on `pi-2` with one file. Backups are off, unless the
    /// lines turn them on.
    pub fn new(servers: usize, lines: &str) -> Self {
        let lab = Self::without_volume(servers, lines);
        if !lines.contains("volume-backups") {
            lab.cluster.any().run(&["volume", "disable"]);
        }
        lab.add_volume(VOLUME);
        lab
    }

    /// Starts servers, and runs no command on them.
    pub fn without_volume(servers: usize, lines: &str) -> Self {
        crate::support::require::root();
        // The mounts belong to this thread and its children, and end with them.
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        shell(Path::new("/"), "mount --make-rprivate /; restic version; bwrap --version");
        let cluster = Cluster::with(servers, lines, |machine| {
            let run = machine.dir.join("run").display().to_string();
            machine.environment.push(("RUNTIME_DIRECTORY", &*run.leak()));
            machine
                .environment
                .extend((machine.name == "pi-1").then_some(("K3S_TOKEN", "a-long-secret-text")));
            shell(&machine.dir, "mkdir run scratch card");
        });
        let stores = (0..servers).map(|_| None).collect();
        let mut lab = Self { stores, cluster };
        shell(lab.cluster.dir(), "mkdir mounted bin; echo 0 >bin/pause-after");
        let shim = lab.cluster.dir().join("bin/bwrap");
        fs::write(shim.with_file_name("cheap_init.py"), include_str!("cheap_init.py")).unwrap();
        fs::write(&shim, SANDBOX_SHIM).unwrap();
        fs::set_permissions(shim, PermissionsExt::from_mode(0o755)).unwrap();
        (0..servers).for_each(|board| lab.new_card(board));
        lab.put("/registry/minions/pi-2", stored::NODE);
        lab
    }

    /// Lets restic create the repositories, with its real and slow key derivation.
    pub fn with_real_keys(self) -> Self {
        shell(self.cluster.dir(), "rm bin/cheap_init.py");
        self
    }

    /// Replaces the annotations of the claim with this one.
    pub fn annotate(&self, key: &str, value: &str) {
        let mut claim = schema::AnyObject::default();
        claim.metadata.annotations.insert(key.to_owned(), value.to_owned());
        let key = format!("/registry/persistentvolumeclaims/default/{CLAIM}");
        self.put(&key, &envelope(&claim.encode_to_vec()));
    }

    /// Returns the ids of the conditions that `volume list` prints.
    pub fn condition_ids(&self) -> Vec<String> {
        let list = self.cluster.any().cli(&["volume", "list", "-o", "json"]).json();
        let conditions = list["conditions"].as_array().unwrap();
        conditions.iter().map(|condition| condition["id"].as_str().unwrap().to_owned()).collect()
    }

    pub fn add_volume(&self, name: &str) {
        self.add_claim(name, CLAIM);
    }

    /// Creates a claim's volume on `pi-2` with one file.
    pub fn add_claim(&self, name: &str, claim: &str) {
        shell(
            &self.card(OWNER),
            &format!("mkdir -pm 777 storage/{name}; echo 1 >storage/{name}/data"),
        );
        self.store_volume(name, claim);
    }

    /// Stores the PersistentVolume of a claim on `pi-2`.
    pub fn store_volume(&self, name: &str, claim: &str) {
        self.store_volume_on("pi-2", name, claim);
    }

    pub fn store_volume_on(&self, node: &str, name: &str, claim: &str) {
        let moved = objects::volume::moved(stored::VOLUME, node, &[]).unwrap();
        let mut volume =
            PersistentVolume::read(moved.as_deref().unwrap_or(stored::VOLUME)).unwrap();
        claim.clone_into(&mut volume.spec.claim.as_mut().unwrap().name);
        name.clone_into(&mut volume.metadata.name);
        let provisioner =
            ("pv.kubernetes.io/provisioned-by".into(), "rancher.io/local-path".into());
        volume.metadata.annotations.extend([provisioner]);
        let path = self.cluster.dir().join("mounted/storage").join(name).display().to_string();
        volume.spec.source.local = Some(schema::NamedField { name: path });
        self.put(
            &format!("{}{name}", PersistentVolume::PREFIX),
            &envelope(&volume.encode_to_vec()),
        );
    }

    /// Runs `volume enable`, and starts the stores that it waits for.
    pub fn start_stores_with(&mut self, options: &[&str]) {
        let mut command = self.start(&[&["enable"], options].concat());
        self.revive_stores();
        assert!(command.ended().success(), "{}", command.printed());
    }

    /// Turns backups on, and waits for the first one.
    pub fn enable(&mut self, options: &[&str]) {
        self.start_stores_with(options);
        until("the first backup", || {
            self.work_everywhere();
            let state = self.state();
            let is_surveyed = state.boards.iter().all(|board| !survey::is_due(&state, board));
            is_surveyed && !self.generations().is_empty()
        });
    }

    /// Starts the stores anew, as systemd does after their settings have changed.
    pub fn revive_stores(&mut self) {
        for board in 0..self.stores.len() {
            self.stores[board] = None;
            self.start_store(board);
        }
    }

    pub fn stop_store(&mut self, board: usize) {
        self.stores[board] = None;
    }

    pub fn dir(&self, board: usize) -> &Path {
        &self.cluster.machines[board].dir
    }

    pub fn card(&self, board: usize) -> PathBuf {
        self.dir(board).join("card")
    }

    pub fn volume(&self, board: usize) -> PathBuf {
        self.card(board).join("storage").join(VOLUME)
    }

    /// Returns the path at which a board's agent sees an entry of its storage path.
    pub fn seen_by_agents(&self, entry: &Path) -> String {
        let storage = self.cluster.dir().join("mounted/storage");
        storage.join(entry.file_name().unwrap()).display().to_string()
    }

    /// Returns the directories that a restore or a move has renamed.
    pub fn replaced(&self, board: usize) -> Vec<PathBuf> {
        let all =
            fs::read_dir(self.card(board).join("storage")).unwrap().map(|it| it.unwrap().path());
        let mut all: Vec<_> =
            all.filter(|it| it.to_string_lossy().contains(".replaced-")).collect();
        all.sort();
        all
    }

    /// Replaces a board's card with an empty one. The old one is kept as `old.img`.
    pub fn new_card(&mut self, board: usize) {
        self.swap_card(
            board,
            "[ ! -e card.img ] || mv card.img old.img; mkfs.ext4 -q card.img 200M",
        );
    }

    /// Runs a script while a board's card is out.
    pub fn swap_card(&mut self, board: usize, script: &str) {
        let had_store = self.stores[board].take().is_some();
        let dir = self.dir(board);
        // A process that was killed may keep the old mount for a moment.
        let eject = "! mountpoint -q card || umount -l card; \
                     while [ -n \"$(losetup -j card.img)\" ]; do sleep 0.05; done";
        let insert = "mount -o loop,commit=600 card.img card; mkdir -p card/store; sync -f card";
        shell(dir, &format!("{eject}; {script}; {insert}"));
        if had_store {
            self.start_store(board);
        }
    }

    /// Makes a card lose everything that was not synced, and then runs `stop`.
    pub fn cut_power(&mut self, board: usize, stop: impl FnOnce()) {
        // EXT4_IOC_SHUTDOWN, without a flush of the journal.
        let ioctl = r#"import fcntl, os; fcntl.ioctl(os.open("card", 0), 0x8004587d, b"\2\0\0\0")"#;
        shell(self.dir(board), &format!("python3 -c '{ioctl}'"));
        stop();
        self.pause_after(0);
        self.swap_card(board, ":");
    }

    fn start_store(&mut self, board: usize) {
        let settings = self.dir(board).join("run/volume-store");
        until("the store's settings", || settings.exists());
        let mut command = program();
        command.args(["volume", "store"]).arg(settings).arg(self.card(board).join("store"));
        let mut store = Process::start(command.env(SMALL, "1"), &self.dir(board).join("store.log"));
        store.wait_for_port(&self.cluster.machines[board].at(2382));
        self.stores[board] = Some(store);
    }

    /// Starts a board's agent, with that board's card at the path that all boards have in common.
    /// As in its unit, it may not create devices.
    pub fn start_agent(&self, board: usize) -> Process {
        let dir = self.dir(board);
        until("the agent's request", || dir.join("run/volume-jobs").exists());
        let mut agent = program();
        agent.args(["volume", "agent"]).arg(dir.join("run")).arg(dir.join("scratch"));
        let (top, path) = (self.cluster.dir().display(), std::env::var("PATH").unwrap());
        agent.env("PATH", format!("{top}/bin:{path}"));
        let script = format!(
            "mount --rbind {} {top}/mounted; mount -t tmpfs run {}/scratch; \
             for other in {top}/pi-*/card; do umount -l $other; done; \
             exec setpriv --bounding-set=-mknod \"$0\" \"$@\"",
            self.card(board).display(),
            dir.display()
        );
        let mut command = behind(&["unshare", "--mount", "sh", "-ec", &script], &agent);
        Process::start(&mut command, &dir.join("agent.log"))
    }

    /// Runs a board's agent if the daemon has asked for it.
    pub fn work(&self, board: usize) {
        if self.dir(board).join("run/volume-jobs").exists() {
            let mut agent = self.start_agent(board);
            let is_removed = || self.state().board_of(&format!("pi-{}", board + 1)).is_none();
            assert!(agent.ended().success() || is_removed(), "{}", agent.printed());
        }
    }

    /// Runs the agents that the running servers have asked for.
    pub fn work_everywhere(&self) {
        self.running().for_each(|board| self.work(board));
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.stores.len()).filter(|board| self.cluster.machines[*board].runs())
    }

    /// Starts `k3s-server volume` with these arguments.
    pub fn start(&self, arguments: &[&str]) -> Process {
        self.start_any(&[&["volume"], arguments].concat())
    }

    /// Starts `k3s-server` with these arguments.
    pub fn start_any(&self, arguments: &[&str]) -> Process {
        let log = self.cluster.dir().join("command.log");
        let _ = fs::remove_file(&log);
        Process::start(&mut self.cluster.any().program(arguments), &log)
    }

    /// Runs the agents until a command ends. Returns whether it succeeded, and its output.
    pub fn finish(&self, mut command: Process) -> (bool, String) {
        until("the command ends", || {
            self.work_everywhere();
            command.has_ended()
        });
        (command.ended().success(), command.printed())
    }

    /// Runs `volume get` or `volume files`, which need restic and no agent.
    pub fn read_copy(&self, arguments: &[&str]) -> CommandResult {
        let mut command = self.cluster.any().program(&[&["volume"], arguments].concat());
        CommandResult::of(command.env("PATH", std::env::var("PATH").unwrap()))
    }

    /// Returns a disk for fetched files. `volume get` keeps 12 % of its destination's disk free,
    /// which this machine's own disk may not have.
    pub fn spare_disk(&self) -> PathBuf {
        let mount = "mountpoint -q spare || \
                     { mkdir spare; mount -t tmpfs -o size=2G,mode=755 spare spare; }";
        shell(self.cluster.dir(), mount);
        self.cluster.dir().join("spare")
    }

    pub fn succeeds(&self, arguments: &[&str]) -> String {
        let (is_done, printed) = self.finish(self.start(arguments));
        assert!(is_done, "{arguments:?}: {printed}");
        printed
    }

    pub fn fails(&self, arguments: &[&str]) -> String {
        let (is_done, printed) = self.finish(self.start(arguments));
        assert!(!is_done, "{arguments:?}: {printed}");
        printed
    }

    /// Makes agents wait after so many further runs of restic; with 0, lets them continue.
    pub fn pause_after(&self, runs: usize) {
        let script = format!(": >runs; echo {runs} >pause-after; rm -f paused");
        shell(&self.cluster.dir().join("bin"), &script);
    }

    /// Runs a board's agent until it waits as [`Self::pause_after`] has set.
    pub fn paused_agent(&self, board: usize) -> Process {
        let mut agent = self.start_agent(board);
        until("the agent pauses", || {
            // A restore begins with a survey of all boards.
            self.running().filter(|other| *other != board).for_each(|other| self.work(other));
            if agent.has_ended() {
                agent = self.start_agent(board);
            }
            self.cluster.dir().join("bin/paused").exists()
        });
        agent
    }

    pub fn datastore(&self) -> ClientTarget {
        let (server, tls) = (self.cluster.any(), self.cluster.any().tls_dir());
        let [authority, certificate, key] =
            ["ca.crt", "client.crt", "client.key"].map(|it| tls.join(it));
        let files = ClientPaths { authority, certificate, key };
        ClientTarget { endpoints: vec![server.client_url()], files }
    }

    pub fn state(&self) -> VolumeClusterState {
        block_on(VolumeClusterState::read(&self.datastore())).unwrap().unwrap()
    }

    /// Returns the numbers of the volume's generations on all targets.
    pub fn generations(&self) -> Vec<u64> {
        let mut all: Vec<_> =
            self.state().record(VOLUME).generations().iter().map(|it| it.number).collect();
        all.sort_unstable();
        all
    }

    pub fn put(&self, key: &str, value: &[u8]) {
        let (key, value) = (key.to_owned().into(), value.to_vec().into());
        let request = PutRequest { key, value, ..PutRequest::default() };
        let put =
            async { KvClient::new(self.datastore().open().await.unwrap()).put(request).await };
        block_on(put).unwrap().unwrap();
    }

    pub fn has_key(&self, key: &str) -> bool {
        let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
        let get =
            async { KvClient::new(self.datastore().open().await.unwrap()).range(request).await };
        !block_on(get).unwrap().unwrap().into_inner().kvs.is_empty()
    }

    /// Waits until `status` shows a condition, and returns it.
    pub fn condition(&self, id: &str) -> Value {
        let mut found = None;
        until(id, || {
            // A board that starts makes surveys due, without which some conditions are withheld.
            if self.stores.iter().any(Option::is_some) {
                self.work_everywhere();
            }
            let status = self.cluster.any().cli(&["status", "-o", "json"]).json();
            let conditions =
                status["cluster"]["conditions"].as_array().cloned().unwrap_or_default();
            found = conditions.into_iter().find(|condition| condition["id"] == id);
            found.is_some()
        });
        found.unwrap()
    }

    /// Types the command of `k3s-server volume` at this position in a text, which must succeed.
    pub fn type_printed(&self, text: &str, position: usize) -> String {
        let mut all = text.split('`').filter_map(|it| it.strip_prefix("k3s-server volume "));
        let command = all.nth(position).unwrap_or_else(|| panic!("{text}"));
        let mut arguments: Vec<_> = command.split(' ').collect();
        // On a terminal, the owner would answer the question.
        if command.starts_with("forget") {
            arguments.push("--yes");
        }
        self.succeeds(&arguments)
    }

    /// Types a command of a condition's fix, and checks that the condition is gone.
    pub fn apply_fix(&self, id: &str, position: usize) {
        let fix = || {
            let list = self.cluster.any().cli(&["volume", "list", "-o", "json"]).json();
            let found = list["conditions"].as_array()?.iter().find(|it| it["id"] == id)?;
            found["remedy"].as_str().map(str::to_owned)
        };
        self.condition(id);
        let mut found = None;
        until(id, || {
            self.work_everywhere();
            found = fix();
            found.is_some()
        });
        self.type_printed(&found.unwrap(), position);
        assert_eq!(fix(), None);
    }

    pub fn delete_volume(&self, name: &str) {
        self.cluster.any().ctl(&["del", &format!("{}{name}", PersistentVolume::PREFIX)]);
    }

    /// Runs a script in a new directory, with restic set to the repository on a board's card.
    pub fn with_restic(&self, board: usize, script: &str) -> (PathBuf, String) {
        let dir = tempfile::tempdir_in(self.cluster.dir()).unwrap().keep();
        let store = self.card(board).join("store").display().to_string();
        let variables = format!(
            "export RESTIC_REPOSITORY={store}/{VOLUME} RESTIC_CACHE_DIR={}/cache \
             RESTIC_PASSWORD=$(head -n 1 {store}/PASSWORD)",
            self.cluster.dir().display()
        );
        let output = shell(&dir, &format!("{variables}\n{script}"));
        (dir, output)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "{}",
                shell(self.cluster.dir(), "tail -n 15 */store.log */agent.log || true")
            );
        }
        self.stores.clear();
        shell(
            self.cluster.dir(),
            "for it in */card disk spare; do umount -l $it 2>/dev/null || true; done",
        );
    }
}
