//! Generates the man pages from the argument parser, the table of keys and the D-Bus object.
//!
//! The generated pages are committed in `man/` for packaging. A test fails if they are stale, and
//! `UPDATE_EXPECT=1 cargo test man` regenerates them. They contain no date, so that builds are
//! reproducible.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::Path;

use clap_mangen::Man;

use k3s_server_host::dbus::server1::{NAME, PATH, introspection};
use k3s_server_settings::config::keys::{DEFAULT_FILE, KEYS};
use k3s_server_settings::config::{ConfigKey, HelpSection, KeyRole};

/// A man page's file name and its roff source.
type Page = (String, String);

const MANUAL: &str = "k3s-server";

/// Writes all pages into a directory.
pub(super) fn write(root: &clap::Command, directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    for (name, text) in pages(root)? {
        fs::write(directory.join(name), text)?;
    }
    Ok(())
}

/// Renders all man pages.
fn pages(root: &clap::Command) -> io::Result<Vec<Page>> {
    let mut pages = vec![
        ("k3s-server.8".to_owned(), main_page(root)?),
        ("k3s-server.yaml.5".to_owned(), keys_page()),
        (format!("{NAME}.5"), bus_page()),
    ];
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = format!("k3s-server-{}", command.get_name());
        pages.push((format!("{name}.8"), command_page(command, &name)?));
    }
    Ok(pages)
}

fn man(command: clap::Command, name: &str) -> Man {
    Man::new(command)
        .title(name)
        .section("8")
        .date("")
        .source(concat!("k3s-server ", env!("CARGO_PKG_VERSION")))
        .manual(MANUAL)
}

/// Renders the page of a command, including its subcommands.
fn command_page(command: &clap::Command, name: &str) -> io::Result<String> {
    let invocation = name.replacen("k3s-server-", "k3s-server ", 1);
    let command = command.clone().bin_name(invocation.clone()).display_name(name.to_owned());
    let page = man(command.clone(), name);

    let mut out = Vec::new();
    page.render_title(&mut out)?;
    page.render_name_section(&mut out)?;

    if command.get_name() == "server" {
        out.extend(".SH SYNOPSIS\n\\fBk3s\\-server server\\fR [\\fIOPTIONS\\fR]\n".bytes());
        page.render_description_section(&mut out)?;
        let options = ".SH OPTIONS\nEvery key of \\fBk3s\\-server.yaml\\fR(5) is a long flag: \\fB\\-\\-node\\-name=pi\\-1\\fR.\n";
        out.extend(options.bytes());
    } else {
        render_usage(&page, &mut out)?;
    }

    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        let title = format!("{invocation} {}", subcommand.get_name());
        out.extend(format!(".SH {}\n", escape(&title.to_uppercase())).bytes());
        let subcommand = subcommand.clone().bin_name(title.clone()).display_name(title);
        render_usage(&man(subcommand, name), &mut out)?;
    }

    page.render_extra_section(&mut out)?;
    out.extend(see_also(&["k3s-server(8)", "k3s-server.yaml(5)"]).bytes());

    let text = without_subheadings(&String::from_utf8_lossy(&out));
    // The text after the options, if any, describes the exit status.
    Ok(text
        .replace(".SH EXTRA\nExit status: ", ".SH \"EXIT STATUS\"\n")
        .replace(".SH EXTRA\n.SH", ".SH"))
}

fn render_usage(page: &Man, out: &mut Vec<u8>) -> io::Result<()> {
    page.render_synopsis_section(out)?;
    page.render_description_section(out)?;
    page.render_options_section(out)
}

/// Demotes the sections of each nested subcommand to subsections.
fn without_subheadings(text: &str) -> String {
    let mut inside = false;
    let mut page = String::new();
    for line in text.lines() {
        let heading = line.strip_prefix(".SH ");
        if let Some(name) = heading {
            let part = ["SYNOPSIS", "DESCRIPTION", "OPTIONS"].contains(&name)
                || !name.starts_with("K3S")
                    && inside
                    && !["EXTRA", "\"SEE ALSO\"", "NAME"].contains(&name);
            inside |= name.starts_with("K3S");
            if inside && part {
                let _always = writeln!(page, ".SS {name}");
                continue;
            }
        }
        let _always = writeln!(page, "{line}");
    }
    page
}

fn main_page(root: &clap::Command) -> io::Result<String> {
    let page = man(root.clone(), MANUAL);
    let mut out = Vec::new();
    page.render_title(&mut out)?;
    page.render_name_section(&mut out)?;
    let mut text = String::from_utf8_lossy_owned(out);

    text.push_str(".SH SYNOPSIS\n\\fBk3s\\-server\\fR \\fICOMMAND\\fR [\\fIOPTIONS\\fR]\n");
    text.push_str(DESCRIPTION);

    text.push_str(".SH COMMANDS\n");
    for command in root.get_subcommands().filter(|command| !command.is_hide_set()) {
        let about = command.get_about().map(ToString::to_string).unwrap_or_default();
        entry(&mut text, &format!("k3s-server-{}(8)", command.get_name()), &about);
    }

    text.push_str(SECTIONS);
    text.push_str(&see_also(&[
        "k3s-server.yaml(5)",
        "io.k3s.Server1(5)",
        "systemd.service(5)",
        "journalctl(1)",
    ]));
    Ok(text)
}

fn keys_page() -> String {
    let mut text = title("K3S-SERVER.YAML", "5");
    text.push_str(".SH NAME\nk3s\\-server.yaml \\- configuration of k3s\\-server\n");
    let _always = write!(text, ".SH SYNOPSIS\n{0}\n.br\n{0}.d/*.yaml\n", escape(DEFAULT_FILE));
    text.push_str(KEYS_DESCRIPTION);
    let mut group: Option<HelpSection> = None;
    for key in KEYS.iter().filter(|key| !key.hidden && !matches!(key.role, KeyRole::Renamed(_))) {
        if group != Some(key.group) {
            group = Some(key.group);
            let _always = writeln!(text, ".SH {}", escape(&key.group.heading().to_uppercase()));
        }
        let head = format!("{}: {}", key.name, key.kind.placeholder());
        entry(&mut text, &head, &key_text(key));
    }
    text.push_str(&see_also(&["k3s-server(8)"]));
    text
}

fn key_text(key: &ConfigKey) -> String {
    let mut text = format!("{}.", key.help);
    let default = if key.default_note.is_empty() { key.default } else { key.default_note };
    if !default.is_empty() {
        let _always = write!(text, " Default: {default}.");
    }
    if key.is_list() {
        text.push_str(" A list.");
    }
    if key.critical {
        text.push_str(" Must be equal on all servers.");
    }
    if !key.environment.is_empty() {
        let _always = write!(text, " Environment: {}.", key.environment.join(", "));
    }
    text
}

/// A method or property from the D-Bus introspection data.
struct Introspected<'x> {
    name: &'x str,
    detail: String,
}

/// Returns the XML elements with this name. The parser relies on our own XML having one element per
/// line.
fn introspected<'x>(xml: &'x str, element: &str) -> Vec<Introspected<'x>> {
    let start_tag = format!("<{element} ");
    let end_tag = format!("</{element}>");
    let mut elements = Vec::new();

    let mut lines = xml.lines();
    while let Some(line) = lines.next() {
        if !line.trim_start().starts_with(&start_tag) {
            continue;
        }
        let Some(name) = attribute(line, "name") else { continue };

        let mut detail = attribute(line, "type").unwrap_or_default().to_owned();
        let has_children = !line.trim_end().ends_with("/>");
        if has_children {
            let children = lines.by_ref().take_while(|child| !child.contains(&end_tag));
            detail.extend(children.map(describe_child));
        }
        elements.push(Introspected { name, detail: detail.trim().to_owned() });
    }

    elements
}

/// Describes an argument of a method or an annotation of a property, with a leading separator.
fn describe_child(line: &str) -> String {
    if let Some(signature) = attribute(line, "type") {
        let arrow = if line.contains("direction=\"out\"") { "-> " } else { "" };
        let name = attribute(line, "name").unwrap_or("");
        return format!(" {arrow}{signature} {name}");
    }

    if !line.contains("EmitsChangedSignal") {
        return String::new();
    }
    match attribute(line, "value") {
        Some("false") => ", no change signal".to_owned(),
        _ => ", constant".to_owned(),
    }
}

fn attribute<'x>(line: &'x str, name: &str) -> Option<&'x str> {
    let (_, rest) = line.split_once(&format!("{name}=\""))?;
    rest.split('"').next()
}

fn bus_page() -> String {
    let xml = introspection();
    let mut text = title("IO.K3S.SERVER1", "5");
    let _always = write!(
        text,
        ".SH NAME\n{NAME} \\- the D\\-Bus object of k3s\\-server\n.SH SYNOPSIS\nname {NAME}, object {PATH}, interface {NAME}, on the system bus\n"
    );
    text.push_str(BUS_DESCRIPTION);

    text.push_str(".SH METHODS\n");
    for method in introspected(&xml, "method") {
        let message = METHODS
            .iter()
            .find(|(name, _)| *name == method.name)
            .map_or("", |(_, message)| message);
        entry(&mut text, &format!("{}({})", method.name, method.detail), message);
    }

    text.push_str(".SH PROPERTIES\n");
    for property in introspected(&xml, "property") {
        let message = PROPERTIES
            .iter()
            .find(|(name, _)| *name == property.name)
            .map_or("", |(_, message)| message);
        entry(&mut text, &format!("{} ({})", property.name, property.detail), message);
    }

    text.push_str(BUS_EXAMPLES);
    text.push_str(&see_also(&["k3s-server(8)", "busctl(1)", "polkit(8)"]));
    text
}

fn title(name: &str, section: &str) -> String {
    format!(".TH {name} {section} \"\" \"k3s\\-server {}\" {MANUAL}\n", env!("CARGO_PKG_VERSION"))
}

fn entry(text: &mut String, head: &str, body: &str) {
    let _always = write!(text, ".TP\n\\fB{}\\fR\n{}\n", escape(head), escape(body));
}

fn see_also(pages: &[&str]) -> String {
    format!(".SH \"SEE ALSO\"\n{}\n", escape(&pages.join(", ")))
}

/// Escapes plain text for roff.
fn escape(text: &str) -> String {
    let text = text.replace('\\', "\\e").replace('-', "\\-");
    if text.starts_with(['.', '\'']) { format!("\\&{text}") } else { text }
}

const DESCRIPTION: &str = r#".SH DESCRIPTION
k3s\-server is the datastore of a highly available K3s cluster on boards with SD cards. It implements the etcd v3 API, replicates
with Raft, and minimizes writes to the card. Its configuration file uses K3s' keys; see
.BR k3s\-server.yaml (5).
.PP
It normally runs under systemd:
.BR "systemctl start k3s\-server" .
The unit becomes ready when this server has the cluster's data and is a voter.
"#;

const SECTIONS: &str = r#".SH "EXIT STATUS"
.TP
0
Success.
.TP
1
Failure; a retry may succeed. systemd restarts the daemon after 5 s. On the Raspberry Pi image the delay increases up
to 60 s.
.TP
64
Invalid usage. systemd does not restart the daemon.
.TP
78
Invalid configuration. systemd does not restart the daemon, because it would fail again.
.TP
141
The reader has closed the output. A command that had not yet begun its change has changed nothing.
.SH SIGNALS
.TP
SIGTERM, SIGINT
Transfer leadership, finish the requests in progress, write the state to disk and exit.
.TP
SIGHUP
Reload the configuration (\fBsystemctl reload k3s\-server\fR). For each changed key, the journal says whether the change was applied
or needs a restart.
.SH "THE TOKEN"
You can pass the token to the unit as a systemd credential instead of writing it into the configuration. Both of the following
commands read the token from the terminal until you press Ctrl\-D. To store it in a file that only root can read:
.PP
.nf
    install \-D \-m 600 /dev/stdin /etc/credstore/k3s\-server.token
.fi
.PP
To encrypt it for this machine, with its TPM or with a key that systemd keeps in /var:
.PP
.nf
    mkdir \-p /etc/credstore.encrypted
    systemd\-creds encrypt \-\-name=token\-sealed \- /etc/credstore.encrypted/k3s\-server.token\-sealed
.fi
.PP
\fBtoken\fR and \fBtoken\-file\fR in the configuration take precedence over both credentials.
.SH WATCHDOG
The daemon notifies systemd's watchdog as long as the Raft loop makes progress. If the loop stalls for 30 s, the notifications stop,
and after 60 s systemd kills and restarts the service. A stalled SD card does not block the loop.
.SH SHUTDOWN
If logind is available on the system bus, the daemon holds a delay lock. Before the machine shuts down, the daemon transfers
leadership and writes its state to disk, within \fIInhibitDelayMaxSec\fR of
.BR logind.conf (5).
If logind denies the lock (users other than root need polkit for it), these steps run when the service stops.
.SH "UPDATES WITH TWO SLOTS"
\fIk3s\-server\-health.service\fR runs \fBk3s\-server health\fR before \fIboot\-complete.target\fR. The check fails, and the system
rolls back to the previous image, if the configuration is rejected, the log or the state cannot be opened, the data format is too new,
or the certificates cannot be used. It passes if this server is intact and is only waiting for other servers.
.SH JOURNAL
\fBjournalctl \-x \-u k3s\-server\fR explains every entry that has a message id, and suggests a fix. You can filter by these fields:
.TP
K3S_NODE, K3S_PEER, K3S_LEADER
A server, by name or id.
.TP
K3S_TERM, K3S_INDEX
The Raft term and a log index.
.TP
K3S_FLAG, K3S_VALUE_HERE, K3S_VALUE_CLUSTER, K3S_BY, K3S_SINCE
A setting, its value on this server and in the cluster, the server that set it, and when it was set.
.TP
K3S_PATH, K3S_ADDRESS, K3S_BYTES, K3S_MILLIS, K3S_COUNT
A file, a network address, a size, a duration and a count.
.TP
K3S_CODE
A stable name for a message that has no MESSAGE_ID, or shares one with other messages.
.TP
K3S_REASON, K3S_REMEDY
The cause of a failure, and the suggested fix.
.TP
K3S_CLUSTER, K3S_ALARM, K3S_ROLE, K3S_VERSION, K3S_LINES_LOST
The cluster's id, an alarm, a certificate's role, a version, and the number of dropped log entries.
.PP
A repeating message is logged at most five times a minute, followed by the number of suppressed repeats. In normal operation no
entry is more severe than priority 3 (err), because more severe entries make journald sync to disk immediately.
.SH ENVIRONMENT
.TP
K3S_*
Values of configuration keys; see
.BR k3s\-server.yaml (5).
.TP
K3S_SERVER_LOG
A log filter, such as \fIinfo,k3s_server::raft=debug\fR. The most verbose level is debug.
.TP
STATE_DIRECTORY, RUNTIME_DIRECTORY, CREDENTIALS_DIRECTORY, NOTIFY_SOCKET, WATCHDOG_USEC
Set by systemd.
.SH FILES
.TP
/etc/k3s/config.yaml, /etc/k3s/config.yaml.d/*.yaml
The configuration file and its drop\-ins.
.TP
/var/lib/k3s\-server
The write\-ahead log, the state, the certificates, the token, and the directory \fIbackups\fR.
.TP
/run/k3s\-server/phase.json
The phase that the last start reached.
.TP
/usr/share/doc/k3s\-server
The manual: \fIREADME.md\fR, and one page for each topic in \fIdocs\fR.
"#;

const KEYS_DESCRIPTION: &str = r"
.SH DESCRIPTION
k3s\-server has its own configuration file, which uses K3s' keys with the same meaning. Keys that concern only K3s are validated and
passed to K3s before it starts, through /etc/rancher/k3s/config.yaml.d/99\-k3s\-server.yaml. An empty file is valid. Drop\-in files are read after the main
file, in the order of their names; \fIkey+\fR appends to a list. The command line overrides files, and files override the environment.
.PP
\fBk3s\-server check\fR reports all errors at once, each with its file, line and fix.
\fBk3s\-server config show\fR prints the merged configuration.
";

const BUS_DESCRIPTION: &str = r".SH DESCRIPTION
Every local user can read the properties. Root can call the methods. For other users, polkit authorizes the calls (actions
\fIio.k3s.Server1.transfer\-leadership\fR, \fI.checkpoint\fR, \fI.backup\fR, \fI.reload\fR); without polkit they are denied.
\fIPropertiesChanged\fR is emitted for every change, except for properties marked 'no change signal', which change with every write.
";

/// The description of each D-Bus method.
pub const METHODS: &[(&str, &str)] = &[
    (
        "TransferLeadership",
        "Transfers leadership to the voter with this name or id, and returns the new leader's \
         name. With an empty argument the most suitable voter is chosen, and the method \
         must be called on the leader.",
    ),
    (
        "Checkpoint",
        "Writes the state to disk now, and returns the log index that the checkpoint covers.",
    ),
    (
        "Backup",
        "Writes a consistent snapshot of the datastore to a file with this name in the backup \
         directory, and returns its path. With an empty argument the name is made from the \
         server name and the time. The file is encrypted with the token.",
    ),
    (
        "Reload",
        "Reloads the configuration. Returns one line for each changed key, which says whether \
         the change was applied or needs a restart.",
    ),
];

/// The description of each D-Bus property.
pub const PROPERTIES: &[(&str, &str)] = &[
    (
        "State",
        "The server's state: opening, joining, meeting (checking with the other servers that it \
         has lost no acknowledged state), settling (catching up), ready, no-leader, \
         stopping or failed.",
    ),
    ("StateDetail", "A sentence that describes the state."),
    (
        "Role",
        "The Raft role: leader, follower, candidate or learner. Empty until Raft has started.",
    ),
    ("NodeId", "This server's node id, in hexadecimal."),
    ("NodeName", "This server's name."),
    ("ClusterId", "The cluster's id."),
    ("LeaderId", "The leader's id. Empty if there is no leader, in which case writes are blocked."),
    ("LeaderName", "The leader's name."),
    ("Term", "The Raft term, which increases with every election."),
    (
        "Members",
        "All members, each with its id, name, role (leader, voter or learner), peer URLs and \
         client URLs.",
    ),
    (
        "Clock",
        "The state of the wall clock: unset, plausible, or synchronized (with a time server).",
    ),
    ("LastError", "The last unresolved error that this process logged. Empty if there is none."),
    ("LastBackup", "The name of the cluster's newest backup. Empty if none is known."),
    ("BackupTrouble", "The error of the last backup attempt. Empty if the attempt succeeded."),
    (
        "Headline",
        "A summary of the cluster's health and of how many server failures it can tolerate. \
         Empty until that is known.",
    ),
    ("BoardsMayFail", "The number of servers that can fail without blocking writes."),
    (
        "Conditions",
        "The active conditions, most urgent first, each with its id, board (empty for the whole \
         cluster), severity (notice, warning or critical), start time in Unix seconds, \
         description and fix.",
    ),
    ("AddressHolder", "The server that holds the cluster address. Empty if no server does."),
    ("Rollout", "A one-line summary of the rollout's progress. Empty if there is no rollout."),
    ("Version", "The version of k3s-server."),
    (
        "CommittedIndex",
        "The index of the last log entry known to be stored on a majority of the servers.",
    ),
    ("AppliedIndex", "The index of the last log entry applied to the store."),
    ("Revision", "The store's revision."),
    ("BarrierP50", "The median fsync latency of the log since startup, in seconds."),
    ("BarrierP99", "The 99th percentile fsync latency of the log since startup, in seconds."),
    (
        "WrittenToday",
        "The bytes written to disk since midnight (UTC), or since startup if that is later.",
    ),
];

const BUS_EXAMPLES: &str = r#".SH EXAMPLES
Show all methods and properties:
.PP
.nf
    busctl introspect io.k3s.Server1 /io/k3s/Server1 io.k3s.Server1
.fi
.PP
Show the current leader:
.PP
.nf
    busctl get\-property io.k3s.Server1 /io/k3s/Server1 io.k3s.Server1 LeaderName
.fi
.PP
Monitor property changes:
.PP
.nf
    busctl monitor \-\-match "type='signal',sender='io.k3s.Server1'"
.fi
.PP
Move leadership away from this server before maintenance:
.PP
.nf
    busctl call io.k3s.Server1 /io/k3s/Server1 io.k3s.Server1 TransferLeadership s ""
.fi
.PP
Create a backup before an update:
.PP
.nf
    busctl call io.k3s.Server1 /io/k3s/Server1 io.k3s.Server1 Backup s before\-update
.fi
"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_and_property_is_explained_and_nothing_else() {
        let xml = introspection();
        for (element, table) in [("method", METHODS), ("property", PROPERTIES)] {
            let mut there: Vec<&str> =
                introspected(&xml, element).iter().map(|found| found.name).collect();
            let mut explained: Vec<&str> = table.iter().map(|(name, _)| *name).collect();
            there.sort_unstable();
            explained.sort_unstable();
            assert_eq!(there, explained, "{xml}");
        }
    }

    #[test]
    fn escaped_text_is_not_a_roff_request() {
        assert_eq!(escape(".SH x-y\\z"), "\\&.SH x\\-y\\ez");
    }

    /// Run this with `UPDATE_EXPECT=1` to regenerate the pages.
    #[test]
    fn pages_in_man_are_those_of_this_program() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("man");
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            write(&crate::cli::parser(None), &directory).unwrap();
        }
        let mut expected: Vec<String> = Vec::new();
        for (name, text) in pages(&crate::cli::parser(None)).unwrap() {
            let found = fs::read_to_string(directory.join(&name)).unwrap_or_default();
            assert!(found == text, "man/{name} is stale; UPDATE_EXPECT=1 cargo test man");
            expected.push(name);
        }
        for file in fs::read_dir(&directory).unwrap() {
            let name = file.unwrap().file_name().into_string().unwrap();
            assert!(expected.contains(&name), "man/{name} is no page of this program");
        }
    }
}
