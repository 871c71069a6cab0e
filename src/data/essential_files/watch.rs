//! Writes back the essential files that the card loses while the server runs.
//!
//! Commands and K3s read these files, and for some of them the process may have the last copy.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::repair::{Repair, damage};
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{self, Unusable};
use k3s_server_base::env::threads::blocking;
use k3s_server_base::layout::{FORMER_TOKENS, TLS};
use k3s_server_base::task_health;
use k3s_server_base::timings::Timings;
use k3s_server_cluster::identity::{self, Identity};
use k3s_server_cluster::join::adopt;
use k3s_server_cluster::pki::{CertificateRole, Pki, inspect};
use k3s_server_cluster::token::rotation::Current;
use k3s_server_cluster::token::{self, AuthorityHash, Token, former_tokens};

const CHECK_INTERVAL: Duration = Duration::from_mins(1);

const SOURCE: &str = "memory";

#[derive(Clone, Copy)]
enum Format {
    Identity,
    Contacts,
    FormerTokens,
    Certificate,
    Key,
}

struct WatchedFile {
    path: PathBuf,
    format: Format,
    last_intact: Option<Vec<u8>>,
}

impl WatchedFile {
    fn all(dir: &Path) -> Vec<Self> {
        let file = |path, format| Self { path, format, last_intact: None };
        let mut all = vec![
            file(dir.join(identity::FILE), Format::Identity),
            file(dir.join(adopt::CONTACTS), Format::Contacts),
            file(dir.join(FORMER_TOKENS), Format::FormerTokens),
        ];

        let roles = CertificateRole::ALL.map(|role| role.to_string());
        for name in roles.iter().map(String::as_str).chain(["ca"]) {
            all.push(file(dir.join(TLS).join(format!("{name}.crt")), Format::Certificate));
            all.push(file(dir.join(TLS).join(format!("{name}.key")), Format::Key));
        }
        all
    }

    /// Returns the repair of a damaged file, and remembers an intact one. An absent file is left
    /// alone, because the operator may be moving the directory.
    fn check(&mut self, env: &Env, dir: &Path) -> Option<Repair> {
        let bytes = kept_file::read(&*env.disk, &self.path, |bytes| Ok(bytes.to_vec())).hint();
        if bytes == self.last_intact {
            return None;
        }

        let Some(lost) = self.find_damage(env, dir) else {
            self.last_intact = bytes;
            return None;
        };
        Some(Repair::new(lost, self.last_intact.clone()?, SOURCE))
    }

    fn find_damage(&self, env: &Env, dir: &Path) -> Option<Unusable> {
        match self.format {
            Format::Identity => damage(Identity::read(env, dir)),
            Format::Contacts => damage(adopt::read_contacts(env, dir)),
            Format::FormerTokens => damage(former_tokens::read(env, dir)),
            Format::Certificate => damage(inspect::certificate(&*env.disk, &self.path)),
            Format::Key => damage(inspect::key(&*env.disk, &self.path)),
        }
    }
}

/// The essential files of a running server, as it last read them.
pub struct FileWatch {
    env: Env,
    dir: PathBuf,
    files: Vec<WatchedFile>,
    authority: AuthorityHash,
    password: Current,
}

impl FileWatch {
    /// Reads the files, which the start has just found intact.
    pub fn new(env: &Env, dir: &Path, pki: &Pki, password: &Current) -> Self {
        let mut watch = Self {
            env: env.clone(),
            dir: dir.to_owned(),
            files: WatchedFile::all(dir),
            authority: AuthorityHash::of(pki.authority_pem().as_bytes()),
            password: password.clone(),
        };
        watch.find_repairs();
        watch
    }

    /// Checks the files at intervals, and writes only after damage. Never returns.
    pub async fn run(mut self) {
        loop {
            task_health::rest(&*self.env.clock, Timings::of_process().pause(CHECK_INTERVAL)).await;
            for repair in blocking(|| self.find_repairs()) {
                if let Err(error) = repair.carry_out(&self.env).await {
                    task_health::failed(error);
                }
            }
        }
    }

    fn find_repairs(&mut self) -> Vec<Repair> {
        let mut repairs = Vec::new();
        for file in &mut self.files {
            repairs.extend(file.check(&self.env, &self.dir));
        }

        // An earlier content of this file could be a token from before a rotation.
        if let Some(lost) = damage(token::read_stored(&self.env, &self.dir)) {
            let token = Token::full(self.authority, self.password.password());
            repairs.push(Repair::new(lost, token.encode(), SOURCE));
        }
        repairs
    }
}
