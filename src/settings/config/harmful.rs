//! Selects the warnings for which `config apply` refuses a file. A start only logs them, but a
//! rollout would replace a working value on every board.

use super::LoadedConfig;
use super::key::ConfigKey;
use super::origin::ValueOrigin;
use super::problem::{Problem, ProblemKind, ProblemSeverity};

/// Returns the ignored lines and suspicious values in `wanted`. Those that the board's `current`
/// configuration already has are left out, so that an unusual password remains possible.
pub fn harmful_problems<'a>(wanted: &'a LoadedConfig, current: &LoadedConfig) -> Vec<&'a Problem> {
    let warnings = wanted.problems.iter().filter(|it| it.severity == ProblemSeverity::Warning);
    warnings.filter(|problem| is_harmful(problem, wanted, current)).collect()
}

fn is_harmful(problem: &Problem, wanted: &LoadedConfig, current: &LoadedConfig) -> bool {
    match problem.kind {
        ProblemKind::LineIgnored => {
            displaces_a_key(problem, wanted) || !is_known_line(problem, wanted, current)
        }
        ProblemKind::SuspiciousValue => problem.key.is_some_and(|key| {
            key.is_shared() && is_new_value(key, &problem.origin, wanted, current)
        }),
        ProblemKind::Invalid
        | ProblemKind::Conflict
        | ProblemKind::Host
        | ProblemKind::Exposed
        | ProblemKind::Advice => false,
    }
}

/// Returns whether a misspelled key stands in the place of a shared one, which would be removed.
fn displaces_a_key(problem: &Problem, wanted: &LoadedConfig) -> bool {
    let Some(key) = problem.suggested_key else { return false };
    key.is_shared() && !matches!(wanted.config.origin(key.name), ValueOrigin::File(_))
}

/// Returns whether the board has the same problem, with the same result.
fn is_known_line(problem: &Problem, wanted: &LoadedConfig, current: &LoadedConfig) -> bool {
    if let Some(key) = problem.key
        && key.is_shared()
        && wanted.config.texts(key.name) != current.config.texts(key.name)
    {
        return false;
    }
    current.problems.iter().any(|known| known.what == problem.what)
}

fn is_new_value(
    key: &ConfigKey,
    origin: &ValueOrigin,
    wanted: &LoadedConfig,
    current: &LoadedConfig,
) -> bool {
    let current_values = current.config.texts(key.name);
    let mut items = wanted.config.settings().items(key.name).iter();
    items.any(|item| item.origin == *origin && !current_values.contains(&&*item.text))
}

#[cfg(test)]
mod tests {
    use super::super::resolve_text;
    use super::*;

    fn kinds(wanted: &str, current: &str) -> Vec<ProblemKind> {
        let wanted = resolve_text(wanted).unwrap();
        harmful_problems(&wanted, &resolve_text(current).unwrap())
            .iter()
            .map(|it| it.kind)
            .collect()
    }

    #[test]
    fn suspicious_value_is_refused_unless_the_board_has_that_value() {
        for file in [
            "etcd-s3-secret-key: ${S3_SECRET}",
            "etcd-s3-secret-key: '%S3_SECRET%'",
            "etcd-s3-secret-key: ENC[AES256_GCM,data:abc]",
            "agent-token: CHANGE-ME",
            "notify-url: https://ntfy.sh/$TOPIC",
            "kubelet-arg: [v=1, max-pods=$PODS]",
            "etcd-s3-bucket: “backups”",
            "write-kubeconfig-mode: 0644",
            "resolv-conf: resolv.conf",
            "kube-apiserver-arg: audit-policy-file=./audit.yaml",
        ] {
            assert_eq!(
                kinds(file, "etcd-s3-secret-key: ${OTHER}"),
                [ProblemKind::SuspiciousValue],
                "{file}"
            );
            assert_eq!(kinds(file, file), [], "{file}");
        }
    }

    #[test]
    fn ignored_line_is_refused_unless_the_board_has_it() {
        for file in [
            "disable: traefik\ndisable: servicelb",
            "xyzzy: 1",
            "kubelet-arg: {max-pods: 200}",
            "etcd-s3-secret-key: #abc",
            "etcd-s3-folder: a\n  status-page:true",
        ] {
            assert_eq!(kinds(file, "disable: traefik"), [ProblemKind::LineIgnored], "{file}");
            assert_eq!(kinds(file, file), [], "{file}");
        }
    }

    #[test]
    fn misspelled_shared_key_is_always_refused() {
        assert_eq!(kinds("disabel: traefik", "disabel: traefik"), [ProblemKind::LineIgnored]);
    }

    #[test]
    fn warning_that_changes_no_shared_value_is_accepted() {
        for file in [
            "disable: traefik\ndisable: [traefik, servicelb]",
            "auto-upgrade: off",
            "kube-controller-arg: a=b",
            "node-external-dns: ${NAME}",
            "etcd-s3-secret-key: p@$$w0rd%",
        ] {
            assert_eq!(kinds(file, ""), [], "{file}");
        }
    }
}
