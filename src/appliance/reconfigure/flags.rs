//! Writes the cluster's critical flags into a server's configuration, and restarts its datastore.

use std::fs;
use std::time::Duration;

use super::plans::encrypts;
use crate::rollout::{ActionHandler, FollowUp, JobContext};
use k3s_server_base::proto::node::FlagsRequest;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_cluster::client::{self, ClientTarget};
use k3s_server_cluster::join::flags;
use k3s_server_host::systemctl;
use k3s_server_k3s::token::store::TokenStoreError;
use k3s_server_k3s::token::take;
use k3s_server_k3s::{K3sPaths, owner_file, server_file};
use k3s_server_settings::config::Config;
use k3s_server_settings::critical_flags::{
    Changeability, ClusterFlags, CriticalFlags, Flag, FlagValue,
};

/// The file in which K3s records the last completed encryption stage and the hash of its key file.
pub(super) const STATE: &str = "cred/encryption-state.json";

/// The number of attempts in [`until`]. The daemon normally persists a change within seconds.
const POLLS: u32 = 120;
const POLL: Duration = Duration::from_millis(500);

/// The handler of [`crate::rollout::RolloutAction::ApplyFlags`].
pub struct ApplyFlagsHandler;

/// Returns the cluster's flags, read from a quorum, and the flags that the local daemon is running
/// with.
pub(super) fn fetch_flags(config: &Config) -> Result<(ClusterFlags, ClusterFlags), String> {
    let reply = call(async {
        let mut client = AdminClient::new(ClientTarget::of(config).open().await?);
        Ok(client.flags(FlagsRequest { local: false }).await?.into_inner())
    })?;
    let decode = |bytes: &[u8]| ClusterFlags::decode(bytes).map_err(|error| error.to_string());
    Ok((decode(&reply.record)?, decode(&reply.own)?))
}

/// Blocks on a request to the datastore, and converts any error to text.
pub(super) fn call<T>(call: impl Future<Output = Result<T, TokenStoreError>>) -> Result<T, String> {
    client::block_on(call).map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}

/// Retries `attempt` for up to a minute. Returns its first success, or its last error.
pub(super) fn until<T>(mut attempt: impl FnMut() -> Result<T, String>) -> Result<T, String> {
    for _ in 0..POLLS {
        if let Ok(found) = attempt() {
            return Ok(found);
        }
        std::thread::sleep(POLL);
    }
    attempt()
}

/// Returns the follow-up of a configuration change. K3s is restarted only if k3s-server manages its
/// configuration; otherwise a restart would change nothing.
pub(super) fn then() -> FollowUp {
    if K3sPaths::default().is_handed_over() { FollowUp::RestartK3s } else { FollowUp::Nothing }
}

impl ActionHandler for ApplyFlagsHandler {
    fn perform(&self, context: &JobContext<'_>) -> Result<FollowUp, String> {
        let config = context.config;
        let (record, running) = until(|| fetch_flags(config))?;
        if encrypts(&record) && !encrypts(&running) {
            // K3s would mistake the hash from an earlier period of encryption for that of its
            // current keys.
            drop(fs::remove_file(server_file(&config.data_dir, STATE)));
        }
        let differing = CriticalFlags::of(config).matches(&record).err();
        for one in differing.iter().flat_map(|all| all.iter()) {
            write(context, one.flag, one.cluster.value())?;
        }
        // Wait for the daemon's file, because K3s' configuration is generated from it.
        until(|| {
            let bytes = take::read_below(&config.db_dir, &[flags::FILE]).ok();
            let seen =
                bytes.and_then(|bytes| ClusterFlags::decode(&flags::parse(&bytes)?.flags).ok());
            let (record, _) = fetch_flags(config)?;
            let has_it = seen.is_some_and(|seen| seen == record);
            has_it
                .then_some(())
                .ok_or_else(|| "the datastore has not saved the new flags".to_owned())
        })?;
        if record.agrees_with(&running).is_err() {
            (context.progress)("is restarting its datastore");
            systemctl::run(&["restart", systemctl::DATASTORE])
                .map_err(|error| error.to_string())?;
        }
        Ok(then())
    }

    fn check(&self, context: &JobContext<'_>) -> Result<(), String> {
        let (record, running) = until(|| fetch_flags(context.config))?;
        record.agrees_with(&running).map(drop).map_err(|differing| {
            let names: Vec<_> = differing.into_iter().map(Flag::name).collect();
            format!("the command line of k3s-server.service overrides {}", names.join(", "))
        })
    }
}

fn write(context: &JobContext<'_>, flag: Flag, value: &FlagValue) -> Result<(), String> {
    if let Changeability::Never(_) = flag.change() {
        return Err(format!(
            "{flag} in this node's configuration differs from the cluster's value {value}, and \
             cannot be changed"
        ));
    }
    let values = match value {
        FlagValue::Set(words) => words.iter().cloned().collect(),
        FlagValue::Switch(_)
        | FlagValue::Text(_)
        | FlagValue::Networks(_)
        | FlagValue::Addresses(_) => {
            vec![value.text()]
        }
    };
    let path = owner_file::set(context.config, flag.name(), &values)
        .map_err(|error| format!("cannot write {flag} to the configuration: {error}"))?;
    (context.progress)(&format!("has written {flag}: {value} to {}", path.display()));
    Ok(())
}
