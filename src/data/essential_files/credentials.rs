//! Rebuilds the token, the certificates and the contacts of a node whose identity is known.

use std::path::Path;

use super::repair::{JOIN_OR_RESTORE, RebuildError, Repair, Replacement, damage, missing};
use super::sources::{FoundAuthority, NotFound, Sources};
use k3s_server_base::env::Env;
use k3s_server_base::env::kept_file::{Cause, Content, Unusable};
use k3s_server_base::layout::{TLS, TOKEN};
use k3s_server_cluster::identity::{Identity, MembershipPhase};
use k3s_server_cluster::join::adopt;
use k3s_server_cluster::pki::{CertificateRole, inspect, is_authority_pair};
use k3s_server_cluster::token::{self, AuthorityHash, Password, Token, former_tokens};
use k3s_server_settings::config::Config;

/// Rebuilds the lost files in the locked data directory. Changes nothing unless all have a source.
pub async fn rebuild(config: &Config, env: &Env, own: Identity) -> Result<(), RebuildError> {
    for repair in Box::pin(plan(config, env, own, &config.db_dir)).await? {
        repair.carry_out(env).await?;
    }
    Ok(())
}

pub(super) async fn plan(
    config: &Config,
    env: &Env,
    own: Identity,
    scratch: &Path,
) -> Result<Vec<Repair>, RebuildError> {
    let sources = Sources { config, env, own, scratch };
    let mut repairs = Vec::new();

    let authority = match plan_authority(&sources, &mut repairs).await {
        Ok(authority) => authority,
        Err(_) if is_copy_without_credentials(&sources).await => None,
        Err(error) => return Err(error),
    };
    if let Some(authority) = authority {
        repairs.extend(plan_token(&sources, &authority).await?);
    }
    repairs.extend(plan_former_tokens(&sources));
    repairs.extend(plan_certificates(&sources));
    repairs.extend(plan_contacts(&sources).await?);
    Ok(repairs)
}

/// Returns whether this is a single server's data without `tls/` and `token`, which is how it is
/// copied without secrets. Every release has created new credentials for such a directory.
async fn is_copy_without_credentials(sources: &Sources<'_>) -> bool {
    let Ok(files) = sources.env.disk.list(&sources.config.db_dir) else { return false };
    let has_credentials = files.iter().any(|path| path.ends_with(TLS) || path.ends_with(TOKEN));
    !has_credentials && sources.peers().await.is_empty()
}

/// Treats an absent file as damaged, except during a bootstrap, which is about to create it.
fn required<T>(own: Identity, path: &Path, content: Content<T>) -> Content<T> {
    if matches!(content, Content::Absent) && own.phase != MembershipPhase::Bootstrapping {
        return Content::Unusable(missing(path));
    }
    content
}

fn configured_password(sources: &Sources<'_>) -> Option<Password> {
    token::peek(sources.env, sources.config.token.as_ref()?)
}

/// Adds the repairs of the CA's files, and returns the CA. Returns `None` if the rest of the start
/// creates it, or reports why it cannot be read.
async fn plan_authority(
    sources: &Sources<'_>,
    repairs: &mut Vec<Repair>,
) -> Result<Option<FoundAuthority>, RebuildError> {
    let disk = &*sources.env.disk;
    let certificate_path = sources.config.db_dir.join(TLS).join("ca.crt");
    let key_path = certificate_path.with_extension("key");
    let certificate = inspect::certificate(disk, &certificate_path);
    let certificate = required(sources.own, &certificate_path, certificate);

    let mut key = inspect::key(disk, &key_path);
    // The operator may keep the key elsewhere, as long as nothing has to be issued.
    if matches!(certificate, Content::Unusable(_)) || !plan_certificates(sources).is_empty() {
        key = required(sources.own, &key_path, key);
    }

    if let Content::Intact(certificate) = &certificate {
        let in_files = |key: &str| FoundAuthority {
            certificate: certificate.clone().into(),
            key: key.into(),
            source: "its files".to_owned(),
        };
        match &key {
            Content::Absent => return Ok(Some(in_files(""))),
            Content::Intact(key) if is_authority_pair(certificate.as_bytes(), key.as_bytes()) => {
                return Ok(Some(in_files(key)));
            }
            Content::Intact(key) => return plan_mismatch(sources, key, repairs).await.map(Some),
            Content::Unusable(_) => {}
        }
    }

    let lost_certificate = damage(certificate);
    let lost_key = damage(key);
    let Some(lost) = lost_certificate.as_ref().or(lost_key.as_ref()) else { return Ok(None) };
    let found = find_authority(sources, lost).await?;

    // The key goes first, because its absence alone would not cause another repair.
    if let Some(lost) = lost_key {
        repairs.push(Repair::new(lost, found.key.clone(), &found.source));
    }
    if let Some(lost) = lost_certificate {
        repairs.push(Repair::new(lost, found.certificate.clone(), &found.source));
    }
    Ok(Some(found))
}

/// Adds the repair for a CA whose files both parse but do not match, as after a flipped bit.
async fn plan_mismatch(
    sources: &Sources<'_>,
    key: &str,
    repairs: &mut Vec<Repair>,
) -> Result<FoundAuthority, RebuildError> {
    let mismatch = |name: &str| Unusable {
        path: sources.config.db_dir.join(TLS).join(name),
        cause: Cause::damaged("ca.crt and ca.key do not match"),
    };
    let found = find_authority(sources, &mismatch("ca.key")).await?;

    if found.key == key.as_bytes() {
        repairs.push(Repair::new(mismatch("ca.crt"), found.certificate.clone(), &found.source));
    } else {
        repairs.push(Repair::new(mismatch("ca.key"), found.key.clone(), &found.source));
    }
    Ok(found)
}

async fn find_authority(
    sources: &Sources<'_>,
    lost: &Unusable,
) -> Result<FoundAuthority, RebuildError> {
    let dir = &sources.config.db_dir;
    let stored = token::read_stored(sources.env, dir).hint().map(|token| token.password);
    let mut passwords = Vec::from_iter(stored.into_iter().chain(configured_password(sources)));
    passwords.dedup_by(|one, other| one.equals(other));
    if passwords.is_empty() {
        return Err(no_token(sources, lost).await);
    }

    let failure = match sources.authority(&passwords).await {
        Ok(found) => return Ok(found),
        Err(failure) => failure,
    };
    // The backups may all be from before a rotation.
    let previous = token::former(sources.env, dir);
    sources.authority_in_backups(&previous).map_err(|_| not_found(dir, lost, failure))
}

async fn plan_token(
    sources: &Sources<'_>,
    authority: &FoundAuthority,
) -> Result<Option<Repair>, RebuildError> {
    let dir = &sources.config.db_dir;
    let stored = required(sources.own, &dir.join(TOKEN), token::read_stored(sources.env, dir));
    let Some(lost) = damage(stored) else { return Ok(None) };
    let hash = AuthorityHash::of(&authority.certificate);

    // After a rotation, the configuration may still have the token that has leaked.
    if let Some(password) = sources.recorded_password(authority).await {
        return Ok(Some(Repair::new(lost, Token::full(hash, password).encode(), "its own data")));
    }

    let Some(password) = configured_password(sources) else {
        return Err(no_token(sources, &lost).await);
    };
    match sources.authority(std::slice::from_ref(&password)).await {
        // Without a backup or a peer, nothing can confirm or contradict the configuration.
        Ok(_) | Err(NotFound::NoSource) => {}
        Err(failure) => return Err(not_found(dir, &lost, failure)),
    }
    Ok(Some(Repair::new(lost, Token::full(hash, password).encode(), "the configuration")))
}

/// Keeps the readable previous tokens. A configured token that is not the current one counts as
/// previous too, because it would otherwise prevent the start.
fn plan_former_tokens(sources: &Sources<'_>) -> Option<Repair> {
    let dir = &sources.config.db_dir;
    let lost = damage(former_tokens::read(sources.env, dir))?;

    let current = token::read_stored(sources.env, dir).hint();
    let is_current = |password: &Password| current.is_some_and(|it| it.password.equals(password));
    let outdated = configured_password(sources).filter(|password| !is_current(password));
    let lines = former_tokens::salvage(sources.env, dir, outdated.as_ref());
    Some(Repair::new(lost, lines, "its readable lines and the configuration"))
}

fn plan_certificates(sources: &Sources<'_>) -> Vec<Repair> {
    let disk = &*sources.env.disk;
    let mut repairs = Vec::new();

    for role in CertificateRole::ALL {
        let path = sources.config.db_dir.join(TLS).join(format!("{role}.crt"));
        let key_path = path.with_extension("key");
        let certificate = inspect::certificate(disk, &path);
        let mut key = inspect::key(disk, &key_path);
        if matches!(certificate, Content::Intact(_)) {
            key = required(sources.own, &key_path, key);
        }

        for lost in damage(certificate).into_iter().chain(damage(key)) {
            let replacement = Replacement::Certificate(path.clone());
            repairs.push(Repair { lost, replacement, source: "the cluster's CA".to_owned() });
        }
    }
    repairs
}

async fn plan_contacts(sources: &Sources<'_>) -> Result<Option<Repair>, RebuildError> {
    let contacts = adopt::read_contacts(sources.env, &sources.config.db_dir);
    let Some(lost) = damage(contacts) else { return Ok(None) };

    let Some(membership) = sources.membership().await else {
        let why = "neither the log nor the state lists the members";
        return Err(RebuildError::no_source(&lost, why, JOIN_OR_RESTORE.to_owned()));
    };
    Ok(Some(Repair::new(lost, adopt::encode_contacts(&membership), "its own data")))
}

const SET_TOKEN: &str = "set `token` in the configuration to what `k3s-server token --show` prints \
                         on another server, and run `systemctl restart k3s-server`";

async fn no_token(sources: &Sources<'_>, lost: &Unusable) -> RebuildError {
    let fix = if sources.peers().await.is_empty() {
        format!(
            "set `token` in the configuration to the cluster's token; if you do not have it, {}",
            restore_own_data(&sources.config.db_dir)
        )
    } else {
        SET_TOKEN.to_owned()
    };
    RebuildError::no_source(lost, "the configuration has no token", fix)
}

fn restore_own_data(dir: &Path) -> String {
    format!(
        "run `k3s-server restore {}`, which keeps all data and replaces the lost credentials",
        dir.display()
    )
}

fn not_found(dir: &Path, lost: &Unusable, failure: NotFound) -> RebuildError {
    let path = lost.path.display();
    let restore = restore_own_data(dir);
    match failure {
        NotFound::NoSource => {
            let fix = format!("put a copy of {path} back; if you have none, {restore}");
            RebuildError::no_source(lost, "there is no backup here and no other server", fix)
        }
        NotFound::OtherToken => {
            let fix = format!("set `token` to the token of the backups; otherwise, {restore}");
            RebuildError::no_source(lost, "the token does not decrypt this server's backups", fix)
        }
        NotFound::Unreachable(why) => {
            let fix = format!(
                "start another server of the cluster, and this one recovers by itself; or copy \
                 {path} from there; if no server has that file any more, {restore}"
            );
            RebuildError::no_source(lost, &why, fix)
        }
        NotFound::Refused(why) => {
            let mut error = RebuildError::no_source(lost, &why, SET_TOKEN.to_owned());
            error.is_refused = true;
            error
        }
        // A peer that is still starting may list outdated members, so a restart can help.
        NotFound::NoMember(why) => {
            let fix = "if this server was removed and should be a member again, run `k3s-server \
                       join`, which keeps its data in quarantine";
            RebuildError::no_source(lost, &why, fix.to_owned())
        }
    }
}
