//! Damages every small file that the map of the data directory names, and fills the card at every
//! write of one. The server must come back with its id, its credentials and all its data.

use super::*;
use k3s_server_base::env::kept_file::damaged_path;
use k3s_server_base::env::small_file;
use k3s_server_base::fix_steps::Fixable as _;
use k3s_server_base::layout::{Kind, MAP};
use k3s_server_base::testkit::disk::Damage;
use k3s_server_cluster::join::flags;
use k3s_server_data::essential_files;

/// The key that every start must still find.
const KEY: &str = "founded";

fn path_of(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

fn names_of(kind: Kind) -> impl Iterator<Item = &'static str> {
    MAP.iter().filter(move |entry| entry.kind == kind).map(|entry| entry.name)
}

fn kind_of(path: &Path) -> Option<Kind> {
    let name = path.strip_prefix(DIR).ok()?.to_str()?;
    MAP.iter().find(|entry| entry.covers(name)).map(|entry| entry.kind)
}

/// A stopped server, and what no repair may change.
struct Subject {
    server: Server,
    identity: Identity,
    credentials: [Option<Vec<u8>>; 3],
    has_peers: bool,
}

fn credentials(disk: &FaultDisk) -> [Option<Vec<u8>>; 3] {
    [TOKEN, "tls/ca.crt", "tls/ca.key"].map(|name| disk.content(&path_of(name)))
}

impl Subject {
    /// Returns a single server that has no backup, and its token in the configuration.
    fn single() -> Self {
        let (disk, _) = bootstrapped();
        let token = String::from_utf8(disk.content(&path_of(TOKEN)).unwrap()).unwrap();
        let server = Server::new(disk, subnet(), 1, &format!("token: {token}"));
        Self { has_peers: false, ..Self::member(server) }
    }

    fn member(server: Server) -> Self {
        let identity = server.identity().unwrap();
        let credentials = credentials(&server.card.disk);
        Self { server, identity, credentials, has_peers: true }
    }

    fn disk(&self) -> &FaultDisk {
        &self.server.card.disk
    }

    fn put(&self, path: &Path, bytes: &[u8]) {
        runtime().block_on(small_file::replace(&self.disk().env(), path, bytes)).unwrap();
    }

    /// Damages a file, and first creates it if this server has had no reason to.
    fn damage(&self, name: &str, damage: Damage) {
        let path = path_of(name);
        if self.disk().content(&path).is_none() {
            self.put(&path, b"{\"written\": \"earlier\"}\n");
        }
        self.disk().damage(&path, damage);
    }

    /// Returns whether nothing on or beside this server has a copy of the file.
    fn lacks_source(&self, name: &str) -> bool {
        !self.has_peers && name.starts_with("tls/ca.")
    }

    /// Starts the server, checks its data, runs `meanwhile`, and stops it.
    fn run(
        &self,
        env: &Env,
        case: &str,
        meanwhile: impl Future<Output = ()>,
    ) -> Result<(), RunError> {
        let runtime = runtime();
        let result = runtime.block_on(async {
            let running = within(case, Box::pin(self.server.settled(env))).await?;
            let found = running.node.store().read().unwrap().get(KEY.as_bytes(), None).unwrap();
            assert!(found.is_some(), "{case}: the data is lost");
            within(case, meanwhile).await;
            stop(running).await.map(drop)
        });
        runtime.shutdown_timeout(SETTLED_WITHIN);
        self.disk().restart();
        result
    }

    fn start(&mut self, case: &str) -> Result<(), RunError> {
        let env = self.server.env();
        self.run(&env, case, async {})
    }

    fn assert_recovers(&mut self, case: &str) {
        self.start(case).unwrap_or_else(|error| panic!("{case}: {error}"));
        self.assert_unchanged(case);
    }

    fn assert_unchanged(&self, case: &str) {
        assert_eq!(self.server.identity().unwrap().node, self.identity.node, "{case}");
        assert!(credentials(self.disk()) == self.credentials, "{case}: other credentials");
        assert_eq!(self.predicted_repairs(), Some(0), "{case}");
        for path in self.disk().files() {
            assert!(kind_of(&path).is_some(), "the map lacks {}", path.display());
        }
    }

    /// Returns the number of repairs that `check` announces, or `None` if it predicts a failure.
    fn predicted_repairs(&self) -> Option<usize> {
        let env = self.disk().env();
        let prediction = essential_files::predict(&self.server.loaded.config, &env, Path::new(DIR));
        runtime().block_on(prediction).ok().map(|repairs| repairs.len())
    }

    fn damage_each_file(&mut self) {
        for damage in Damage::ALL {
            for name in names_of(Kind::Essential) {
                self.damage_essential_file(name, damage);
            }

            // None of these may matter to a start, so one start covers them all. A request to
            // leave the cluster is carried out whatever it contains.
            let others = names_of(Kind::Record).chain(names_of(Kind::Marker));
            for name in others.filter(|name| *name != leave_cluster::REQUEST) {
                self.damage(name, damage);
            }
            self.assert_recovers(&format!("all records are {damage:?}"));
        }
    }

    fn damage_essential_file(&mut self, name: &str, damage: Damage) {
        let case = &format!("{name} is {damage:?}");
        let path = path_of(name);
        let copy = self.disk().content(&path).unwrap_or_default();
        self.damage(name, damage);
        let damaged = self.disk().content(&path);

        if self.lacks_source(name) {
            assert_eq!(self.predicted_repairs(), None, "{case}");
            let fix = self.start(case).unwrap_err().fix().unwrap();
            assert!(fix.contains(path.to_str().unwrap()), "{case}: {fix}");
            assert_eq!(self.disk().content(&path), damaged, "{case}");
            self.put(&path, &copy);
            // The next case starts the server.
            return self.assert_unchanged(case);
        }

        assert_eq!(self.predicted_repairs(), Some(1), "{case}");
        self.assert_recovers(case);
        assert_eq!(self.disk().content(&damaged_path(&path)), damaged, "{case}");
    }

    /// Lets a start rewrite its files, on a card that is full from the first write on, then from
    /// the second, and so on.
    fn fill_card_at_each_write(&mut self) {
        for nth in 1.. {
            let case = &format!("the card is full at write {nth}");
            for name in names_of(Kind::Essential).chain([flags::FILE]) {
                if !self.lacks_source(name) {
                    self.damage(name, Damage::Zeroed);
                }
            }

            let space = Arc::new(Space { full_at: nth.into(), writes: 0.into() });
            let env = self.env_with(Arc::clone(&space));
            let has_flags = || matches!(flags::seen(&env, Path::new(DIR)), Ok(Some(_)));
            let free_space_and_wait = async {
                until(|| space.writes.load(Ordering::Relaxed) >= nth || has_flags()).await;
                space.full_at.store(usize::MAX, Ordering::Relaxed);
                until(has_flags).await;
            };
            match self.run(&env, case, free_space_and_wait) {
                Ok(()) => self.assert_unchanged(case),
                Err(error) => {
                    assert!(!error.is_configuration(), "{case}: systemd would not retry: {error}");
                    self.assert_recovers(case);
                }
            }

            if space.writes.load(Ordering::Relaxed) < nth {
                return assert!(nth > 10, "a start has written only {nth} files");
            }
        }
    }

    fn env_with(&mut self, space: Arc<Space>) -> Env {
        let env = self.server.env();
        let disk = WatchedDisk::new(self.server.card.mount(), move |operation, path: &Path| {
            let is_small = path.extension().is_some_and(|it| it == "new" || it == "spare");
            if operation == DiskOperation::Write && is_small { space.take() } else { Ok(()) }
        });
        Env { disk: Arc::new(disk), ..env }
    }
}

/// The space for small files. The log and the state have theirs allocated in advance.
struct Space {
    writes: AtomicUsize,
    /// The number of the first write that fails.
    full_at: AtomicUsize,
}

impl Space {
    fn take(&self) -> io::Result<()> {
        let number = self.writes.fetch_add(1, Ordering::Relaxed) + 1;
        if number >= self.full_at.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }
}

async fn until(holds: impl Fn() -> bool) {
    while !holds() {
        tokio::time::sleep(20 * POLL_INTERVAL).await;
    }
}

#[test]
fn single_server_survives_each_damaged_file_and_a_full_card() {
    let mut subject = Subject::single();
    subject.damage_each_file();
    subject.fill_card_at_each_write();
}

#[test]
fn one_of_three_survives_each_damaged_file_and_a_full_card() {
    let _turn = wait_for_turn();
    let cards = Cards::of_a_cluster();
    let mut others = cards.others(3);
    let processes: Vec<Process> = others.iter_mut().map(Process::start).collect();
    let mut subject = Subject::member(cards.server(3, cards.three[2].fork(), false));
    subject.assert_recovers("nothing is damaged");

    subject.damage_each_file();
    subject.fill_card_at_each_write();
    stop_all(processes);
}

#[test]
fn lost_token_is_not_replaced_by_a_new_one() {
    let (disk, _) = bootstrapped();
    small_file::remove(&disk, &path_of(TOKEN)).unwrap();
    let mut subject = Subject::member(Server::first_server(disk, subnet()));

    assert!(matches!(subject.start("no token"), Err(RunError::Rebuild(_))));
    assert_eq!(subject.disk().content(&path_of(TOKEN)), None);
}

/// The daemon starts another instance after a damaged state, and each one that stayed would keep
/// its threads and its caches.
#[test]
fn instance_that_cannot_stop_cleanly_or_is_dropped_releases_its_card() {
    for is_stopped in [true, false] {
        let mut server = Server::first_server(bootstrapped().0, subnet());
        let env = server.env();
        let card = Arc::downgrade(&env.disk);

        // The runtime outlives the instance, as the daemon's does.
        let runtime = runtime();
        runtime.block_on(async {
            let running = within("the start", Box::pin(server.settled(&env))).await.unwrap();
            write(&running.node, "unsaved").await.unwrap();
            drop(env);

            if is_stopped {
                server.card.disk.fail(Fault::power_loss(1));
                assert!(stop(running).await.is_err());
                within("the release of the card", until(|| card.strong_count() == 0)).await;
            }
        });

        runtime.shutdown_timeout(SETTLED_WITHIN);
        assert!(comes_to(SETTLED_WITHIN, || card.strong_count() == 0), "stopped: {is_stopped}");
    }
}
