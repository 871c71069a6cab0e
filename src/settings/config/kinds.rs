//! Parses a single value into its type, or describes what was expected instead.
//!
//! Booleans and durations are parsed as Go's standard library parses them, because K3s uses that. A
//! value that K3s accepts but later has trouble with, such as an upper-case domain or an unknown
//! component, is reported but does not prevent a start.

use std::net::{IpAddr, SocketAddr};

use super::cidr::Cidr;
use super::key::ValueKind;
use super::keys::COMPONENTS;
use super::primitives::{decimal, without_zeros};
use super::problem::ProblemSeverity;
use super::schedule::CronSchedule;
use super::suggest;
use super::upgrades;
use super::url::ServerUrl;
use super::volume_backups::VolumeBackups;
use k3s_server_base::condition_kinds::{Kind, RETIRED_IDS};

pub use super::primitives::{ParseProblem, boolean, duration, integer};

/// Validates one value, or one item of a list, against its kind.
pub fn check(kind: ValueKind, text: &str) -> Result<(), ParseProblem> {
    match kind {
        ValueKind::Bool => boolean(text).map(drop),
        ValueKind::Int(min, max) => integer(text, min, max).map(drop),
        ValueKind::Duration => duration(text).map(drop),
        ValueKind::OneOf(words) => one_of(text, words),
        ValueKind::ConditionId => condition_id(text),
        ValueKind::Cidr => network(text),
        ValueKind::Address => address(text).map(drop),
        ValueKind::SocketAddress => socket_address(text).map(drop),
        ValueKind::PortRange => port_range(text).map(drop),
        ValueKind::Domain => domain(text),
        ValueKind::Host => host(text),
        ValueKind::Label => label(text),
        ValueKind::Registry => registry(text),
        ValueKind::Component => component(text),
        ValueKind::ServerUrl => ServerUrl::parse(text).map(drop),
        ValueKind::ListedServer => ServerUrl::parse_listed(text).map(drop),
        ValueKind::Argument => argument(text).map(drop),
        ValueKind::Schedule => CronSchedule::parse(text).map(drop),
        ValueKind::Window => upgrades::window_or_never(text),
        ValueKind::Mirror => upgrades::mirror(text),
        ValueKind::VolumeBackups => VolumeBackups::parse(text).map(drop),
        ValueKind::Secret => secret(text),
        ValueKind::Text | ValueKind::Path => plain(text),
    }
}

/// Parses an IP address. Leading zeros are rejected, because some programs read them as octal.
pub fn address(text: &str) -> Result<IpAddr, ParseProblem> {
    text.parse().map_err(|_| {
        let expected = "an address such as 192.168.1.10 or fd00::10";
        let meant = host_in(text).filter(|host| host.parse::<IpAddr>().is_ok());
        ParseProblem::new("is not an IP address", expected).maybe(meant)
    })
}

/// Extracts the host from a URL, an address with a port, or an address with a prefix length.
fn host_in(text: &str) -> Option<String> {
    let rest = text.split_once("://").map_or(text, |(_, rest)| rest);
    let authority = rest.split('/').next()?;
    let host = if let Some(rest) = authority.strip_prefix('[') {
        rest.split_once(']')?.0
    } else if authority.matches(':').count() == 1 {
        authority.split(':').next()?
    } else {
        authority
    };
    Some(without_zeros(host.trim_end_matches('.')))
}

/// Validates a `tls-san` entry: an address, a name, or `*.` followed by a name. Text that has only
/// digits and dots is treated as a mistyped address, not as a name.
fn host(text: &str) -> Result<(), ParseProblem> {
    let is_part = |part: &str| {
        (1..=63).contains(&part.len())
            && part.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_'))
            && !part.starts_with('-')
            && !part.ends_with('-')
    };
    let is_host = |text: &str| {
        let rest = text.trim_prefix("*.");
        text.parse::<IpAddr>().is_ok()
            || text.len() <= 253
                && rest.split('.').all(is_part)
                && !rest.bytes().all(|b| b.is_ascii_digit() || b == b'.')
    };
    if is_host(text) {
        return Ok(());
    }
    let expected = "only a host name or an address, such as pi.example.net or 192.168.1.10";
    let meant = host_in(text).filter(|host| is_host(host));
    Err(ParseProblem::new("is not a valid name for a certificate", expected).maybe(meant))
}

/// Validates a network in CIDR notation, and adds a note if host bits are set.
fn network(text: &str) -> Result<(), ParseProblem> {
    let network = Cidr::parse(text)?;
    let written = text.split('/').next().and_then(|address| address.parse::<IpAddr>().ok());
    if written == Some(network.address()) {
        return Ok(());
    }
    let right = network.to_string();
    Err(ParseProblem::new("has host bits set, which are ignored", right.clone())
        .value(right)
        .tolerated(ProblemSeverity::Note))
}

/// Parses an IP address with a port. Port 0 lets the kernel choose.
pub fn socket_address(text: &str) -> Result<SocketAddr, ParseProblem> {
    text.parse().map_err(|_| {
        let bare = text.split_once("://").map_or(text, |(_, rest)| rest).trim_end_matches('/');
        let meant = bare.rsplit_once(':').and_then(|(host, port)| {
            let host = match host {
                "" | "*" => "0.0.0.0".to_owned(),
                "localhost" => "127.0.0.1".to_owned(),
                _ => without_zeros(host),
            };
            Some(format!("{host}:{port}").parse::<SocketAddr>().ok()?.to_string())
        });
        let expected = "IP:PORT, such as 127.0.0.1:2379 or [::1]:2379";
        ParseProblem::new("is not an address with a port", expected).maybe(meant)
    })
}

/// Parses `first-last`, `first+count` or a single port, as Kubernetes does.
pub fn port_range(text: &str) -> Result<(u16, u16), ParseProblem> {
    parse_port_range(text).ok_or_else(|| {
        let digits = |c: char| !c.is_ascii_digit();
        let numbers: Vec<&str> = text.split(digits).filter(|part| !part.is_empty()).collect();
        let meant = match numbers[..] {
            [first, last] => [format!("{first}-{last}"), format!("{last}-{first}")]
                .into_iter()
                .find(|way| parse_port_range(way).is_some()),
            _ => None,
        };
        ParseProblem::new("is not a range of ports", "FIRST-LAST, such as 30000-32767").maybe(meant)
    })
}

fn parse_port_range(text: &str) -> Option<(u16, u16)> {
    let port = |text: &str| decimal(text).and_then(|port| u16::try_from(port).ok());
    if let Some((first, more)) = text.split_once('+') {
        let first = port(first)?;
        return Some((first, first.checked_add(port(more)?)?));
    }
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first = port(first)?;
    let last = port(last)?;
    (first <= last).then_some((first, last))
}

fn one_of(text: &str, words: &[&str]) -> Result<(), ParseProblem> {
    if words.contains(&text) {
        return Ok(());
    }
    let wrong = ParseProblem::new("has an unknown value", format!("one of {}", words.join(", ")));
    let longer = || words.iter().copied().find(|word| !text.is_empty() && word.starts_with(text));
    Err(match suggest::nearest(text, words.iter().copied()).or_else(longer) {
        Some(word) => wrong.value(word),
        None => wrong,
    })
}

fn condition_id(text: &str) -> Result<(), ParseProblem> {
    let expected = "the id of a condition below critical, such as worker-away";
    match Kind::ALL.iter().find(|kind| kind.id() == text) {
        Some(kind) if kind.can_be_silenced() => Ok(()),
        Some(_) => Err(ParseProblem::new("names a critical condition", expected)),
        None if RETIRED_IDS.contains(&text) => Ok(()),
        None => {
            let unknown = ParseProblem::new("has an unknown value", expected);
            let ids = Kind::ALL.iter().filter(|kind| kind.can_be_silenced()).map(|kind| kind.id());
            Err(match suggest::nearest(text, ids) {
                Some(id) => unknown.value(id),
                None => unknown,
            })
        }
    }
}

/// Names that users put into `disable` by mistake, each with the setting to use instead.
const NOT_COMPONENTS: &[(&str, &str)] = &[
    ("network-policy", "use `disable-network-policy: true` (--disable-network-policy)"),
    ("kube-proxy", "use `disable-kube-proxy: true` (--disable-kube-proxy)"),
    ("helm-controller", "use `disable-helm-controller: true` (--disable-helm-controller)"),
    ("cloud-controller", "use `disable-cloud-controller: true` (--disable-cloud-controller)"),
    ("scheduler", "use `disable-scheduler: true` (--disable-scheduler)"),
    ("flannel", "use `flannel-backend: none` (--flannel-backend=none)"),
    ("local-path", "use `local-storage`"),
    ("local-path-provisioner", "use `local-storage`"),
    ("svclb", "use `servicelb`"),
    ("klipper-lb", "use `servicelb`"),
    ("dns", "use `coredns`"),
];

/// Validates an item of `disable`. K3s also accepts the names of the user's own manifests, so only
/// likely mistakes are reported.
fn component(text: &str) -> Result<(), ParseProblem> {
    if COMPONENTS.contains(&text) {
        return Ok(());
    }
    let wrong = |what| {
        let expected = format!("one of {}, or an add-on of your own", COMPONENTS.join(", "));
        ParseProblem::new(what, expected).tolerated(ProblemSeverity::Warning)
    };
    if let Some((_, advice)) = NOT_COMPONENTS.iter().find(|(name, _)| *name == text) {
        return Err(wrong("names an unknown component").advice(advice));
    }
    if text.contains(|c: char| c.is_whitespace() || matches!(c, ';' | '|' | '"' | '\'')) {
        return Err(wrong("treats this as a single name, so nothing is disabled"));
    }
    match suggest::nearest(text, COMPONENTS.iter().copied()) {
        Some(word) => Err(wrong("names an unknown component").value(word)),
        None => Ok(()),
    }
}

/// Returns whether the text is a lower-case RFC 1123 label, as Kubernetes requires.
fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

fn domain(text: &str) -> Result<(), ParseProblem> {
    if text.len() <= 253 && text.split('.').all(is_label) {
        return Ok(());
    }
    let wrong = ParseProblem::new(
        "is not a domain",
        "lower-case letters, digits, `-` and `.`, such as cluster.local",
    )
    .tolerated(ProblemSeverity::Warning);
    let lower = text.to_ascii_lowercase();
    let lower = lower.trim_end_matches('.');
    Err(if lower != text && domain(lower).is_ok() { wrong.value(lower) } else { wrong })
}

fn label(text: &str) -> Result<(), ParseProblem> {
    if is_label(text) {
        return Ok(());
    }
    let wrong = ParseProblem::new("is not a valid name", "lower-case letters, digits and `-`")
        .tolerated(ProblemSeverity::Warning);
    let lower = text.to_ascii_lowercase();
    Err(if is_label(&lower) { wrong.value(lower) } else { wrong })
}

/// Validates a registry prefix for image names.
fn registry(text: &str) -> Result<(), ParseProblem> {
    let wrong = || {
        ParseProblem::new("is not a registry", "HOST[:PORT][/PATH], such as registry.example:5000")
            .tolerated(ProblemSeverity::Warning)
    };
    if let Some((_, rest)) = text.split_once("://") {
        let bare = rest.trim_end_matches('/');
        return Err(if registry(bare).is_ok() { wrong().value(bare) } else { wrong() });
    }
    let harmless = |c: char| c.is_ascii_graphic() && !matches!(c, '?' | '#' | '@' | '"' | '\\');
    if text.chars().all(harmless)
        && !text.is_empty()
        && !text.starts_with('/')
        && !text.ends_with('/')
    {
        return Ok(());
    }
    Err(wrong())
}

/// Splits `name=value`. The value may be empty, or missing as for a boolean flag.
pub fn argument(text: &str) -> Result<(&str, Option<&str>), ParseProblem> {
    let text = text.trim_start_matches('-');
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, Some(value)),
        None => (text, None),
    };
    if name.is_empty() || name.contains(char::is_whitespace) {
        let wrong = ParseProblem::new("is not an argument", "NAME=VALUE");
        return Err(wrong.advice("write the name of a setting, `=` and its value"));
    }
    Ok((name, value))
}

fn secret(text: &str) -> Result<(), ParseProblem> {
    if text.contains(char::is_control) {
        let wrong =
            ParseProblem::new("contains a line break or control character", "one line of text");
        return Err(wrong.advice("write it on one line, in quotes"));
    }
    Ok(())
}

fn plain(text: &str) -> Result<(), ParseProblem> {
    if text.contains('\0') {
        return Err(ParseProblem::new("contains a zero byte", "text"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn component_with_a_switch_of_its_own_is_explained() {
        let wrong = component("network-policy").unwrap_err();

        assert!(wrong.advice.unwrap().contains("--disable-network-policy"));
        assert_eq!(component("treafik").unwrap_err().value.as_deref(), Some("traefik"));
        for name in COMPONENTS {
            assert_eq!(component(name), Ok(()));
        }
    }

    #[test]
    fn domains_are_lower_case_names() {
        for text in ["cluster.local", "a", "k8s-1.example.org", "1.2"] {
            assert_eq!(domain(text), Ok(()), "{text}");
        }
        for text in ["", ".", "a..b", "-a.b", "a-.b", "a_b", "ä.local", "a b"] {
            assert_eq!(domain(text).unwrap_err().value, None, "{text}");
        }
        assert_eq!(domain("Cluster.Local.").unwrap_err().value.as_deref(), Some("cluster.local"));
        assert!(domain(&"a".repeat(64)).is_err());
    }

    #[test]
    fn namespaces_and_registries_are_refused_with_the_right_spelling() {
        assert_eq!(label("kube-system"), Ok(()));
        assert_eq!(label("Kube-System").unwrap_err().value.as_deref(), Some("kube-system"));
        for text in ["", "a.b", "-a", "a_b"] {
            assert_eq!(label(text).unwrap_err().value, None, "{text}");
        }
        for text in ["registry.example", "r:5000", "[fd00::1]:5000/mirror", "docker.io/rancher"] {
            assert_eq!(registry(text), Ok(()), "{text}");
        }
        let wrong = registry("https://registry.example:5000/").unwrap_err();
        assert_eq!(wrong.value.as_deref(), Some("registry.example:5000"));
        for text in ["", "/", "a b", "user@registry", "registry/"] {
            assert_eq!(registry(text).unwrap_err().value, None, "{text}");
        }
    }

    #[test]
    fn port_ranges_have_an_order() {
        assert_eq!(port_range("30000-32767"), Ok((30_000, 32_767)));
        assert_eq!(port_range("30000"), Ok((30_000, 30_000)));
        for text in ["", "-", "5-4", "1-65536", "a-b", "1-2-3"] {
            assert!(port_range(text).is_err(), "{text}");
        }
    }

    #[test]
    fn arguments_may_carry_dashes_and_equal_signs() {
        assert_eq!(argument("--a=b=c"), Ok(("a", Some("b=c"))));
        assert_eq!(argument("pre-vote"), Ok(("pre-vote", None)));
        assert!(argument("=x").is_err());
        assert!(argument("--").is_err());
    }
}
