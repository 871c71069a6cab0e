//! The `flags` command, which shows and changes the cluster's critical flags.

use std::io::{self, Write};

use clap::Subcommand;
use serde_json::json;
use tonic::Code;
use tonic::transport::Channel;

use super::admin::{AdminError, majority};
use super::call::CommandContext;
use super::failure::CommandFailure;
use super::options::{AFTER_HELP, AnyText, OutputFormat, TableJsonOrYaml, TargetFlags};
use super::rollout::WaitFlag;
use super::table;
use k3s_server_appliance::boards;
use k3s_server_appliance::reconfigure::{self, EncryptionState, RemainingSecrets, plans};
use k3s_server_appliance::rollout::{RolloutError, RolloutState, command};
use k3s_server_base::env::host;
use k3s_server_base::proto::node::admin_client::AdminClient;
use k3s_server_base::proto::node::{ChangeFlagRequest, FlagsReply, FlagsRequest};
use k3s_server_base::wrap::hanging;
use k3s_server_cluster::client::ClientTarget;
use k3s_server_cluster::client::block_on;
use k3s_server_k3s::K3sPaths;
use k3s_server_settings::config::keys;
use k3s_server_settings::critical_flags::{
    ChangeRefused, Changeability, ClusterFlags, ClusterSide, Flag, FlagChange, change, day, line,
};

/// The flag names, for shell completion.
const CRITICAL: &[&str] = &Flag::NAMES;

/// Show or change the critical flags, which must be equal on all servers
#[derive(Subcommand)]
pub(super) enum FlagsCommand {
    /// Print the cluster's critical flags, when and by which server each was set, and where this
    /// server differs
    #[command(after_help = AFTER_HELP)]
    Show {
        #[command(flatten)]
        target: TargetFlags,
        #[command(flatten)]
        format: TableJsonOrYaml,
    },
    /// Change a critical flag in the whole cluster
    ///
    /// A rollout writes the value into the configuration of every server and restarts K3s, one
    /// board at a time. Without systemd or K3s, the command prints the steps to take by hand. The
    /// pod and service networks, the DNS address and the domain of an existing cluster cannot be
    /// changed.
    #[command(after_help = AFTER_HELP)]
    Set {
        #[command(flatten)]
        target: TargetFlags,
        /// Name of the flag
        #[arg(value_parser = AnyText(CRITICAL))]
        flag: String,
        /// New value, written as for `k3s-server server`; "" restores the default
        #[arg(allow_hyphen_values = true)]
        value: String,
        #[command(flatten)]
        wait: WaitFlag,
    },
}

pub(super) fn run(
    command: FlagsCommand,
    call: &mut CommandContext<'_>,
) -> Result<(), CommandFailure> {
    let done = match command {
        FlagsCommand::Show { target, format } => {
            block_on(show(&call.connection(&target)?, format.output, call.out))
        }
        FlagsCommand::Set { target, flag, value, wait } => {
            block_on(set(&call.connection(&target)?, &flag, &value, wait.waits(), call.out))
        }
    };
    Ok(done??)
}

/// The critical flags as one server reports them.
pub struct KnownFlags {
    /// The cluster's record.
    pub record: ClusterFlags,
    /// The values with which the responding server is configured.
    pub own: ClusterFlags,
    /// The name of the responding server.
    pub name: String,
    /// Whether the record may be out of date, because there is no leader to confirm it.
    pub may_be_old: bool,
}

/// Fetches the current record, or the server's local copy if there is no leader.
pub async fn fetch_known_flags(channel: Channel) -> Result<KnownFlags, AdminError> {
    let waits = majority(&channel).await.is_err();
    let mut client = AdminClient::new(channel);
    let newest = client.flags(FlagsRequest { local: waits }).await;
    let (reply, may_be_old) = match newest {
        Ok(reply) => (reply, waits),
        Err(status) if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) => {
            (client.flags(FlagsRequest { local: true }).await?, true)
        }
        Err(status) => return Err(status.into()),
    };
    let FlagsReply { record, own, name } = reply.into_inner();
    if record.is_empty() {
        return Err(AdminError::Refused(
            "the cluster has not recorded its critical flags yet".to_owned(),
        ));
    }
    let decode = |bytes: &[u8]| {
        ClusterFlags::decode(bytes).map_err(|error| AdminError::Refused(error.to_string()))
    };
    Ok(KnownFlags { record: decode(&record)?, own: decode(&own)?, name, may_be_old })
}

/// Runs `flags show`.
async fn show(
    connection: &ClientTarget,
    format: OutputFormat,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let known = fetch_known_flags(connection.open().await?).await?;
    Ok(print(&known, format, out)?)
}

fn print(known: &KnownFlags, format: OutputFormat, out: &mut dyn Write) -> io::Result<()> {
    match format {
        OutputFormat::Text => print_table(known, out),
        OutputFormat::Json => writeln!(out, "{:#}", as_json(known)),
        OutputFormat::Yaml => {
            writeln!(out, "# Every server in the cluster must have these settings.")?;
            for (flag, side) in known.record.sides() {
                writeln!(out, "{}", line(flag, side.value()))?;
            }
            Ok(())
        }
    }
}

/// Returns the day on which a flag was set. The JSON output also has the time.
fn since(side: &ClusterSide) -> String {
    match side {
        ClusterSide::Recorded(recorded) => day(recorded.since),
        ClusterSide::Default(_) => "-".to_owned(),
    }
}

fn print_table(known: &KnownFlags, out: &mut dyn Write) -> io::Result<()> {
    let row = |(flag, side): (Flag, ClusterSide)| {
        let own = known.own.value(flag);
        let here = match own {
            Some(own) if own != *side.value() => own.to_string(),
            _ => "same".to_owned(),
        };
        [
            flag.name().to_owned(),
            side.value().to_string(),
            since(&side),
            side.set_by().unwrap_or("default").to_owned(),
            here,
        ]
    };
    let rows: Vec<_> = known.record.sides().map(row).collect();
    let here = format!("ON {}", known.name);
    table::draw(["FLAG", "CLUSTER", "SINCE", "SET BY", &here], &rows, out)?;
    let fixed = Flag::ALL.iter().filter(|flag| matches!(flag.change(), Changeability::Never(_)));
    let fixed: Vec<&str> = fixed.map(|flag| flag.name()).collect();
    writeln!(out, "{}", hanging("cannot be changed: ", &fixed.join(", ")))?;
    if known.record.unknown_count() > 0 {
        let count = known.record.unknown_count();
        writeln!(out, "{count} more flags are known only to a newer release")?;
    }
    if known.may_be_old {
        writeln!(
            out,
            "there is no leader; this is the local copy on {} and may be out of date",
            known.name
        )?;
    }
    Ok(())
}

fn as_json(known: &KnownFlags) -> serde_json::Value {
    let flags = known.record.sides().map(|(flag, side)| {
        let reason = match flag.change() {
            Changeability::WithRestart => None,
            Changeability::Never(reason) => Some(reason),
        };
        let own = known.own.value(flag);
        json!({
            "flag": flag.name(),
            "cluster": side.value().text(),
            "since": side.since(),
            "set_by": side.set_by(),
            "here": own.as_ref().map(k3s_server_settings::critical_flags::FlagValue::text),
            "equal": own.as_ref() == Some(side.value()),
            "changeable": reason.is_none(),
            "reason": reason,
        })
    });
    json!({
        "server": known.name,
        "may_be_old": known.may_be_old,
        "unknown_flags": known.record.unknown_count(),
        "flags": flags.collect::<Vec<_>>(),
    })
}

/// Runs `flags set`.
async fn set(
    connection: &ClientTarget,
    flag: &str,
    value: &str,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let channel = connection.open().await?;
    majority(&channel).await?;
    if reconfigure::is_by_rollout(connection, &K3sPaths::default()).await? {
        return roll_out(connection, channel, flag, value, waits, out).await;
    }

    let line = record(channel, flag, value, out).await?;
    if flag == Flag::SecretsEncryption.name() {
        writeln!(
            out,
            "K3s needs additional steps for this flag: see `k3s secrets-encrypt` in its \
             documentation"
        )?;
    }
    writeln!(out, "now do the following on each server, one at a time:")?;
    writeln!(out, "  1. in /etc/k3s/config.yaml write:  {line}")?;
    writeln!(out, "  2. systemctl restart k3s-server, and wait until it is ready")?;
    writeln!(out, "  3. systemctl restart k3s, which uses the old value until it is restarted")?;
    writeln!(
        out,
        "until its configuration is updated, a server keeps using the old value and logs a \
         warning"
    )?;
    Ok(())
}

/// Changes the flag in the cluster's record, and returns the matching line for a configuration
/// file.
async fn record(
    channel: Channel,
    flag: &str,
    value: &str,
    out: &mut dyn Write,
) -> Result<String, AdminError> {
    let request = ChangeFlagRequest { flag: flag.to_owned(), value: value.to_owned() };
    let reply = AdminClient::new(channel)
        .change_flag(request)
        .await
        .map_err(AdminError::of_change("flags show"))?
        .into_inner();
    writeln!(out, "{flag} of the cluster changed from {} to {}", reply.old, reply.new)?;
    if let Some(notice) = keys::find(flag).and_then(|key| key.change_notice(&[reply.new])) {
        writeln!(out, "{notice}")?;
    }
    Ok(reply.line)
}

async fn roll_out(
    connection: &ClientTarget,
    channel: Channel,
    name: &str,
    value: &str,
    waits: bool,
    out: &mut dyn Write,
) -> Result<(), AdminError> {
    let env = host::env();
    let known = fetch_known_flags(channel.clone()).await?;
    let view = command::view(connection).await?;

    let (flag, wanted) = match change(&known.record, name, value, env.clock.wall(), &known.name) {
        Ok(FlagChange { flag, record: wanted, .. }) => (flag, wanted),
        Err(ChangeRefused::Same { flag, value })
            if is_unfinished(connection, &known.record, flag).await? =>
        {
            writeln!(
                out,
                "{flag} is already {value} in the cluster, but has not been applied on every \
                 board yet"
            )?;
            (flag, known.record.clone())
        }
        Err(refused) => return Err(AdminError::Refused(refused.to_string())),
    };

    let plan = plans::of_flag(flag, &wanted, &view);
    if plans::may_replace_a_key(&plan, &view)
        && remaining_secrets(connection, &wanted).await?.encrypted > 0
    {
        return Err(AdminError::Refused(plans::LOSES_SECRETS.to_owned()));
    }

    if wanted != known.record && !plans::records_itself(flag) {
        record(channel, name, value, out).await?;
    }
    let rollout = command::begin(connection, &env, plan).await?;
    writeln!(out, "make the same change in the copy of the file that you keep")?;
    if !waits {
        return Ok(writeln!(out, "{}", rollout.summary())?);
    }
    writeln!(out, "{}", plans::CONTINUES_NOTICE)?;
    Ok(command::follow(connection, &env, rollout.id, out).await?)
}

async fn remaining_secrets(
    connection: &ClientTarget,
    record: &ClusterFlags,
) -> Result<RemainingSecrets, AdminError> {
    RemainingSecrets::of(connection, record)
        .await
        .map_err(|error| AdminError::Refused(error.to_string()))
}

/// Returns whether a change of this flag has not reached every board, because it was interrupted,
/// cancelled, or made without a rollout.
async fn is_unfinished(
    connection: &ClientTarget,
    record: &ClusterFlags,
    flag: Flag,
) -> Result<bool, AdminError> {
    let (last, view) = command::fetch_state(connection).await?;
    if last.is_some_and(|last| last.name == plans::name(flag) && last.state != RolloutState::Done) {
        return Ok(true);
    }

    if flag == Flag::SecretsEncryption && plans::encrypts(record) {
        let has_plain_secrets = remaining_secrets(connection, record).await?.plain > 0;
        if has_plain_secrets || EncryptionState::of(&view).is_unfinished() {
            return Ok(true);
        }
    }

    for board in boards::fetch_reports(connection).await.map_err(RolloutError::from)? {
        // A board that is down is checked when the command is run again.
        let Ok(channel) = connection.to(&board.member.client_urls).open().await else { continue };
        if fetch_known_flags(channel)
            .await
            .is_ok_and(|theirs| theirs.own.value(flag) != record.value(flag))
        {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use expect_test::expect;

    use super::*;
    use k3s_server_base::wrap::COLUMNS;
    use k3s_server_settings::critical_flags::FlagValue;

    fn known() -> KnownFlags {
        let mut record = ClusterFlags::default();
        let at = UNIX_EPOCH + Duration::from_hours(496092);
        let network = |text| {
            FlagValue::Networks(vec![k3s_server_settings::config::Cidr::parse(text).unwrap()])
        };
        record.set(Flag::ClusterCidr, network("10.42.0.0/16"), at, "pi-1");
        record.set(Flag::ServiceCidr, network("10.43.0.0/16"), at, "pi-1");
        let dns = FlagValue::Addresses(vec!["10.43.0.10".parse().unwrap()]);
        record.set(Flag::ClusterDns, dns, at, "pi-1");
        let own = record.clone();
        let set = FlagValue::Set(["traefik".to_owned()].into());
        record.set(Flag::Disable, set, at + Duration::from_hours(24), "pi-3");
        KnownFlags { record, own, name: "pi-2".to_owned(), may_be_old: true }
    }

    fn printed(format: OutputFormat) -> String {
        let mut out = Vec::new();
        print(&known(), format, &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn table_shows_the_record_and_where_the_answering_server_differs() {
        let table = printed(OutputFormat::Text);
        let rows: Vec<&str> = table.lines().skip(1).filter(|line| !line.starts_with('+')).collect();
        expect![[r#"
            | FLAG                        | CLUSTER       | SINCE      | SET BY  | ON pi-2 |
            | cluster-cidr                | 10.42.0.0/16  | 2026-08-05 | pi-1    | same    |
            | service-cidr                | 10.43.0.0/16  | 2026-08-05 | pi-1    | same    |
            | cluster-dns                 | 10.43.0.10    | 2026-08-05 | pi-1    | same    |
            | cluster-domain              | cluster.local | -          | default | same    |
            | disable                     | traefik       | 2026-08-06 | pi-3    | (none)  |"#]]
        .assert_eq(&rows[..6].join("\n"));
        assert!(table.ends_with("the local copy on pi-2 and may be out of date\n"));
        assert!(table.lines().all(|line| line.chars().count() <= COLUMNS), "{table}");
    }

    #[test]
    fn yaml_is_what_a_servers_configuration_needs() {
        let yaml = printed(OutputFormat::Yaml);

        assert!(
            yaml.contains("\ncluster-cidr: 10.42.0.0/16\n")
                && yaml.contains("\ndisable: [traefik]\n")
        );
        k3s_server_settings::config::parse_text("config.yaml", yaml.as_bytes()).unwrap();
    }

    #[test]
    fn json_says_what_can_change_and_why_not() {
        let json = as_json(&known());
        let flags = json["flags"].as_array().unwrap();

        assert_eq!(flags.len(), Flag::ALL.len());
        assert_eq!((&flags[0]["equal"], &flags[0]["changeable"]), (&json!(true), &json!(false)));
        assert!(flags[0]["reason"].as_str().unwrap().contains("pod network"));
        assert_eq!((&flags[4]["cluster"], &flags[4]["here"]), (&json!("traefik"), &json!("")));
        assert_eq!((&flags[4]["equal"], &flags[4]["set_by"]), (&json!(false), &json!("pi-3")));
    }
}
