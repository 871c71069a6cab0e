//! Warns about a `vpn-auth` on which K3s exits. The rules are those of K3s' `pkg/vpn`.
//!
//! The value contains a key, so no message repeats any part of it.

use super::check::Validator;
use super::problem::{Problem, ProblemKind};

const KEY: &str = "vpn-auth";

/// The start of the last parameter, whose value K3s passes to Tailscale as it is.
const EXTRA_ARGUMENTS: &str = ",extraArgs=";

impl Validator<'_> {
    pub(super) fn vpn_auth(&mut self) {
        // K3s ignores `vpn-auth` if it has the file.
        if self.text(KEY).is_empty() || !self.text("vpn-auth-file").is_empty() {
            return;
        }
        let Some(mistake) = mistake_in(self.text(KEY)) else { return };

        let what = format!("{KEY} {mistake}, so K3s would exit");
        let problem =
            Problem::warning(ProblemKind::SuspiciousValue, self.settings.origin(KEY), what)
                .about(KEY)
                .expected(
                    "the parameters name, joinKey, and optionally controlServerURL and extraArgs",
                )
                .fix("write `vpn-auth: name=tailscale,joinKey=KEY`, without spaces");
        self.problems.push(problem);
    }
}

/// Returns what is wrong with a value, as a phrase that follows the key's name.
fn mistake_in(value: &str) -> Option<&'static str> {
    let parameters = value.split_once(EXTRA_ARGUMENTS).map_or(value, |(before, _)| before);
    let mut provider = "";
    let mut join_key = "";

    for parameter in parameters.split(',') {
        match parameter.split_once('=') {
            Some(("name", value)) => provider = value,
            Some(("joinKey", value)) => join_key = value,
            Some(("controlServerURL", _)) => {}
            _ if parameter.starts_with(' ') => return Some("has a space after a comma"),
            Some(_) => return Some("has an unknown parameter"),
            None => return Some("has a part that is not of the form NAME=VALUE"),
        }
    }

    if provider != "tailscale" {
        return Some("lacks name=tailscale");
    }
    if join_key.is_empty() {
        return Some("has no joinKey");
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_is_a_mistake_exactly_if_k3s_refuses_it() {
        for (value, expected) in [
            ("name=tailscale,joinKey=k", None),
            ("joinKey=k,name=tailscale,controlServerURL=https://head.example", None),
            ("name=tailscale,joinKey=k,extraArgs=--advertise-tags=tag:a,tag:b --ssh", None),
            ("tskey-auth-k", Some("has a part that is not of the form NAME=VALUE")),
            ("name=tailscale,joinKey=k,", Some("has a part that is not of the form NAME=VALUE")),
            ("name=tailscale, joinKey=k", Some("has a space after a comma")),
            ("name=tailscale,joinkey=k", Some("has an unknown parameter")),
            ("name=netbird,joinKey=k", Some("lacks name=tailscale")),
            ("name=tailscale,joinKey=", Some("has no joinKey")),
        ] {
            assert_eq!(mistake_in(value), expected, "{value}");
        }
    }
}
